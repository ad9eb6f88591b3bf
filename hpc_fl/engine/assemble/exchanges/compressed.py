"""Builds the exchanges that encode updates: their codec, error feedback and collective."""

from __future__ import annotations

from typing import Any, Final

from hpc_fl.collectives import Allgather, Compressed, DenseFirst, Reduction, Sharded, reduction
from hpc_fl.collectives.node_sum import NodeSumCompression
from hpc_fl.collectives.sparse.quantised import QuantisedSum
from hpc_fl.comm.control import allgather_integers
from hpc_fl.compression import Codec, ErrorFeedback, Identity
from hpc_fl.compression.four_bits import short_name
from hpc_fl.compression.host_codec import HostCodec
from hpc_fl.config.codecs import CustomCodec
from hpc_fl.config.exchange import ExchangeSection
from hpc_fl.core.flat import STATISTICS
from hpc_fl.engine.assemble.context import ExchangeContext
from hpc_fl.engine.assemble.exchanges.aggregation import make_aggregator, make_statistics_rule
from hpc_fl.engine.assemble.exchanges.codec import make_codec
from hpc_fl.engine.assemble.exchanges.dense import DENSE
from hpc_fl.engine.plan.collective import sparse_scheme, uses_feedback
from hpc_fl.engine.plan.paired import retained_residual
from hpc_fl.errors import CodecError, ConfigError
from hpc_fl.exchange import Encoder, Exchange, PayloadExchange, Plain, ReducedExchange
from hpc_fl.exchange.exact_rows import EXACT_ROWS
from hpc_fl.exchange.personal_sparsity import LocalResidualSparsifier, PersonalSparsifier

_UNCOMPRESSED: Final = (STATISTICS, EXACT_ROWS)


def make_encoder(section: ExchangeSection, codec: Codec, *, streams: bool = False) -> Encoder:
    """Return the codec with or without error feedback, as configured.

    Raises:
        ConfigError: If the options of error feedback do not fit the codec.
    """
    if section.own_elements:
        if streams:  # Streaming rounds hold the parties' models themselves.
            return Plain(codec)
        return PersonalSparsifier(codec) if section.codec.own_elements else LocalResidualSparsifier(codec)
    if not uses_feedback(section, codec):
        return Plain(codec)
    options = section.error_feedback
    try:
        return ErrorFeedback(codec, **options.model_dump(exclude={"enabled", "local"}))
    except CodecError as error:
        name = short_name(codec)
        raise ConfigError(f"exchange.error_feedback with exchange.codec: {name}: {error}") from error


def make_payload_exchange(context: ExchangeContext, options: dict[str, Any]) -> Exchange:
    """Build the exchange that gathers each party's encoded update on every rank."""
    config = context.config
    codec = make_codec(context)
    encoders: dict[str, Encoder] = {}
    for name in options["lengths"]:
        if name in _UNCOMPRESSED:
            encoders[name] = Plain(Identity())
        else:
            encoders[name] = make_encoder(config.exchange, codec, streams=config.streams)

    return PayloadExchange(
        context.transport,
        encoders,
        Allgather(context.transport, context.ledger),
        aggregator=make_aggregator(config, context.algorithm.strategy),
        statistics=make_statistics_rule(config),
        **options,
    )


def make_reduced_exchange(context: ExchangeContext, options: dict[str, Any]) -> Exchange:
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
    reductions: dict[str, Reduction] = {}
    for name in options["lengths"]:
        if name in _UNCOMPRESSED:
            reductions[name] = _plain_sum(context)
        else:
            reductions[name] = _reduction(codec, context, paired=name in paired)

    partly_retained = paired if retained < 1 else ()
    return ReducedExchange(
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


def _reduction(codec: Codec, context: ExchangeContext, *, paired: bool) -> Reduction:
    """Build the configured reduction, with its float32 warm-up. A ``paired`` one records its whole error."""
    section = context.config.exchange
    servers = context.config.comm.servers
    options = section.sparse.model_dump() if section.carrier == "sparse" else {}
    if options:
        options["scheme"] = sparse_scheme(section)
    if servers:
        options = {"collective": Sharded, "servers": servers}
    elif section.carrier == "sparse" and QuantisedSum.carries(codec):
        options = {"collective": QuantisedSum}
    elif section.carrier == "sharded" or (paired and section.carrier == "halves"):
        # For 16-bit codecs this sends as many bytes as the ring, and has a residual.
        options = {"collective": Sharded}
    options["deferred"] = context.is_lean
    options["levels"] = section.levels
    options["decay"] = 1.0 if paired else section.error_feedback.decay

    feedback = uses_feedback(section, codec) or (paired and section.compresses)
    compressed = reduction(
        context.transport, codec, feedback=feedback, mean=False, ledger=context.ledger, **options
    )
    if isinstance(compressed, NodeSumCompression):
        compressed.saves_slice = True
    if not section.warmup:
        return compressed
    return DenseFirst(_plain_sum(context), compressed, section.warmup)


def _plain_sum(context: ExchangeContext) -> Compressed:
    """Build a float32 sum by the configured dense algorithm."""
    dense = DENSE[context.config.dense_algorithm]
    return reduction(context.transport, feedback=False, mean=False, ledger=context.ledger, dense=dense)
