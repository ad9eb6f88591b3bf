"""Describes a run to its user: the entries of its header, and notices about its configuration."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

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
from hpc_fl.config.modes import Mode
from hpc_fl.core.packed import packed_keys
from hpc_fl.core.telemetry.units import format_bytes
from hpc_fl.engine.advice.host_copies import host_copy_warnings
from hpc_fl.engine.assemble.context import RunContext
from hpc_fl.engine.assemble.exchanges.gossip import gossip_notices
from hpc_fl.engine.assemble.models.devices import why_unsharded
from hpc_fl.engine.assemble.parts import make_strategy, streams
from hpc_fl.engine.assemble.training.function import keeps_metrics_private
from hpc_fl.engine.assemble.training.loss import loss_name
from hpc_fl.engine.plan.delay import accuracy_warnings, codec_is_idle, top_k_notices
from hpc_fl.engine.rundir import NAMED_PARTIES
from hpc_fl.errors import few
from hpc_fl.gossip.topology import Schedule
from hpc_fl.models.frozen_norms import held_norms
from hpc_fl.parallel.traced.split import host_memory_warning
from hpc_fl.strategies import Strategy
from hpc_fl.training.executors.batched import VmapExecutor
from hpc_fl.training.executors.loop import LoopExecutor
from hpc_fl.training.optimizer_state import parameter_counts, state_elements_per_parameter
from hpc_fl.training.rounding import FLOAT32_ADVICE, SIXTEEN_BITS


def describe_run(context: RunContext) -> dict[str, str]:
    """Return short descriptions of the run's data, model and methods, by topic."""
    config = context.config
    choice = context.executor_choice
    return {
        **({} if context.schedule is None else {"topology": _describe_topology(context.schedule, config)}),
        "data": str(context.parties),
        "partition": _describe_partition(context),
        "model": type(context.model.module).__name__ if context.own_model else config.model.name,
        **_describe_loss(context),
        "strategy": config.strategy.name,
        "codec": _describe_codec(context),
        **({} if config.exchange.secure is None else {"aggregation": "secure"}),
        **_describe_split(context),
        "executor": f"{choice.name} ({choice.reason})",
        **({"placement": str(context.training_placement)} if context.world.size > 1 else {}),
        "transport": context.transport.name,
        "device": ", ".join(map(str, context.model.devices)),
        "threads": str(torch.get_num_threads()),
    }


def header_of(context: RunContext, facts: Mapping[str, str]) -> dict[str, str]:
    """Shorten a run's ``facts`` to what its user can act on. The report and the log have all of them."""
    threads = torch.get_num_threads()
    header = {
        **facts,
        "codec": _describe_codec(context, brief=True),
        "executor": context.executor_choice.name,
        "device": f"{facts['device']}, {threads} thread{'' if threads == 1 else 's'}",
    }
    hidden = {"placement", "threads"}
    if header["codec"] == "identity":
        hidden.add("codec")
    if header["executor"] == LoopExecutor.name:
        hidden.add("executor")
    if context.world.size == 1:
        hidden.add("transport")
    return {topic: text for topic, text in header.items() if topic not in hidden}


def _describe_partition(context: RunContext) -> str:
    if context.config.data.local and context.parties.linked is None:
        return "each rank's own"
    if NAMED_PARTIES in (context.parties.facts or {}):
        return "as given"
    return str(context.config.partition.name)


def _describe_loss(context: RunContext) -> dict[str, str]:
    if context.config.training.loss != "auto" or not context.config.calls_model:
        return {}
    return {"loss": loss_name(context.work.loss)}


def _describe_split(context: RunContext) -> dict[str, str]:
    if context.stages is None or context.config.parallel.total == 1:
        return {}
    return {"split": context.stages.describe()}


def _describe_codec(context: RunContext, *, brief: bool = False) -> str:
    name = short_name(context.config.exchange.codec)
    if codec_is_idle(context.config, context.transport.size):
        return f"{name} (encodes nothing on one rank)"
    of_encoding = context.compression.remarks()
    if brief:
        of_encoding = [remark for remark in of_encoding if "step-ahead" not in remark]
    remarks = "; ".join(filter(None, [*of_encoding, context.why_codec.removeprefix(f"{name}: ")]))
    return f"{name} ({remarks})" if remarks else name


def _describe_topology(schedule: Schedule, config: Config) -> str:
    if config.exchange.compresses:  # The gap bounds only uncompressed mixing.
        return f"{schedule.name} (spectral gap {schedule.spectral_gap():.3g})"
    rounds = schedule.rounds_to_consensus()
    promise = "no promise of consensus" if rounds is None else f"1/1000 of the distance in {rounds} rounds"
    return f"{schedule.name} (spectral gap {schedule.spectral_gap():.3g}, {promise})"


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
    yield from _on_streaming(config)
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


def _on_streaming(config: Config) -> Iterator[str]:
    if config.mode is Mode.GOSSIP:
        return
    strategy = make_strategy(config)
    if streams(strategy) and type(strategy).hook is not Strategy.hook:
        yield (
            f"warning: streaming does not call the hook of {type(strategy).__name__}, so local steps get no "
            "correction, such as FedProx's term. If they need one, use fragments: 1 and delay: 0."
        )


def _on_optimizer(context: RunContext) -> Iterator[str]:
    model = context.model
    optimizer = context.work.optimizer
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
    if codec_is_idle(context.config, context.transport.size):
        yield (
            f"one rank: nothing is sent, so {short_name(exchange.codec)} encodes nothing and this run is "
            "dense. Start more ranks with -n 2, or encode each party's update with "
            "exchange.collective=allgather."
        )
    starts_ahead = context.compression.starts_ahead
    yield from accuracy_warnings(context.config, context.transport.size, starts_ahead=starts_ahead)
    yield from top_k_notices(context.config, context.transport.size)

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
    yield from gossip_notices(context.exchange_context(), context.schedule)
    if exchange.method == "squeeze":
        yield (
            "exchange.gossip.method=squeeze brings the models close, but not to consensus. choco reaches "
            "consensus on a static topology."
        )
