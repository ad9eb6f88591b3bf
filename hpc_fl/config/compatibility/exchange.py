"""Checks that codec, collective, error feedback, aggregator and server ranks fit together.

``exchange.carrier`` is the collective in use, with ``auto`` resolved, and a codec's ``carried_by`` lists the
collectives that can reduce its payloads. ``exchange.keeps`` says whether error feedback is in use, and is
None for a user's codec. ``exchange.own_elements`` names the key, if any is set, under which parties keep
their unsent changes in their own models.
"""

from __future__ import annotations

from collections.abc import Iterator

from hpc_fl.compression.four_bits import short_name
from hpc_fl.config.aggregators import Counting, Robust
from hpc_fl.config.exchange import ErrorFeedbackSection
from hpc_fl.config.modes import Mode
from hpc_fl.config.options import UPDATE_ATTACKS, UPDATE_BASED_COHORTS
from hpc_fl.config.schema import RunSchema
from hpc_fl.config.section import Custom


def check_collective(config: RunSchema) -> Iterator[str]:
    """Yield an error if the collective cannot carry the codec, or sums updates that are needed singly."""
    if config.mode is Mode.GOSSIP:
        return
    exchange = config.exchange
    codec = exchange.codec
    collective = exchange.carrier
    if collective != "allgather":
        for got in settings_on_whole_updates(config):
            yield (
                f"{got} with exchange.collective: {collective}, which sums the updates on each rank before "
                "they are sent. Set exchange.collective: allgather."
            )
    if collective not in codec.spec.carried_by:
        yield (
            f"exchange.collective: got {exchange.collective!r} with exchange.codec: {short_name(codec)}, "
            f"expected {' or '.join(('auto', *codec.spec.carried_by))}"
        )
    if exchange.warmup and collective in ("dense", "allgather"):
        yield (
            f"exchange.warmup: got {exchange.warmup} with exchange.collective: {collective}, which has no "
            "uncompressed warm-up. Remove exchange.warmup."
        )
    yield from _check_levels(config)
    if collective == "sparse" and codec.spec.selects_in_chunks:
        if exchange.sparse.global_k or exchange.sparse.scheme not in ("auto", "exact", "gather"):
            yield (
                f"exchange.sparse: given with exchange.codec: {codec.name}, whose payloads are always "
                "gathered and summed exactly. Remove exchange.sparse."
            )
    elif exchange.sparse.scheme == "bounded" and (codec.name != "topk" or exchange.sparse.global_k):
        yield (
            "exchange.sparse.scheme: got 'bounded', which needs exchange.codec: topk without global_k. Use "
            "regions instead."
        )
    if ignores_global_k(config):
        instead = "comm.servers" if config.comm.servers else f"exchange.collective: {collective}"
        yield (
            f"exchange.sparse.global_k: got true with {instead}, but only the sparse collective selects "
            "elements of the sum. Remove exchange.sparse.global_k."
        )


def settings_on_whole_updates(config: RunSchema) -> Iterator[str]:
    """Yield the beginning of an error for each setting that works on every party's whole update."""
    exchange = config.exchange
    if exchange.aggregator.name != "mean":
        yield f"exchange.aggregator: got {exchange.aggregator.name!r}"
    if exchange.error_feedback.momentum:
        yield f"exchange.error_feedback.momentum: got {exchange.error_feedback.momentum}"
    if exchange.own_elements:
        yield f"{exchange.own_elements}: got true"
    if config.attack is not None and f"simulate.attack={config.attack.name}" in UPDATE_ATTACKS:
        yield f"simulate.attack: got {config.attack.name!r}"


def check_exact(config: RunSchema) -> Iterator[str]:
    """Yield an error if tensors that bypass the codec would also bypass another setting."""
    if config.exchange.exact:
        for got in settings_on_whole_updates(config):
            yield f"{got} with exchange.exact, whose tensors would bypass that setting. Remove one of them."


def _check_levels(config: RunSchema) -> Iterator[str]:
    """Yield an error if two levels are set where a node's sum cannot stand for its ranks' messages."""
    exchange = config.exchange
    comm = config.comm
    obstacles = {
        f"exchange.collective: {exchange.carrier}, but only sharded and sparse compress a node's sum": (
            exchange.carrier not in ("sharded", "sparse")
        ),
        "data.local, whose sites must not see each other's uncompressed updates": config.data.local,
        "central or distributed noise, which has its own sum of integers": (
            exchange.noise is not None and exchange.noise.where != "local"
        ),
        "comm.servers, which sum each rank's own message": comm.servers,
        "comm.balance, which can leave a rank without a party to save its residual with": comm.balance,
    }
    for obstacle, applies in obstacles.items():
        if applies and exchange.levels == 2:
            yield f"exchange.levels: got 2 with {obstacle}. Remove exchange.levels."


def ignores_global_k(config: RunSchema) -> bool:
    """Return whether ``global_k`` is set for a sparsifier whose sum another collective forms."""
    exchange = config.exchange
    other_collective = exchange.carrier != "sparse" or config.comm.servers > 0
    return exchange.sparse.global_k and exchange.codec.spec.selects and other_collective


def check_error_feedback(config: RunSchema) -> Iterator[str]:
    """Yield an error if error feedback, or its masking, has no meaning for the codec."""
    exchange = config.exchange
    feedback = exchange.error_feedback
    codec = exchange.codec
    got = f"exchange.error_feedback: got true with exchange.codec: {short_name(codec)}"
    if feedback.enabled and not exchange.compresses:
        yield f"{got}, which is lossless and leaves no residual. Remove exchange.error_feedback."
    if feedback.enabled and codec.spec.lossy and codec.spec.unbiased:
        yield f"{got} and exchange.codec.unbiased: true, which would correct the loss twice. Use one of them."
    if feedback.enabled and exchange.carrier == "halves":
        yield (
            f"{got} and exchange.collective: halves, which rounds partial sums in flight. Remove "
            "exchange.error_feedback, or set exchange.collective: allgather."
        )
    if feedback.masking and not (feedback.momentum and exchange.keeps is not False):
        yield (
            "exchange.error_feedback.masking: got true, but there is no momentum to mask. Set "
            "exchange.error_feedback.momentum, or remove masking."
        )
    if feedback.masking and not codec.spec.selects:
        yield (
            f"exchange.error_feedback.masking: got true with exchange.codec: {short_name(codec)}, which "
            "selects no elements. Use a sparsifier such as topk, or remove masking."
        )


def check_own_elements(config: RunSchema) -> Iterator[str]:
    """Yield an error if parties cannot keep their unsent elements in models of their own."""
    exchange = config.exchange
    strategy = config.strategy
    cohort = config.cohort.name
    if not exchange.own_elements:
        return
    got = f"{exchange.own_elements}: got true with"
    spec = strategy.spec
    if spec.by_share or spec.whole_models or isinstance(strategy, Custom) or spec.gradient_only:
        yield f"{got} strategy: {strategy.name}, which manages the parties' models itself. Use fedavg."
    if f"cohort={cohort}" in UPDATE_BASED_COHORTS:
        yield f"{got} cohort: {cohort}, which compares whole updates. Use another cohort."
    if not exchange.codec.spec.selects:
        name = short_name(exchange.codec)
        yield f"{got} exchange.codec: {name}, which selects no elements. Use topk instead."
    # The only key of error feedback that may be set is `local`, which also turns `enabled` on.
    local = exchange.error_feedback.local
    plain = ErrorFeedbackSection(enabled=local or None, local=local)
    if exchange.aggregator.name != "mean" or exchange.error_feedback != plain:
        yield f"{got} exchange.aggregator or exchange.error_feedback, both of which it replaces. Remove them."


def check_robust_rule(config: RunSchema) -> Iterator[str]:
    """Yield an error if a robust aggregator gets too few updates to resist an attacker."""
    rule = config.exchange.aggregator
    updates = config.expected_updates
    if not isinstance(rule, Robust):
        return
    if compares_too_few_updates(config):
        yield (
            f"exchange.aggregator: got {rule.name!r}, which compares the updates of a round, but this run "
            f"aggregates {updates} at a time, so the rule cannot resist a Byzantine party. Use norm_bound "
            "with a fixed norm, centred_clipping, or at least 3 updates per round (in asynchronous mode, "
            "fedbuff with a buffer of 3 or more)."
        )
    if isinstance(rule, Counting) and rule.attackers > rule.most_attackers(updates):
        yield (
            f"exchange.aggregator.attackers: got {rule.attackers} with {updates} updates in a round and "
            f"bucket: {rule.bucket}, but {rule.name} needs {2 * rule.attackers + 3} buckets. Aggregate more "
            "updates per round, or lower attackers or bucket."
        )


def compares_too_few_updates(config: RunSchema) -> bool:
    """Return whether the aggregator compares updates, and a round has too few to tell an outlier."""
    rule = config.exchange.aggregator
    asynchronous = config.keeps_pace != "synchronous"
    too_few = config.expected_updates < 3 if asynchronous else config.single_update
    return isinstance(rule, Robust) and rule.compares_updates and too_few


def check_servers(config: RunSchema) -> Iterator[str]:
    """Yield an error if server ranks or load balancing cannot work with these settings."""
    exchange = config.exchange
    comm = config.comm
    if comm.balance and config.data.local:
        yield "comm.balance: got true with data.local, whose parties cannot leave their rank. Remove it."
    if comm.balance and config.checkpoint.every is None:
        yield (
            "comm.balance: got true with checkpoint.every: null, but parties move only at checkpoints. Set "
            "checkpoint.every."
        )
    if not comm.servers:
        return
    got = f"comm.servers: got {comm.servers} with"
    # The servers replace the collective, so that key must stay auto, or be sharded for a user's codec.
    expected = "sharded" if isinstance(exchange.codec, Custom) else "auto"
    if exchange.collective != expected or exchange.carrier == "allgather":
        yield (
            f"{got} exchange.collective: {exchange.carrier}, but the servers replace the collective and only "
            f"form sums. Use collective {expected} with the mean, or remove comm.servers."
        )
    if not exchange.codec.spec.divisible or exchange.carrier == "lowrank":
        yield (
            f"{got} exchange.codec: {exchange.codec.name}, which cannot encode one server's shard by itself. "
            "Use another codec, or remove comm.servers."
        )
    if config.data.local:
        yield f"{got} data.local, where every rank brings its own parties. Remove comm.servers."
