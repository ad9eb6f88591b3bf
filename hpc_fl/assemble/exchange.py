"""Codec, error feedback and collective: configuration -> exchange."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, Final

from hpc_fl import collectives, compression, exchange
from hpc_fl.assemble.codec import make_codec
from hpc_fl.assemble.exchange_context import ExchangeContext
from hpc_fl.assemble.parts import component
from hpc_fl.assemble.secure import make_secure_exchange
from hpc_fl.assemble.transforms import make_transforms
from hpc_fl.collectives.compressed_sum import MakeCollective
from hpc_fl.collectives.dense.auto import ALGORITHMS
from hpc_fl.collectives.reduction import REDUCTIONS
from hpc_fl.compression import Codec
from hpc_fl.config.exchange import ExchangeSection
from hpc_fl.errors import CodecError, ConfigError
from hpc_fl.exchange import Exchange
from hpc_fl.exchange.elements import OwnElements, Unsent
from hpc_fl.flat import STATISTICS, Segment
from hpc_fl.privacy.packages import require_packages
from hpc_fl.robust import Bucketing, Mean, SendersMean
from hpc_fl.robust.attack import LIES, Attacked
from hpc_fl.strategies import Strategy

if TYPE_CHECKING:
    pass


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


def make_exchange(
    context: ExchangeContext, strategy: Strategy, segments: Sequence[Segment] | None = None
) -> Exchange:
    """Build the configured exchange, with its buffers on the model's devices. Every rank must call it.

    Args:
        context: The model and the ranks that the exchange serves.
        strategy: The strategy, which names the buffers that are sent.
        segments: The consecutive parameters that this exchange covers. None means all shared parameters.

    Raises:
        ConfigError: If the configured components do not fit the model or need a missing package.
    """
    model = context.model
    parameters = segments or model.shared_segments
    start, stop = (segments[0].start, segments[-1].stop) if segments else (0, model.shared)
    layouts = dict.fromkeys(strategy.travels, model.layout[start:stop])
    if model.buffer_segments:
        layouts[STATISTICS] = model.layout[model.trainable :]
    lengths = {name: layout.n for name, layout in layouts.items()}
    options = {"lengths": lengths, "layouts": layouts, "device": model.device, "spans": context.spans}
    if context.config.exchange.secure is not None:
        require_packages()
        return make_secure_exchange(context, context.config.exchange.secure, options, parameters)
    options["transforms"] = make_transforms(context, parameters)
    carrier = "sharded" if context.config.comm.servers else context.config.exchange.carrier
    return EXCHANGES[carrier](context, options, parameters)


def _dense(context: ExchangeContext, options: dict[str, Any], _: Sequence[Segment]) -> Exchange:
    collective = DENSE[context.config.dense_algorithm](context.transport, context.ledger)
    made = exchange.DenseExchange(context.transport, collective, **options)
    if isinstance(collective, collectives.AutoDense):
        collective.choice(made.length)  # measured now rather than in the first round
    return made


def _payloads(context: ExchangeContext, options: dict[str, Any], segments: Sequence[Segment]) -> Exchange:
    section = context.config.exchange
    codec = make_codec(section.codec, context.model, context.config.seed, segments)
    encoders = {
        name: exchange.Plain(compression.Identity())
        if name == STATISTICS
        else make_encoder(section, codec, streams=context.config.streams)
        for name in options["lengths"]
    }
    singly = section.aggregator.name != "mean"
    aggregator = component(section.aggregator, "exchange.aggregator")() if singly else None
    if aggregator is not None and (size := getattr(section.aggregator, "bucket", 1)) > 1:
        aggregator = Bucketing(aggregator, size)
    if section.own_elements:
        aggregator = SendersMean()
    if (attack := context.config.attack) is not None and attack.name in LIES:
        aggregator = Attacked(aggregator or Mean(), attack.name, attack.parties)
    collective = collectives.Allgather(context.transport, context.ledger)
    return exchange.PayloadExchange(context.transport, encoders, collective, aggregator=aggregator, **options)


def _reduced(context: ExchangeContext, options: dict[str, Any], segments: Sequence[Segment]) -> Exchange:
    codec = make_codec(context.config.exchange.codec, context.model, context.config.seed, segments)
    reductions = {
        name: _plain_sum(context) if name == STATISTICS else _reduction(codec, context)
        for name in options["lengths"]
    }
    hosted = context.hosted
    return exchange.ReducedExchange(context.transport, reductions, context.ledger, hosted=hosted, **options)


def _reduction(codec: Codec, context: ExchangeContext) -> collectives.Reduction:
    """The configured reduction, after the configured rounds as float32."""
    section, servers = context.config.exchange, context.config.comm.servers
    options = section.sparse.model_dump() if section.carrier == "sparse" else {}
    if servers:
        options = {"collective": collectives.Sharded, "servers": servers}
    options["decay"] = section.error_feedback.decay
    compressed = collectives.reduction(
        context.transport, codec, feedback=bool(section.keeps), mean=False, ledger=context.ledger, **options
    )
    if not section.warmup:
        return compressed
    return collectives.DenseFirst(_plain_sum(context), compressed, section.warmup)


def _plain_sum(context: ExchangeContext) -> collectives.Compressed:
    """What adds up float32 as it is."""
    dense = DENSE[context.config.dense_algorithm]
    return collectives.reduction(
        context.transport, feedback=False, mean=False, ledger=context.ledger, dense=dense
    )


DENSE: Final[dict[str, MakeCollective]] = {
    **ALGORITHMS,
    "auto": collectives.AutoDense,
    "mpi": collectives.DenseAllreduce,
}
"""By algorithm: what adds up float32."""

EXCHANGES: Final[dict[str, Callable[[ExchangeContext, dict[str, Any], Sequence[Segment]], Exchange]]] = {
    **dict.fromkeys(REDUCTIONS, _reduced),
    "dense": _dense,
    "allgather": _payloads,
}
"""By collective."""
