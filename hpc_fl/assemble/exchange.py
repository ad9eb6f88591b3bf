"""Codec, error feedback and collective: configuration -> exchange."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from importlib.util import find_spec
from math import sqrt
from typing import TYPE_CHECKING, Any, Final

import torch

from hpc_fl import collectives, compression, exchange
from hpc_fl.assemble.codec import build_codec, make_codec
from hpc_fl.assemble.parts import component
from hpc_fl.assemble.site import Site
from hpc_fl.collectives.compressed_sum import MakeCollective
from hpc_fl.collectives.dense.auto import ALGORITHMS
from hpc_fl.collectives.reduction import REDUCTIONS
from hpc_fl.compression import Codec
from hpc_fl.config.exchange import ExchangeSection
from hpc_fl.config.privacy import Secure
from hpc_fl.errors import CodecError, ConfigError
from hpc_fl.exchange import Exchange, Transforms
from hpc_fl.exchange.common import CommonElements
from hpc_fl.exchange.elements import OwnElements, Unsent
from hpc_fl.flat import STATISTICS, Segment
from hpc_fl.privacy.packages import require_packages
from hpc_fl.robust import Bucketing, Mean, SendersMean
from hpc_fl.robust.attack import LIES, Attacked, Broken
from hpc_fl.strategies import Strategy

if TYPE_CHECKING:
    from hpc_fl.privacy.secure_sum import SecureSum


def make_encoder(section: ExchangeSection, codec: Codec, *, streams: bool = False) -> exchange.Encoder:
    """Error feedback around the codec, or the codec alone. Raises :class:`ConfigError` for a pairing that
    makes no sense.
    """
    # Of a codec of the user's the configuration knows nothing.
    if section.own_elements:
        if streams:  # parties keep their models themselves
            return exchange.Plain(codec)
        return OwnElements(codec) if section.codec.own_elements else Unsent(codec)
    keeps = not codec.unbiased if section.keeps is None else section.keeps
    if not keeps:
        return exchange.Plain(codec)
    options = section.error_feedback
    try:
        return compression.ErrorFeedback(codec, **options.model_dump(exclude={"enabled", "local"}))
    except CodecError as error:
        raise ConfigError(f"exchange.error_feedback with exchange.codec: {codec.name}: {error}") from error


def make_exchange(site: Site, strategy: Strategy, segments: Sequence[Segment] | None = None) -> Exchange:
    """Build the configured exchange, with its buffers on the model's devices. Every rank must call it.

    Args:
        site: The context of the run.
        strategy: The strategy, which names the buffers that are sent.
        segments: The consecutive parameters that this exchange covers. None means all shared parameters.

    Raises:
        ConfigError: If the configured components do not fit the model or need a missing package.
    """
    model = site.model
    parameters = segments or model.shared_segments
    start, stop = (segments[0].start, segments[-1].stop) if segments else (0, model.shared)
    layouts = dict.fromkeys(strategy.travels, model.layout[start:stop])
    if model.buffer_segments:
        layouts[STATISTICS] = model.layout[model.trainable :]
    lengths = {name: layout.n for name, layout in layouts.items()}
    options = {"lengths": lengths, "layouts": layouts, "device": model.device, "spans": site.spans}
    if site.config.exchange.secure is not None:
        require_packages()
        return _secure(site, site.config.exchange.secure, options, parameters)
    options["transforms"] = make_transforms(site, parameters)
    carrier = "sharded" if site.config.comm.servers else site.config.exchange.carrier
    return EXCHANGES[carrier](site, options, parameters)


def make_transforms(site: Site, segments: Sequence[Segment], secure: SecureSum | None = None) -> Transforms:
    """The configured transforms, in their order, of what is in ``segments``. ``secure``: what adds up numbers
    that no rank is to see, None where all may. Raises :class:`ConfigError` for noise with a model of which
    something travels without it.
    """
    section = site.config.exchange
    if section.noise is not None:
        require_packages()
    run: dict[str, Any] = {
        "counts": site.counts,
        "segments": [segment.stop - segment.start for segment in segments],
        "transport": site.transport,
        "ledger": site.ledger,
        "expected": site.cohort.expected(),
        "multiplier": 0.0 if section.noise is None else section.noise.multiplier,
        "add_up": partial(_add_up, site, secure),
    }
    if section.noise is not None and (site.model.buffer_segments or site.model.local_state()):
        what = "training.personal: the parameters that parties keep are in the last model as their mean"
        if site.model.buffer_segments or not site.config.training.personal:
            what = (
                "the model has buffers (BatchNorm) that travel besides: take GroupNorm or LayerNorm, or "
                "training.buffers: constant"
            )
        raise ConfigError(
            f"exchange.transforms: noise hides what is in updates, and not all that travels: {what}"
        )
    attack = site.config.attack
    made: list[Any] = [Broken(attack.parties)] if attack is not None and attack.name == "nan" else []
    for one in section.transforms:
        clip = {"clip": made[-1]} if made else {}
        made.append(component(one, "exchange.transforms", **run, **clip)())
    return Transforms(made)


def _add_up(site: Site, secure: SecureSum | None, number: float, deviation: float) -> float:
    """A sum over the ranks, with noise: all of rank 0, or a share of each under masks."""
    total = torch.tensor([number], dtype=torch.float32)
    if secure is not None:
        secure.noisy(deviation / sqrt(len(secure.present)), site.config.parties + 12 * deviation)
        secure.allreduce(total)
        return total.item()
    if deviation and site.transport.rank == 0:
        from hpc_fl.privacy.gaussian import gaussian  # the privacy extra

        total += torch.from_numpy(gaussian(deviation, 1))
    site.transport.allreduce(total)
    return total.item()


def _dense(site: Site, options: dict[str, Any], _: Sequence[Segment]) -> Exchange:
    collective = DENSE[site.config.dense_algorithm](site.transport, site.ledger)
    made = exchange.DenseExchange(site.transport, collective, **options)
    if isinstance(collective, collectives.AutoDense):
        collective.choice(made.length)  # measured now rather than in the first round
    return made


def _payloads(site: Site, options: dict[str, Any], segments: Sequence[Segment]) -> Exchange:
    section = site.config.exchange
    codec = make_codec(section.codec, site.model, site.config.seed, segments)
    encoders = {
        name: exchange.Plain(compression.Identity())
        if name == STATISTICS
        else make_encoder(section, codec, streams=site.config.streams)
        for name in options["lengths"]
    }
    singly = section.aggregator.name != "mean"
    aggregator = component(section.aggregator, "exchange.aggregator")() if singly else None
    if aggregator is not None and (size := getattr(section.aggregator, "bucket", 1)) > 1:
        aggregator = Bucketing(aggregator, size)
    if section.own_elements:
        aggregator = SendersMean()
    if (attack := site.config.attack) is not None and attack.name in LIES:
        aggregator = Attacked(aggregator or Mean(), attack.name, attack.parties)
    collective = collectives.Allgather(site.transport, site.ledger)
    return exchange.PayloadExchange(site.transport, encoders, collective, aggregator=aggregator, **options)


def _reduced(site: Site, options: dict[str, Any], segments: Sequence[Segment]) -> Exchange:
    codec = make_codec(site.config.exchange.codec, site.model, site.config.seed, segments)
    reductions = {
        name: _plain_sum(site) if name == STATISTICS else _reduction(codec, site)
        for name in options["lengths"]
    }
    hosted = site.parties.store.party_ids
    return exchange.ReducedExchange(site.transport, reductions, site.ledger, hosted=hosted, **options)


def _secure(site: Site, section: Secure, options: dict[str, Any], segments: Sequence[Segment]) -> Exchange:
    from hpc_fl.exchange.secure import SecureExchange  # the privacy extra

    if any(tensor.is_floating_point() for tensor in site.model.local_state().values()):
        raise ConfigError(
            "exchange.secure: the model has buffers that stay with the parties (training.buffers: local), "
            "and the last model has their mean, which is not masked; expected mean or constant"
        )
    exchanging, seed = site.config.exchange, site.config.seed
    exact = _secure_sum(site, section, 32)
    short = exact if section.bits == 32 else _secure_sum(site, section, section.bits)
    # Only the options of the codec are used, so its kernels need not be available.
    codec = build_codec(exchanging.codec, segments, seed)
    travelling = [name for name in options["lengths"] if name != STATISTICS]
    elements: dict[str, CommonElements] = {}
    if isinstance(codec, compression.RandomK):
        shapes = [segment.shape for segment in segments] if section.elements == "norms" else []
        decay = exchanging.error_feedback.decay if exchanging.keeps else 0.0
        elements = {
            name: CommonElements(codec, options["lengths"][name], decay, shapes) for name in travelling
        }
    noise, options["transforms"] = exchanging.noise, make_transforms(site, segments, exact)
    return SecureExchange(
        site.transport,
        site.ledger,
        exact=exact,
        sums={**dict.fromkeys(travelling, short), STATISTICS: exact},
        elements=elements,
        placement=site.parties.placement,
        threshold=section.threshold,
        shares=noise is not None and noise.where == "distributed",
        **options,
    )


def _secure_sum(site: Site, section: Secure, bits: int) -> SecureSum:
    """Raises :class:`ConfigError` where nobody is there who can add up without a key."""
    from hpc_fl.privacy.secure_sum import SecureSum

    seed, threshold = site.config.seed, section.threshold
    if section.by == "masks":
        return SecureSum(site.transport, site.ledger, threshold=threshold, bits=bits, seed=seed)
    if find_spec("gmpy2") is None or (section.by == "ckks" and find_spec("tenseal") is None):
        raise ConfigError(f"exchange.secure.by: {section.by}: pip install 'hpc_fl[encryption]'")
    from hpc_fl.privacy.encrypted_sum import EncryptedSum

    adders = [rank for rank, hosted in enumerate(site.parties.placement) if not hosted]
    if not adders:
        raise ConfigError(
            f"exchange.secure.by: {section.by} needs a rank without parties, which adds up and has no key: "
            "comm.servers=1; under data.local a rank without data"
        )
    return EncryptedSum(site.transport, site.ledger, adder=adders[-1], scheme=section.by)


def _reduction(codec: Codec, site: Site) -> collectives.Reduction:
    """The configured reduction, after the configured rounds as float32."""
    section, servers = site.config.exchange, site.config.comm.servers
    options = section.sparse.model_dump() if section.carrier == "sparse" else {}
    if servers:
        options = {"collective": collectives.Sharded, "servers": servers}
    options["decay"] = section.error_feedback.decay
    compressed = collectives.reduction(
        site.transport, codec, feedback=bool(section.keeps), mean=False, ledger=site.ledger, **options
    )
    if not section.warmup:
        return compressed
    return collectives.DenseFirst(_plain_sum(site), compressed, section.warmup)


def _plain_sum(site: Site) -> collectives.Compressed:
    """What adds up float32 as it is."""
    dense = DENSE[site.config.dense_algorithm]
    return collectives.reduction(site.transport, feedback=False, mean=False, ledger=site.ledger, dense=dense)


DENSE: Final[dict[str, MakeCollective]] = {
    **ALGORITHMS,
    "auto": collectives.AutoDense,
    "mpi": collectives.DenseAllreduce,
}
"""By algorithm: what adds up float32."""

EXCHANGES: Final[dict[str, Callable[[Site, dict[str, Any], Sequence[Segment]], Exchange]]] = {
    **dict.fromkeys(REDUCTIONS, _reduced),
    "dense": _dense,
    "allgather": _payloads,
}
"""By collective."""
