"""What happens in a round: configuration -> one agreed model, or a model for each party and mixing."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from hashlib import blake2b
from math import prod
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor

from hpc_fl import data
from hpc_fl.assemble.codec import make_codec
from hpc_fl.assemble.exchange import make_exchange
from hpc_fl.assemble.live import make_live
from hpc_fl.assemble.parts import make_decentralised, make_strategy, no_rows
from hpc_fl.assemble.site import Site
from hpc_fl.assemble.transforms import make_transforms
from hpc_fl.assemble.vertical import make_vertical
from hpc_fl.assemble.work import make_executor, targets_of
from hpc_fl.comm.control import allgather_bytes
from hpc_fl.comm.transport import Transport
from hpc_fl.compression import Codec
from hpc_fl.config.pairing.parties import VERTICAL
from hpc_fl.config.training import Prune
from hpc_fl.errors import CodecError, ConfigError, DataError
from hpc_fl.exchange import GossipExchange, PayloadExchange
from hpc_fl.exchange.elements import OwnElements
from hpc_fl.flat import STATISTICS
from hpc_fl.gossip import ClippedMixer, DenseMixer, HierarchicalMixer, Mixer, PairwiseMixer, Placement, mixing
from hpc_fl.rounds import AgreedRounds, Clock, GossipRounds, Rounds, StreamingRounds
from hpc_fl.rounds.apart import Apart
from hpc_fl.rounds.distil import Distiller
from hpc_fl.rounds.pace import Pace
from hpc_fl.rounds.prune import Pruning
from hpc_fl.rounds.selection import ByNorm, HighestLoss, Lazy, Predicted, Selection
from hpc_fl.strategies import MODEL, Decentralised, DiLoCo, Distil, Ensemble, Strategy
from hpc_fl.strategies.streams import Fragment, Streams, cut
from hpc_fl.telemetry.ledger import Ledger
from hpc_fl.telemetry.units import format_bytes
from hpc_fl.topology import Schedule
from hpc_fl.training.cocoa import Cocoa
from hpc_fl.training.ensemble import EnsembleEvaluator
from hpc_fl.training.evaluate import ConsensusEvaluator, Evaluator
from hpc_fl.training.executor import LocalBuffers
from hpc_fl.training.loop import LoopExecutor
from hpc_fl.training.losses import LOSSES
from hpc_fl.training.measure import Measure
from hpc_fl.training.whole_gradient import WholeGradients, standing

MakeMixer = Callable[[Transport, Ledger, Placement], Mixer]


def make_rounds(site: Site) -> Rounds:
    """Rounds over the configured topology, or, without one, rounds that agree on one model. Every rank must
    call it.
    """
    config, model, parties = site.config, site.model, site.parties
    spread, fits = config.evaluate.parties and parties.judged.whole, config.training.batch_size or 1
    loss = getattr(site.work.loss, "plain", site.work.loss)
    measured = model, loss, parties.test, parties.judged, site.buffers, site.transport, site.ledger
    shared: dict[str, Any] = {
        "model": model,
        "hosted": parties.store.party_ids,
        "cohort": site.cohort,
        "executor": site.executor,
        "buffers": site.buffers,
        "spans": site.spans,
    }
    if config.partition.name == VERTICAL:
        return make_vertical(site, shared)
    if site.schedule is None:
        strategy = make_strategy(config)
        if isinstance(strategy, DiLoCo) and (strategy.fragments > 1 or strategy.delay):
            return _streaming(site, strategy, Evaluator(*measured, spread=spread, fits=fits), shared)
        exchange = make_exchange(site.exchange_context(), strategy)
        pace = site.cohort if isinstance(site.cohort, Pace) else make_live(site)
        if pace is not None and not pace.virtual:
            shared |= {"cohort": pace, "executor": pace}
        elif pace is not None and max(apart := tuple(config.sends_apart.values())) > 1:
            assert isinstance(site.executor, LoopExecutor)
            shared["executor"] = Apart(site.executor, pace.fetched, apart[0] % apart[1] != 0)
        closes: dict[str, Any] = {"first": config.cohort.first, "within": config.cohort.within}
        encoder = exchange.encoders["update"] if isinstance(exchange, PayloadExchange) else None
        return AgreedRounds(
            samples=parties.sizes,
            work=site.work,
            clock=Clock(site.transport, seed=config.seed, **({} if pace else closes)),
            pace=pace,
            strategy=strategy,
            exchange=exchange,
            elements=encoder if isinstance(encoder, OwnElements) else None,
            dual=site.executor if isinstance(site.executor, Cocoa) else None,
            evaluator=_evaluator(
                site,
                strategy,
                measured,
                {"spread": spread, "fits": fits, "targets": targets_of(site.parties.recipe, site.work.loss)},
            ),
            whole_gradients=_whole_gradients(site) if strategy.whole_gradient else None,
            selection=SELECTIONS[config.cohort.name](site) if config.cohort.name in SELECTIONS else None,
            pruning=None if config.training.prune is None else _pruning(site, config.training.prune),
            distiller=_distiller(site, strategy) if isinstance(strategy, Distil) else None,
            tokens=_tokens(site, strategy),
            **shared,
        )
    decentralised = make_decentralised(config)
    return GossipRounds(
        samples=parties.sizes,
        work=site.work,
        strategy=decentralised,
        exchange=_mixing(site, decentralised, site.schedule),
        evaluator=ConsensusEvaluator(*measured, parties=config.parties, spread=spread, fits=fits),
        transforms=make_transforms(site.exchange_context(), model.shared_segments),
        **shared,
    )


def _streaming(site: Site, strategy: DiLoCo, evaluator: Evaluator, shared: dict[str, Any]) -> Rounds:
    """Raises :class:`ConfigError` for more fragments than parameters, and for a model of which a part does
    not travel with them.
    """
    model = site.model
    if model.n != model.shared:
        raise ConfigError(
            "strategy.fragments, strategy.delay: the model has averaged buffers (BatchNorm) or personal "
            "parameters, which belong to no fragment: use 1 and 0, or GroupNorm"
        )
    steps = site.work.steps.steps
    assert steps is not None
    fragments = [
        Fragment(slice(part[0].start, part[-1].stop), make_exchange(site.exchange_context(), strategy, part))
        for part in cut(model.shared_segments, strategy.fragments)
    ]
    local = site.config.exchange.error_feedback.local
    return StreamingRounds(
        transport=site.transport,
        samples=site.parties.sizes,
        work=site.work,
        streams=Streams(strategy, steps, model.values.clone(), fragments, local=local),
        evaluator=evaluator,
        ledger=site.ledger,
        last=site.config.rounds,
        tokens=_tokens(site, strategy),
        **shared,
    )


def _tokens(site: Site, strategy: Strategy) -> int:
    """How many a sample has where parties count by them, else 1. Raises :class:`ConfigError` where it has
    none.
    """
    if getattr(strategy, "weighting", None) != "tokens":
        return 1
    dataset = site.parties.dataset
    shape = no_rows(dataset)[1].shape[1:]
    if dataset.classes is None or not shape:
        raise ConfigError(
            f"strategy.weighting: got 'tokens', which {dataset.name} does not have; expected samples or equal"
        )
    return prod(shape)


def _evaluator(
    site: Site, strategy: Strategy, measured: Sequence[Any], options: Mapping[str, Any]
) -> Evaluator:
    """Raises :class:`ConfigError` where an ensemble cannot be measured or does not fit."""
    if not isinstance(strategy, Ensemble):
        return Evaluator(*measured, **options)
    if site.parties.test is None:
        raise ConfigError(
            "strategy: ensemble is measured on held-out samples that all ranks have: set data.test"
        )
    if strategy.combine == "vote" and site.work.loss is not LOSSES["cross_entropy"]:
        raise ConfigError(
            "strategy.combine: got 'vote', which needs cross-entropy over classes; expected mean"
        )
    ranks, there = site.world.local_size, os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    needed = 4 * site.model.n * site.config.parties * ranks
    if needed > there:
        raise ConfigError(
            f"strategy: ensemble has {site.config.parties} models on each rank, {format_bytes(needed)} for "
            f"{ranks} ranks on a machine with {format_bytes(there)}: take fewer parties, or strategy: distil"
        )
    placement, combine = site.parties.placement, strategy.combine
    return EnsembleEvaluator(*measured, placement=placement, combine=combine, **options)


def _highest_loss(site: Site) -> Selection:
    section = site.config.cohort.options()
    return HighestLoss(
        size=section["size"],
        model=site.model,
        measure=_measure(site),
        store=site.parties.store,
        buffers=site.buffers,
    )


def _by_norm(site: Site) -> Selection:
    return ByNorm(size=site.config.cohort.options()["size"], seed=site.config.seed, measure=_measure(site))


def _measure(site: Site) -> Measure:
    return Measure(site.model, site.work.loss, site.transport, site.ledger)


def _predicted(site: Site) -> Selection:
    return Predicted(size=site.config.cohort.options()["size"], measure=_measure(site))


def _lazy(site: Site) -> Selection:
    section = site.config.cohort.options()
    weights = make_strategy(site.config).weights(site.parties.sizes).astype(np.float64)
    return Lazy(
        threshold=section["threshold"],
        memory=section["memory"],
        shares=weights / weights.sum(),
        measure=_measure(site),
    )


SELECTIONS: Final[dict[str, Callable[[Site], Selection]]] = {
    "power_of_choice": _highest_loss,
    "lazy": _lazy,
    "norm": _by_norm,
    "ornstein_uhlenbeck": _predicted,
}
"""Cohorts that are chosen by what parties find; the others are drawn."""


def _pruning(site: Site, section: Prune) -> Pruning:
    model = site.model
    return Pruning(
        model=model,
        keep=section.keep,
        rounds=section.rounds,
        structured=section.name == "structured",
        initial=model.params.clone() if section.name == "lottery" else None,
    )


def _distiller(site: Site, strategy: Distil) -> Distiller:
    parties = site.parties
    return Distiller(
        options=strategy,
        model=site.model,
        work=site.work,
        transport=site.transport,
        ledger=site.ledger,
        placement=parties.placement,
        sizes=parties.sizes,
        store=parties.store,
        shared=None if strategy.shared is None else _shared_samples(site, strategy.shared),
    )


def _shared_samples(site: Site, pattern: str) -> Tensor:
    """Every rank must call it. Raises :class:`ConfigError` where files do not fit, or ranks have others."""
    x, _ = no_rows(site.parties.dataset)
    try:
        found = data.unlabelled(pattern, x.shape[1:], x.dtype)
    except DataError as error:
        raise ConfigError(f"strategy.shared: {error}") from error
    digests = allgather_bytes(site.transport, blake2b(found.tobytes()).digest())
    if len(set(digests)) > 1:
        raise ConfigError(f"strategy.shared: {pattern} holds other samples on other ranks; give all the same")
    return torch.from_numpy(found).to(site.model.device)


def _whole_gradients(site: Site) -> WholeGradients:
    work, parties = standing(site.work), site.parties
    buffers = LocalBuffers(site.model)  # those of the parties are not touched
    executor, _ = make_executor(
        site.config,
        site.model,
        parties.store,
        work,
        buffers,
        site.transport,
        site.cohort,
        site.stages,
        parties.sizes,
        site.ledger,
    )
    return WholeGradients(executor, work, parties.sizes)


def _mixing(site: Site, strategy: Decentralised, schedule: Schedule) -> GossipExchange:
    """What mixes the buffers of the parties. Raises :class:`ConfigError` for a codec that the method cannot
    use, and for pairwise averaging unless every rank hosts one party.
    """
    config, placement, ranks = site.config, site.parties.placement, site.transport.size
    if strategy.pairwise and any(len(ids) != 1 for ids in placement):
        raise ConfigError(
            f"strategy.name: got {config.strategy.name!r} with {config.parties} parties on {ranks} ranks, "
            f"which needs one a rank; expected parties={ranks}, or -n {config.parties}"
        )
    lengths = {MODEL: site.model.shared, **strategy.travels(site.model.shared)}
    if site.model.buffer_segments:
        lengths[STATISTICS] = site.model.n - site.model.trainable
    pairwise = partial(PairwiseMixer, seed=config.seed, timeout=config.comm.timeout)
    try:
        configured = pairwise if strategy.pairwise else _encoded(site)
        mixers: dict[str, Mixer] = {}
        for name, length in lengths.items():
            make: MakeMixer = configured if length > 1 and name != STATISTICS else DenseMixer
            if schedule.groups:  # an allreduce inside of them, mixing between them
                mixers[name] = HierarchicalMixer(
                    site.transport, site.ledger, placement, schedule.groups, make
                )
            else:
                mixers[name] = make(site.transport, site.ledger, placement)
    except CodecError as error:
        raise ConfigError(f"exchange.codec: {error}") from error
    return GossipExchange(site.transport, schedule, mixers, site.ledger, elements=sum(lengths.values()))


def _clipped(
    codec: Codec, radius: float, transport: Transport, ledger: Ledger, placement: Placement
) -> Mixer:
    return ClippedMixer(transport, ledger, placement, codec, radius=radius)


def _encoded(site: Site) -> MakeMixer:
    """What makes the mixer of the configured method and codec."""
    codec = make_codec(site.config.exchange.codec, site.model, site.config.seed)
    method, step = site.config.exchange.method, site.config.exchange.gossip.step
    if (radius := site.config.exchange.gossip.radius) is not None:
        return partial(_clipped, codec, radius)
    return lambda transport, ledger, placement: mixing(
        transport, codec, placement=placement, method=method, step=step, ledger=ledger
    )
