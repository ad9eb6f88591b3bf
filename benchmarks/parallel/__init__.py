"""``benchmarks.parallel``: pipeline parallelism compared with the unsplit model and with torch's pipelines.

Also compares the accuracy of multi-rank parties with that of single-rank parties.
"""

from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any, Final

import numpy as np
import torch
from torch import nn

from benchmarks import BenchmarkOptions
from benchmarks.accuracy import Runs
from benchmarks.parallel import pipelines, untraced
from benchmarks.parallel.pipelines import loss_of, make_batch, make_layers
from hpc_fl.bench.processes import run_worker
from hpc_fl.bench.record import Record, interleave, timed
from hpc_fl.cluster.netlab import namespaces as netns
from hpc_fl.cluster.netlab.lab import NetLab
from hpc_fl.config.load import DIGITS
from hpc_fl.core.telemetry.track import track
from hpc_fl.errors import ConfigError
from hpc_fl.parallel import split
from hpc_fl.parallel.balance import balance
from hpc_fl.parallel.options import Checkpointing
from hpc_fl.parallel.traced.schedule import SCHEDULES
from hpc_fl.parallel.workers import Workers

_TARGETS: Final = dict.fromkeys(("1f1b", "zero_bubble"), 1 / 1.6)
"""Target time ratios. The ideal speed-up of two stages with eight micro-batches is 16 / 9 under 1F1B."""
_TURNS: Final = 3
_MEMORY_CASES: Final[tuple[tuple[int, str, Checkpointing], ...]] = (
    (1, "1f1b", "never"),
    (2, "fill_drain", "never"),
    (2, "fill_drain", "always"),
)
"""The (stages, schedule, activation checkpointing) combinations whose memory is measured."""
_EXCHANGES: Final = {
    "top-k 1%": ("exchange.codec=topk", "exchange.codec.ratio=0.01"),
    "gossip": ("exchange.topology=ring",),
}


def run(options: dict[str, str]) -> Iterator[list[Record]]:
    """Yield the records of the selected cases."""
    opts = BenchmarkOptions("parallel", options)
    cases = opts.names("case", _CASES)
    if "exchange" in cases and (reason := netns.unavailable_reason(opts["rate"])):
        raise ConfigError(f"case: no virtual cluster: {reason}; leave exchange out")
    for name in track({name: name for name in cases}):
        yield _CASES[name](opts)


def _numbers(opts: BenchmarkOptions) -> list[int]:
    return [opts.number(key) for key in ("stages", "microbatches", "depth", "batch", "times")]


def _against_unsplit(opts: BenchmarkOptions) -> list[Record]:
    """Time a step of each pipeline schedule against the unsplit model on one core, and on two."""
    stages, microbatches, depth, batch, times = _numbers(opts)
    torch.manual_seed(0)
    module = nn.Sequential(*make_layers(depth))
    x, y = make_batch(batch)
    models = {
        name: split(module, x, stages=stages, microbatches=microbatches, schedule=name) for name in SCHEDULES
    }
    waits: dict[str, list[float]] = {name: [] for name in SCHEDULES}

    def plain() -> None:
        torch.set_num_threads(1)
        loss_of(module(x), y).backward()  # type: ignore[no-untyped-call]

    halves = [(x[: batch // 2], y[: batch // 2]), (x[batch // 2 :], y[batch // 2 :])]
    two_cores = Workers.on([torch.device("cpu")] * 2)

    def half(core: int) -> None:
        inputs, targets = halves[core]
        torch.autograd.grad(loss_of(module(inputs), targets), list(module.parameters()))

    def in_stages(name: str) -> None:
        models[name].backward(x, y, loss_of)
        waits[name].append(models[name].pipeline.waiting)

    subjects: list[Callable[[], None]] = [plain, lambda: two_cores.run(half)]
    subjects += [partial(in_stages, name) for name in SCHEDULES]
    unsplit, data_parallel, *others = interleave(
        *(partial(timed, subject) for subject in subjects), times=times
    )

    seconds = dict(zip(SCHEDULES, others, strict=True))
    fields = {"n": sum(p.numel() for p in module.parameters()), "threads": stages}
    # The share of a step in which an ideal pipeline's stages wait, while it fills and drains.
    bubble_share = (stages - 1) / (microbatches + stages - 1)
    return [
        *(
            Record.of(f"{stages} stages, {name}", took, "unsplit", unsplit, _TARGETS.get(name), **fields)
            for name, took in seconds.items()
        ),
        # The best that two cores can do, without any communication.
        Record.of(
            "half of the batch on each of two cores", data_parallel, "unsplit", unsplit, None, **fields
        ),
        Record.of("1f1b", seconds["1f1b"], "unsplit on two cores", data_parallel, None, **fields),
        Record.of("zero_bubble", seconds["zero_bubble"], "1f1b", seconds["1f1b"], 1.0, **fields),
        Record.of(
            "devices wait, 1f1b", median(waits["1f1b"]), "formula", bubble_share, 1.15, unit="", **fields
        ),
    ]


def _memory(opts: BenchmarkOptions) -> list[Record]:
    """Compare a step's peak tensor memory with the plan. All stages share one device, for the profiler."""
    _, microbatches, depth, batch, _ = _numbers(opts)
    module = nn.Sequential(*make_layers(depth))
    x, y = make_batch(4 * batch)
    weights = sum(tensor.nbytes for tensor in module.parameters())
    results = []
    for stages, schedule, checkpointing in _MEMORY_CASES:
        how: dict[str, Any] = {"schedule": schedule, "checkpointing": checkpointing}
        model = split(module, x, stages=stages, devices=["cpu"], microbatches=microbatches, **how)
        module.zero_grad()
        peak = (weights + pipelines.allocated(lambda: model.backward(x, y, loss_of))) / 1e6  # noqa: B023 - called now
        planned = sum(model.plan.memory(stage) for stage in range(stages)) / 1e6
        title = f"memory of {stages} stages, {schedule}, checkpointing {checkpointing}"
        results.append(Record.of(title, peak, "plan", planned, 1.15, unit="MB"))
    return results


def _partitioning(_: BenchmarkOptions) -> list[Record]:
    """Time the partitioning of 1,000 layers into 16 stages."""
    layers = np.random.default_rng(0).exponential(size=1000).tolist()
    (seconds,) = interleave(partial(timed, lambda: balance(layers, 16)), times=9)
    return [Record.at_most("1,000 layers into 16 stages", seconds, 0.05, "s")]


def _torch(opts: BenchmarkOptions) -> list[Record]:
    """Time a step against ``torch.distributed.pipelining``, alternating between fresh processes."""
    # The first of these numbers is that of the stages.
    numbers = _numbers(opts)
    results = dict[str, list[float]]()
    for _ in range(_TURNS):
        for schedule in _TARGETS:
            results.setdefault(schedule, []).append(run_worker(pipelines.ours, schedule, *numbers))
        results.setdefault("torch", []).append(
            run_worker(pipelines.torch_step_seconds, *numbers, where=numbers[0])
        )

    torch_seconds = median(results.pop("torch"))
    fields = {"threads": numbers[0]}
    baseline = "torch.distributed.pipelining"
    return [
        Record.of(f"{numbers[0]} stages, {name}", median(took), baseline, torch_seconds, 0.9, **fields)
        for name, took in results.items()
    ]


def _exchange(opts: BenchmarkOptions) -> list[Record]:
    """Compare concurrent and sequential allreduces of two stages, on four hosts."""
    with NetLab(4, opts["rate"]) as lab:
        at_once, in_turn = run_worker(pipelines.exchange, opts.number("n"), 5, where=lab)
    fields = {"n": opts.number("n"), "ranks": 4}
    return [Record.of("two stages exchange concurrently", at_once, "sequentially", in_turn, 0.65, **fields)]


def _accuracy(opts: BenchmarkOptions) -> list[Record]:
    """Compare the accuracy of two parties of two ranks each with that of two single-rank parties."""
    results = []
    seeds = opts.numbers("seeds", 0)
    examples = Path(__file__).parents[2] / "configs"
    for config in (DIGITS, examples / "transformer_2x2.yaml"):
        for name, settings in _EXCHANGES.items():
            # Small steps would measure how four ranks share two cores.
            shared = ("parties=2", "partition=shuffle", "training.batch_size=64", *settings)
            whole = Runs(config, opts.number("rounds"), 2, seeds)
            divided = Runs(config, opts.number("rounds"), 4, seeds)
            results.append(
                divided.compared(
                    f"{config.stem}, {name}, 2 parties of 2 ranks",
                    divided.each("parallel.party_ranks=2", *shared),
                    ("of 1 rank", whole.each("parallel.party_ranks=1", *shared)),
                    0.5,  # the margin in percentage points
                )
            )
    return results


_CASES: Final[dict[str, Callable[[BenchmarkOptions], list[Record]]]] = {
    "piece": _against_unsplit,
    "memory": _memory,
    "chain": _partitioning,
    "torch": _torch,
    "exchange": _exchange,
    "accuracy": _accuracy,
    "untraced": untraced.host_time,
}
