"""Builds the exchange of a run that has a global model: its codec, error feedback, collective and rule."""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any, Final, cast

from torch import Tensor

from hpc_fl import collectives, compression, exchange
from hpc_fl.collectives.compressed_sum import MakeCollective
from hpc_fl.collectives.dense.auto import ALGORITHMS
from hpc_fl.collectives.factory import REDUCTIONS
from hpc_fl.collectives.node_sum import NodeSumCompression
from hpc_fl.collectives.sparse.quantised import QuantisedSum
from hpc_fl.comm.control import allgather_integers
from hpc_fl.comm.gate import declare
from hpc_fl.comm.gate.kinds.updates import UPDATES
from hpc_fl.compression import Codec
from hpc_fl.compression.four_bits import short_name
from hpc_fl.compression.host_codec import HostCodec
from hpc_fl.config.codecs import CustomCodec
from hpc_fl.config.exchange import ExchangeSection
from hpc_fl.core.flat import STATISTICS
from hpc_fl.core.telemetry.log import print_and_log
from hpc_fl.engine.assemble.exchanges.aggregation import make_aggregator, make_statistics_rule
from hpc_fl.engine.assemble.exchanges.codec import make_codec
from hpc_fl.engine.assemble.exchanges.exchange_context import ExchangeContext
from hpc_fl.engine.assemble.exchanges.secure import SumOverRanks, make_private_exchange
from hpc_fl.engine.assemble.exchanges.transforms import make_transforms
from hpc_fl.engine.plan.collective import sparse_scheme, uses_feedback
from hpc_fl.engine.plan.paired import damping_of, retained_residual
from hpc_fl.errors import CodecError, ConfigError
from hpc_fl.exchange import Exchange
from hpc_fl.exchange.exact_rows import EXACT_ROWS, ExactRows
from hpc_fl.exchange.personal_sparsity import LocalResidualSparsifier, PersonalSparsifier
from hpc_fl.strategies.delay import momentum_of

_UNCOMPRESSED: Final = (STATISTICS, EXACT_ROWS)


def make_encoder(section: ExchangeSection, codec: Codec, *, streams: bool = False) -> exchange.Encoder:
    """Return the codec with or without error feedback, as configured.

    Raises:
        ConfigError: If the options of error feedback do not fit the codec.
    """
    if section.own_elements:
        if streams:  # Streaming rounds hold the parties' models themselves.
            return exchange.Plain(codec)
        return PersonalSparsifier(codec) if section.codec.own_elements else LocalResidualSparsifier(codec)
    if not uses_feedback(section, codec):
        return exchange.Plain(codec)
    options = section.error_feedback
    try:
        return compression.ErrorFeedback(codec, **options.model_dump(exclude={"enabled", "local"}))
    except CodecError as error:
        name = short_name(codec)
        raise ConfigError(f"exchange.error_feedback with exchange.codec: {name}: {error}") from error


def make_exchange(context: ExchangeContext) -> Exchange:
    """Build the planned exchange, with its buffers on the model's devices. Every rank must call it.

    Raises:
        ConfigError: If the configured components do not fit the model or need a missing package.
    """
    context = replace(context, transport=declare(context.transport, UPDATES))
    config = context.config
    algorithm = context.algorithm
    model = context.model

    # The strategy names the buffers that are sent. Each is laid out like the covered parameters.
    parameters = context.segments
    start, stop = (parameters[0].start, parameters[-1].stop) if context.fragment else (0, model.shared)
    layouts = dict.fromkeys(algorithm.strategy.travels, model.layout[start:stop])
    if model.buffer_segments:
        layouts[STATISTICS] = model.layout[model.trainable :]

    # Collect the arguments that every kind of exchange takes.
    exact = ExactRows.of(parameters, algorithm.strategy.travels, algorithm.exact, algorithm.padding)
    layouts = exact.layouts(layouts)
    lengths = {name: layout.n for name, layout in layouts.items()}
    options: dict[str, Any] = {
        "lengths": lengths,
        "layouts": layouts,
        "device": model.device,
        "spans": context.spans,
        "sparse": algorithm.declared.selects,
        "exact_rows": exact,
    }
    if context.is_lean:  # The working model's own memory serves as the send buffer.
        options["memory"] = model.values_with_room()
    if algorithm.tracked:  # The parties must learn what the server has really applied of these buffers.
        codec = algorithm.inspect_codec(parameters, config.seed)
        damping = damping_of(config, codec, parameters, context.transport.size)
        options["tracked"] = algorithm.tracked
        options["damping"] = dict.fromkeys(algorithm.paired if damping < 1 else (), damping)
    if config.exchange.secure is None and config.exchange.delay_compensation is not False:
        options |= _delay_compensation(context)
    if algorithm.exact:
        options["undelayed"] = exact.hidden
        if algorithm.exact >= {segment.name for segment in model.shared_segments}:
            options["lookahead"] = 0.0  # Nothing is delayed, so every strategy takes its dense step.
    if config.attack is not None and config.attack.name == "nan" and not model.shared:
        # Without shared parameters there is no update in which the attack could put its NaN.
        options["failing"] = config.attack.parties

    # Choose the builder by the collective. Noise and secure aggregation have exchanges of their own.
    build = EXCHANGES["sharded" if config.comm.servers else config.exchange.carrier]
    plain = partial(build, context)
    if config.exchange.secure is not None or config.exchange.noise is not None:
        float_sum = partial(_float_sum, context)
        return make_private_exchange(context, options, plain=plain, float_sum=float_sum)
    return plain(options | {"transforms": make_transforms(context)})


def _delay_compensation(context: ExchangeContext) -> dict[str, Any]:
    """Return the arguments with which an :class:`Exchange` compensates the delay of error feedback."""
    algorithm = context.algorithm
    strategy = algorithm.strategy

    def warn(text: str) -> None:
        if context.transport.rank == 0:
            print_and_log(__name__, logging.WARNING, f"warning: {text}")

    # A guard shrinks the residuals, but paired buffers rely on every residual being sent in full.
    guard = None if algorithm.paired else algorithm.delay.guard(momentum_of(strategy), warn)
    if guard:
        guard.is_bounded = algorithm.is_adaptive
    lookahead = algorithm.delay.extrapolation(strategy, local_is_adaptive=algorithm.is_adaptive)
    if algorithm.bounds_extrapolation:
        lookahead = min(lookahead, strategy.longest_lookahead())
    return {"lookahead": lookahead, "guard": guard}


def _dense(context: ExchangeContext, options: dict[str, Any]) -> Exchange:
    """Build the exchange that sums float32 updates with an allreduce."""
    collective = DENSE[context.config.dense_algorithm](context.transport, context.ledger)
    dense_exchange = exchange.DenseExchange(context.transport, collective, **options)
    if isinstance(collective, collectives.AutoDense):
        collective.choice(dense_exchange.length)  # This measures now rather than in the first round.
    return dense_exchange


def _payloads(context: ExchangeContext, options: dict[str, Any]) -> Exchange:
    """Build the exchange that gathers each party's encoded update on every rank."""
    config = context.config
    codec = make_codec(context)
    encoders: dict[str, exchange.Encoder] = {}
    for name in options["lengths"]:
        if name in _UNCOMPRESSED:
            encoders[name] = exchange.Plain(compression.Identity())
        else:
            encoders[name] = make_encoder(config.exchange, codec, streams=config.streams)

    return exchange.PayloadExchange(
        context.transport,
        encoders,
        collectives.Allgather(context.transport, context.ledger),
        aggregator=make_aggregator(config, context.algorithm.strategy),
        statistics=make_statistics_rule(config),
        **options,
    )


def _reduced(context: ExchangeContext, options: dict[str, Any]) -> Exchange:
    """Build the exchange that sums each rank's updates first, and encodes only these sums."""
    codec = make_codec(context)
    if isinstance(context.config.exchange.codec, CustomCodec):
        _require_collective(context.config.exchange, codec)
    _require_levels(context)

    # Paired buffers are accumulated by both the parties and the server, as in SCAFFOLD, so the parties must
    # account for the codec's error. A single rank encodes nothing, and so has no error.
    paired = context.algorithm.paired if context.transport.size > 1 else ()
    retained = 1.0
    if paired:
        inspected = context.algorithm.inspect_codec(context.segments, context.config.seed)
        retained = retained_residual(context.config, inspected, context.segments)
    reductions: dict[str, collectives.Reduction] = {}
    for name in options["lengths"]:
        if name in _UNCOMPRESSED:
            reductions[name] = _plain_sum(context)
        else:
            reductions[name] = _reduction(codec, context, paired=name in paired)

    partly_retained = paired if retained < 1 else ()
    return exchange.ReducedExchange(
        context.transport,
        reductions,
        context.ledger,
        hosted=context.hosted,
        paired=paired,
        retained=dict.fromkeys(partly_retained, retained),
        **options,
    )


def _require_levels(context: ExchangeContext) -> None:
    """Raise :class:`ConfigError` if two levels are set, but a node's residual would be misplaced or lost."""
    config = context.config
    got = "exchange.levels: got 2"
    if config.exchange.levels == 1:
        return
    if context.algorithm.paired:
        raise ConfigError(
            f"{got}, but with this strategy and cohort, parties must account for the compression error of "
            "their own rank's message. Remove exchange.levels."
        )
    if not all(allgather_integers(context.transport, len(context.hosted))[:, 0]):
        raise ConfigError(
            f"{got}, but some ranks host no party with which their part of the residual could be saved. "
            "Start fewer ranks, or remove exchange.levels."
        )


def _require_collective(section: ExchangeSection, codec: Codec) -> None:
    """Raise :class:`ConfigError` unless a user's codec supports the configured reduction."""
    declared = getattr(codec, "carried_by", ())  # A duck-typed codec may declare nothing.
    # The other reductions need the codec itself, and not its adapter for host copies.
    usable = [name for name in declared if name == "sharded" or not isinstance(codec, HostCodec)]
    supported = [name for name in usable if name in section.codec.spec.carried_by and name != "allgather"]
    if section.carrier not in supported:
        raise ConfigError(
            f"exchange.collective: got {section.carrier!r} with exchange.codec: {short_name(section.codec)}, "
            f"expected {' or '.join((*supported, 'allgather'))}"
        )


def _reduction(codec: Codec, context: ExchangeContext, *, paired: bool) -> collectives.Reduction:
    """Build the configured reduction, with its float32 warm-up. A ``paired`` one records its whole error."""
    section = context.config.exchange
    servers = context.config.comm.servers
    options = section.sparse.model_dump() if section.carrier == "sparse" else {}
    if options:
        options["scheme"] = sparse_scheme(section)
    if servers:
        options = {"collective": collectives.Sharded, "servers": servers}
    elif section.carrier == "sparse" and QuantisedSum.carries(codec):
        options = {"collective": QuantisedSum}
    elif section.carrier == "sharded" or (paired and section.carrier == "halves"):
        # For 16-bit codecs this sends as many bytes as the ring, and has a residual.
        options = {"collective": collectives.Sharded}
    options["deferred"] = context.is_lean
    options["levels"] = section.levels
    options["decay"] = 1.0 if paired else section.error_feedback.decay

    feedback = uses_feedback(section, codec) or (paired and section.compresses)
    compressed = collectives.reduction(
        context.transport, codec, feedback=feedback, mean=False, ledger=context.ledger, **options
    )
    if isinstance(compressed, NodeSumCompression):
        compressed.saves_slice = True
    if not section.warmup:
        return compressed
    return collectives.DenseFirst(_plain_sum(context), compressed, section.warmup)


def _plain_sum(context: ExchangeContext) -> collectives.Compressed:
    """Build a float32 sum by the configured dense algorithm."""
    dense = DENSE[context.config.dense_algorithm]
    return collectives.reduction(
        context.transport, feedback=False, mean=False, ledger=context.ledger, dense=dense
    )


def _float_sum(context: ExchangeContext) -> SumOverRanks:
    """Return an in-place float32 sum over the ranks, through the servers if there are any."""
    transport = context.transport
    ledger = context.ledger
    servers = context.config.comm.servers
    if not servers:
        return cast(SumOverRanks, DENSE[context.config.dense_algorithm](transport, ledger).allreduce)
    sharded = collectives.reduction(
        transport, feedback=False, mean=False, ledger=ledger, collective=collectives.Sharded, servers=servers
    )

    def add(values: Tensor) -> None:
        is_worker = transport.rank < transport.size - servers  # The servers are the last ranks.
        sharded.allreduce(values, float(is_worker))

    return add


DENSE: Final[dict[str, MakeCollective]] = {
    **ALGORITHMS,
    "auto": collectives.AutoDense,
    "mpi": collectives.DenseAllreduce,
}
"""The float32 allreduce of each dense algorithm."""

EXCHANGES: Final[dict[str, Callable[[ExchangeContext, dict[str, Any]], Exchange]]] = {
    **dict.fromkeys(REDUCTIONS, _reduced),
    "dense": _dense,
    "allgather": _payloads,
}
"""The builder of the exchange for each collective."""
