"""``hpc-fl bench parallel``: a model in stages beside the same model in one piece, and beside torch's own
pipelines; and parties of several ranks beside parties of one.
"""

from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any, Final

import numpy as np
import torch
from torch import nn

from hpc_fl.bench import BenchmarkOptions
from hpc_fl.bench.accuracy import Runs
from hpc_fl.bench.parallel import pipelines
from hpc_fl.bench.parallel.pipelines import loss_of, make_batch, make_layers
from hpc_fl.bench.processes import run_worker
from hpc_fl.bench.record import Record, interleave, timed
from hpc_fl.config.load import DIGITS
from hpc_fl.errors import ConfigError
from hpc_fl.netlab import namespaces as netns
from hpc_fl.netlab.lab import NetLab
from hpc_fl.parallel import split
from hpc_fl.parallel.balance import balance
from hpc_fl.parallel.plan import Checkpointing
from hpc_fl.parallel.schedule import SCHEDULES
from hpc_fl.parallel.workers import Workers
from hpc_fl.telemetry.track import track

_BARS: Final = dict.fromkeys(("1f1b", "zero_bubble"), 1 / 1.6)
"""Two stages and eight micro-batches could be 16 / 9 times as fast, and a little more without a bubble."""
_TURNS: Final = 3
_KEEPING: Final[tuple[tuple[int, str, Checkpointing], ...]] = (
    (1, "1f1b", "never"),
    (2, "fill_drain", "never"),
    (2, "fill_drain", "always"),
)
"""Stages, schedule and checkpointing whose memory is compared."""
_EXCHANGES: Final = {
    "top-k 1%": ("exchange.codec=topk", "exchange.codec.ratio=0.01"),
    "gossip": ("exchange.topology=ring",),
}


def run(options: dict[str, str]) -> Iterator[list[Record]]:
    got = BenchmarkOptions("parallel", options)
    cases = got.names("case", _CASES)
    if "exchange" in cases and (reason := netns.why_not(got["rate"])):
        raise ConfigError(f"case: no virtual cluster: {reason}; leave exchange out")
    for name in track({name: name for name in cases}):
        yield _CASES[name](got)


def _numbers(got: BenchmarkOptions) -> list[int]:
    return [got.number(key) for key in ("stages", "microbatches", "depth", "batch", "times")]


def _piece(got: BenchmarkOptions) -> list[Record]:
    """Beside the model in one piece, on one core."""
    stages, microbatches, depth, batch, times = _numbers(got)
    torch.manual_seed(0)
    module, (x, y) = nn.Sequential(*make_layers(depth)), make_batch(batch)
    found = {
        name: split(module, x, stages=stages, microbatches=microbatches, schedule=name) for name in SCHEDULES
    }
    waits: dict[str, list[float]] = {name: [] for name in SCHEDULES}

    def plain() -> None:
        torch.set_num_threads(1)
        loss_of(module(x), y).backward()  # type: ignore[no-untyped-call]

    halves = [(x[: batch // 2], y[: batch // 2]), (x[batch // 2 :], y[batch // 2 :])]
    both = Workers.on([torch.device("cpu")] * 2)

    def half(core: int) -> None:
        ins, targets = halves[core]
        torch.autograd.grad(loss_of(module(ins), targets), list(module.parameters()))

    def in_stages(name: str) -> None:
        found[name].backward(x, y, loss_of)
        waits[name].append(found[name].pipeline.waiting)

    subjects: list[Callable[[], None]] = [plain, lambda: both.run(half)]
    subjects += [partial(in_stages, name) for name in SCHEDULES]
    one, apart, *others = interleave(*(partial(timed, subject) for subject in subjects), times=times)
    seconds = dict(zip(SCHEDULES, others, strict=True))
    facts = {"n": sum(p.numel() for p in module.parameters()), "threads": stages}
    formula = (stages - 1) / (microbatches + stages - 1)
    return [
        *(
            Record.of(f"{stages} stages, {name}", took, "one piece", one, _BARS.get(name), **facts)
            for name, took in seconds.items()
        ),
        # What these two cores can do at all, with nothing between them.
        Record.of("half of the batch on each of two cores", apart, "one piece", one, None, **facts),
        Record.of("zero_bubble", seconds["zero_bubble"], "1f1b", seconds["1f1b"], 1.0, **facts),
        Record.of("devices wait, 1f1b", median(waits["1f1b"]), "formula", formula, 1.15, unit="", **facts),
    ]


def _memory(got: BenchmarkOptions) -> list[Record]:
    """Bytes of tensors that a step has at most at one time, beside what the plan says. All stages are on one
    device, whose allocations torch's profiler sees.
    """
    _, microbatches, depth, batch, _ = _numbers(got)
    module, (x, y) = nn.Sequential(*make_layers(depth)), make_batch(4 * batch)
    weights = sum(tensor.nbytes for tensor in module.parameters())
    found = []
    for stages, schedule, checkpointing in _KEEPING:
        how: dict[str, Any] = {"schedule": schedule, "checkpointing": checkpointing}
        model = split(module, x, stages=stages, devices=["cpu"], microbatches=microbatches, **how)
        module.zero_grad()
        peak = (weights + pipelines.allocated(lambda: model.backward(x, y, loss_of))) / 1e6  # noqa: B023 - called now
        planned = sum(model.plan.memory(stage) for stage in range(stages)) / 1e6
        title = f"memory of {stages} stages, {schedule}, checkpointing {checkpointing}"
        found.append(Record.of(title, peak, "plan", planned, 1.15, unit="MB"))
    return found


def _chain(_: BenchmarkOptions) -> list[Record]:
    """1,000 layers into 16 stages."""
    layers = np.random.default_rng(0).exponential(size=1000).tolist()
    (seconds,) = interleave(partial(timed, lambda: balance(layers, 16)), times=9)
    return [Record.at_most("1,000 layers into 16 stages", seconds, 0.05, "s")]


def _torch(got: BenchmarkOptions) -> list[Record]:
    """In turn, each in processes of its own."""
    numbers, found = _numbers(got), dict[str, list[float]]()
    for _ in range(_TURNS):
        for schedule in _BARS:
            found.setdefault(schedule, []).append(run_worker(pipelines.ours, schedule, *numbers))
        found.setdefault("torch", []).append(run_worker(pipelines.torchs, *numbers, where=numbers[0]))
    theirs, facts = median(found.pop("torch")), {"threads": numbers[0]}
    yardstick = "torch.distributed.pipelining"
    return [
        Record.of(f"{numbers[0]} stages, {name}", median(took), yardstick, theirs, 0.9, **facts)
        for name, took in found.items()
    ]


def _exchange(got: BenchmarkOptions) -> list[Record]:
    """On four hosts, each with a link of its own."""
    with NetLab(4, got["rate"]) as lab:
        at_once, in_turn = run_worker(pipelines.exchange, got.number("n"), 5, where=lab)
    facts = {"n": got.number("n"), "ranks": 4}
    return [Record.of("two stages exchange at once", at_once, "in turn", in_turn, 0.65, **facts)]


def _accuracy(got: BenchmarkOptions) -> list[Record]:
    """Two parties of two ranks beside two of one, on the same data."""
    found, seeds, examples = [], got.numbers("seeds", 0), Path(__file__).parents[3] / "configs"
    for config in (DIGITS, examples / "transformer_2x2.yaml"):
        for name, settings in _EXCHANGES.items():
            # Small steps would measure how four ranks share two cores.
            same = ("parties=2", "partition=shuffle", "training.batch_size=64", *settings)
            whole = Runs(config, got.number("rounds"), 2, seeds)
            divided = Runs(config, got.number("rounds"), 4, seeds)
            found.append(
                divided.compared(
                    f"{config.stem}, {name}, 2 parties of 2 ranks",
                    divided.each("parallel.party_ranks=2", *same),
                    ("of 1 rank", whole.each("parallel.party_ranks=1", *same)),
                    0.5,
                )
            )
    return found


_CASES: Final[dict[str, Callable[[BenchmarkOptions], list[Record]]]] = {
    "piece": _piece,
    "memory": _memory,
    "chain": _chain,
    "torch": _torch,
    "exchange": _exchange,
    "accuracy": _accuracy,
}
