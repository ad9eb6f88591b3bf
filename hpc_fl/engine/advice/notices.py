"""The notices with which a run begins: consequences of its configuration that the user may not expect."""

from __future__ import annotations

from collections.abc import Iterator

import torch

from hpc_fl.comm.control import allgather_json
from hpc_fl.comm.gate import gate_of
from hpc_fl.comm.gpu_use import gpu_use, shared_gpus
from hpc_fl.comm.missing_gpus import unused_gpu_warnings, why_gpus_unused
from hpc_fl.comm.mpi.library import hidden_mpi_warning
from hpc_fl.comm.runtime import is_torch
from hpc_fl.compression.four_bits import short_name
from hpc_fl.config import Config
from hpc_fl.config.aggregators import Robust
from hpc_fl.core.packed import packed_keys
from hpc_fl.core.telemetry.units import format_bytes
from hpc_fl.engine.advice.host_copies import host_copy_warnings
from hpc_fl.engine.assemble.context import RunContext
from hpc_fl.engine.plan.algorithm import Algorithm
from hpc_fl.engine.plan.gossip import choose_gossip
from hpc_fl.engine.plan.models.devices import why_unsharded
from hpc_fl.engine.plan.stable_rate import rate_notices
from hpc_fl.engine.plan.training.function import keeps_metrics_private
from hpc_fl.errors import few
from hpc_fl.gossip.training import warnings_of
from hpc_fl.models.frozen_norms import held_norms
from hpc_fl.parallel.traced.split import host_memory_warning
from hpc_fl.strategies import DiLoCo, FedAvg, Strategy
from hpc_fl.training.executors.batched import VmapExecutor
from hpc_fl.training.optimizer_state import parameter_counts, state_elements_per_parameter
from hpc_fl.training.rounding import FLOAT32_ADVICE, SIXTEEN_BITS


def run_notices(context: RunContext) -> Iterator[str]:
    """Yield a sentence for each consequence of the configuration that the user may not expect."""
    config = context.config
    parties = context.parties
    yield from parties.notes
    yield from _on_weights(context)
    if held := held_norms(context.model.module):
        yield (
            f"{len(held)} frozen normalisation layers stay in evaluation mode and keep their statistics. To "
            "update the statistics, call train() on these layers in the model function."
        )
    yield from _on_convolutions(context)
    yield from _on_model_parallelism(context)
    yield from _on_optimizer(context)
    yield from _on_exchange(context)
    yield from _on_streaming(context.algorithm)
    if config.training.local is not None and keeps_metrics_private(config):
        yield "training.local: only the loss is recorded, because other metrics would describe single parties"
    if config.evaluate.estimate and not config.estimates_mean:
        yield (
            "evaluate.estimate has no effect: the scores are exact without a topology, and with "
            "exchange.gossip.radius, data.local or elastic ranks"
        )
    if config.evaluate.parties and not (parties.judged.whole or parties.judged.on_demand):
        yield (
            f"samples of {config.parties} parties are read when these train, so accuracy is not measured "
            "on each party's own samples (evaluate.parties)"
        )
    idle = sum(not ids for ids in parties.placement) - config.comm.servers  # Servers never host any.
    if idle:
        yield f"{idle} of {context.transport.size} ranks host no party: they only take part in exchanges"


def cluster_notices(context: RunContext) -> list[str]:
    """Return warnings about idle GPUs, and about an MPI that is slower than necessary (collective)."""
    world = context.world
    cause = _why_on_cpu(context)
    if world.size == 1 or gate_of(world) is not None:  # Sites do not describe their machines to each other.
        return [f"warning: {text}" for text in unused_gpu_warnings([cause])]

    rank_report = [gpu_use(context.model.devices), cause, world.local_size]
    uses, causes, node_sizes = zip(*allgather_json(world, rank_report), strict=True)
    # Ranks that share a GPU get a warning only if another GPU stays idle.
    wasted = next((text for text, some_idle in shared_gpus(uses) if some_idle), "")
    hidden = hidden_mpi_warning() if world.rank == 0 and not is_torch(world) else ""
    copies = host_copy_warnings(
        context.config, world, uses, context.model.shared, has_equal_nodes=len(set(node_sizes)) == 1
    )
    return [f"warning: {text}" for text in (*unused_gpu_warnings(causes), wasted, hidden, *copies) if text]


def _why_on_cpu(context: RunContext) -> str:
    """Return why this rank uses none of the GPUs that it was given, or ""."""
    if any(device.type == "cuda" for device in context.model.devices):
        return ""
    if context.config.device == "cpu":
        return why_gpus_unused("device=cpu")
    return why_gpus_unused("parallel.devices" if "cpu" in (context.config.parallel.devices or ()) else "")


def _on_weights(context: RunContext) -> Iterator[str]:
    model = context.model
    dtypes = {segment.dtype for segment in model.segments}
    names = " and ".join(sorted(str(dtype).removeprefix("torch.") for dtype in dtypes))
    if context.config.training.local is None:
        if not model.plain:
            yield (
                f"the model's parameters are {names}: it computes in that precision, and is updated and "
                "exchanged as float32"
            )
    elif dtypes.intersection(SIXTEEN_BITS):
        yield (
            f"the model's parameters are {names}: your function updates them in that precision, where small "
            f"steps are rounded away. Only the exchange is in float32. {FLOAT32_ADVICE}"
        )
    elif not model.plain:
        yield (
            f"the model's parameters are {names}: your function updates them in that precision, and they are "
            "exchanged as float32"
        )
    if packed := packed_keys(model.module):
        yield (
            "the run's files leave out the quantised weights that safetensors cannot hold "
            f"({few(packed, 2)}). Resume with the same model function, and load model.safetensors into its "
            "model with strict=False."
        )


def _on_convolutions(context: RunContext) -> Iterator[str]:
    model = context.model
    executor = context.executor
    if model.layout_warning:
        yield f"warning: {model.layout_warning} vmap ignores that call, so set training.executor=loop."
    elif isinstance(executor, VmapExecutor) and executor.ignores_channels_last:
        yield "warning: vmap ignores channels_last in the model. To keep it, set training.executor=loop."
    if context.config.deterministic and torch.backends.cudnn.benchmark and model.device.type == "cuda":
        yield "cudnn.benchmark is off, so that the run repeats exactly. For speed, set deterministic=false."


def _on_model_parallelism(context: RunContext) -> Iterator[str]:
    config = context.config
    if context.build_fallback is not None:
        yield f"warning: {host_memory_warning(context.build_fallback)}"
    if reason := why_unsharded(config, context.world.local_rank):
        yield f"warning: parallel.shards has no effect, because {reason}"
    if context.stages is not None:
        yield from context.stages.notices(context.model)


def _on_streaming(algorithm: Algorithm) -> Iterator[str]:
    strategy = algorithm.strategy
    if algorithm.streams and type(strategy).hook is not Strategy.hook:
        yield (
            f"warning: streaming does not call the hook of {type(strategy).__name__}, so local steps get no "
            "correction, such as FedProx's term. If they need one, use fragments: 1 and delay: 0."
        )


def _on_optimizer(context: RunContext) -> Iterator[str]:
    model = context.model
    optimizer = context.work.optimizer
    yield from rate_notices(context.work, context.config)
    if optimizer.rest is not None:
        # The counts are pairs of an optimiser and its number of elements. The matrices' comes first.
        hidden = parameter_counts(optimizer, model)[0][1]
        yield (
            f"{optimizer.name} updates {sum(model.hidden)} hidden matrices, "
            f"{hidden / model.trainable:.0%} of the parameters, and {optimizer.rest.name} the rest"
        )
    if context.work.keep_optimizer and state_elements_per_parameter(optimizer):
        # For each optimiser: its float32 numbers per parameter, its name, and the parameters that it updates.
        states = [
            (state_elements_per_parameter(part), part.name, updated)
            for part, updated in parameter_counts(optimizer, model)
        ]
        summary = " and ".join(
            f"{n} {'number' if n == 1 else 'numbers'} per parameter for {name}" for n, name, _ in states
        )
        hosted = len(context.parties.store.party_ids)
        size = 4 * hosted * sum(numbers * updated for numbers, _, updated in states)
        yield f"training.keep_optimizer: {summary}, {format_bytes(size)} for {hosted} parties of a rank"


def _on_exchange(context: RunContext) -> Iterator[str]:
    exchange = context.config.exchange
    strategy = context.config.strategy
    if context.algorithm.is_codec_idle:
        yield (
            f"one rank: nothing is sent, so {short_name(exchange.codec)} encodes nothing and this run is "
            "dense. Start more ranks with -n 2, or encode each party's update with "
            "exchange.collective=allgather."
        )
    yield from accuracy_warnings(context.config, context.algorithm)
    yield from top_k_notices(context.config, context.algorithm)

    updates = context.config.expected_updates
    rule = exchange.aggregator
    if isinstance(rule, Robust) and rule.is_mean(updates):
        yield (
            f"warning: exchange.aggregator: {rule.name} leaves out none of {updates} updates (bucket: "
            f"{rule.bucket}), so it is the plain mean, which a single Byzantine party can corrupt"
        )
    if isinstance(rule, Robust) and not rule.compares_updates and strategy.spec.sums_updates:
        yield (
            f"warning: exchange.aggregator: {rule.name} bounds each round, but {strategy.name} accumulates "
            "a party's updates, so a persistent attacker gains influence. The median does not allow that."
        )

    if context.schedule is None:
        return
    if strategy.spec.family != "gossip":
        yield f"{strategy.name} without a server is D-PSGD: parties have equal weight, whatever their size"
    yield from context.schedule.notes
    algorithm = context.algorithm
    codec = algorithm.inspect_codec(context.model.shared_segments, context.config.seed)
    run, choice = choose_gossip(
        context.config, algorithm.decentralised, codec, context.model.shared, context.schedule
    )
    for text in warnings_of(run, choice, measures_mixing=True):
        yield f"warning: {text}"
    if exchange.method == "squeeze":
        yield (
            "exchange.gossip.method=squeeze brings the models close, but not to consensus. choco reaches "
            "consensus on a static topology."
        )


def accuracy_warnings(config: Config, algorithm: Algorithm) -> Iterator[str]:
    """Yield a warning for the kinds of run that lose over 3 points in ``benchmarks.compression``."""
    delay = algorithm.delay
    if not delay.is_long:
        return
    name = config.strategy.name
    if config.exchange.codec.rotates and algorithm.strategy.is_of_family("outer_optimizer"):
        name = DiLoCo.name if algorithm.has_outer_momentum else FedAvg.name  # also for a user's subclass
    for text in delay.accuracy_warnings(
        name,
        local_is_adaptive=algorithm.is_adaptive,
        rounds=config.rounds,
        starts_ahead=algorithm.starts_ahead,
    ):
        yield f"warning: exchange.codec: {text}"


def top_k_notices(config: Config, algorithm: Algorithm) -> Iterator[str]:
    """Yield a notice for top-k under local Adam, with which a few of the panel's drawn runs are ruined.

    It is no warning, because most such runs end well.
    """
    codec = config.exchange.codec.name
    optimizer = config.training.optimizer.name
    steps_with_adam = optimizer in ("Adam", "AdamW") and not config.strategy.spec.gradient_only
    if codec in ("topk", "qtopk") and steps_with_adam and not algorithm.is_codec_idle:
        yield (
            f"{codec} with local {optimizer} can end far worse than a dense run, and nothing shows it. "
            "Compare a short run with exchange.codec=fourbit."
        )
