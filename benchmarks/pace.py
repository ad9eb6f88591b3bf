"""``benchmarks.pace``: asynchronous and overlapped rounds, compared with synchronous ones."""

import os
import resource
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

import torch
from torch import Tensor, is_grad_enabled
from torch.nn.functional import cross_entropy

from benchmarks import BenchmarkOptions
from benchmarks.accuracy import Runs
from hpc_fl.bench.processes import run_command
from hpc_fl.bench.record import Record, interleave, timed
from hpc_fl.cluster.netlab import namespaces as netns
from hpc_fl.cluster.netlab.lab import NetLab
from hpc_fl.collectives.sharded import add_up
from hpc_fl.comm.launch.python import module_command
from hpc_fl.compression import Identity
from hpc_fl.config.load import DIGITS
from hpc_fl.core.telemetry.jsonl import read_jsonl
from hpc_fl.core.telemetry.track import say, track
from hpc_fl.engine.rounds.asynchronous.durations import Durations
from hpc_fl.engine.rounds.asynchronous.virtual_time import VirtualAsynchronous

SLOWEST: Final = 4
BUFFER: Final = "strategy={name: fedbuff, buffer: 4}"
VIRTUAL_TIME_TARGET: Final = 0.5
"""The target: FedBuff's virtual time to the accuracy, as a fraction of that of synchronous rounds."""
THROUGHPUT_TARGET: Final = 0.95
"""The target: the fraction of their throughput that fast parties keep when one party is slow."""
PER_STEP: Final = 0.02
MILLION: Final = 1_000_000
ARRIVAL: Final = 100.0
MEMORY: Final = 1000.0
"""The targets with a million parties: microseconds per arrival (``ARRIVAL``), and peak memory in MB."""
ADDITION: Final = 1.3
"""The target: a server's time to accumulate an update, relative to a plain addition."""
SIZES: Final = {"22,602": "[282]", "10 million": "[133000]"}
"""The MLP's hidden width, by the resulting number of parameters."""
CODECS: Final = {"dense": "identity", "top-k 1%": "topk"}


def sleeping(outputs: Tensor, targets: Tensor) -> Tensor:
    """Return the cross-entropy after a sleep, four times as long on rank 0 if HPC_FL_BENCH_SLOW=1."""
    if is_grad_enabled():  # Sleep in training, but not in evaluation.
        slow = (
            os.environ.get("HPC_FL_BENCH_SLOW") == "1" and os.environ.get("OMPI_COMM_WORLD_RANK", "0") == "0"
        )
        time.sleep(PER_STEP * (SLOWEST if slow else 1))
    return cross_entropy(outputs, targets, reduction="none")


def run(options: dict[str, str]) -> Iterator[list[Record]]:
    """Yield the records of the selected cases."""
    opts = BenchmarkOptions("pace", options)
    for case in opts.names("case", CASES):
        yield from CASES[case](opts)


def _virtual(opts: BenchmarkOptions) -> Iterator[list[Record]]:
    """Compare the virtual time to an accuracy of FedBuff and of synchronous rounds, with one slow party."""
    runs = Runs(DIGITS, 4 * opts.number("rounds"), opts.number("ranks"), opts.numbers("seeds", 0))
    # Nine parties take one unit of simulated time for their training, and the tenth takes SLOWEST.
    periods = f"simulate={{periods: {[1.0] * 9 + [float(SLOWEST)]}}}"
    settings = "parties=10", periods, f"stop.accuracy={float(opts['accuracy']) / 100}"
    for seed in track({f"one slow party, seed {seed}": seed for seed in runs.seeds}):
        buffered = runs.run(seed, *settings, BUFFER)
        synchronous = runs.run(seed, *settings)
        yield [
            Record.of(
                f"virtual time to {opts['accuracy']}%, fedbuff, seed {seed}", buffered["seconds"][-1],
                "synchronous", synchronous["seconds"][-1], VIRTUAL_TIME_TARGET, unit="s",
                **runs.facts([buffered]),
            )
        ]  # fmt: skip


def _real(_: BenchmarkOptions) -> Iterator[list[Record]]:
    """Measure how one slow party affects the wall-clock throughput of three others, on four ranks."""
    for n, hidden in SIZES.items():
        for name, codec in CODECS.items():
            settings = f"model={{name: mlp, hidden: {hidden}}}", f"exchange.codec={codec}"
            throughput = {slow: _fast_party_throughput(slow, settings) for slow in (True, False)}
            percent_kept = 100 * throughput[True] / throughput[False]
            case = f"throughput of three parties with a slow fourth, {n} parameters, {name}"
            yield [Record.at_least(case, percent_kept, 100 * THROUGHPUT_TARGET, "%", ranks=4)]


def _arrivals(_: BenchmarkOptions) -> Iterator[list[Record]]:
    """Time the arrival scheduler with a million parties, of which a thousand train concurrently."""
    durations = Durations((1.0,), 1, "exponential")
    count = 20_000
    pace = VirtualAsynchronous(range(MILLION), durations, concurrency=1000, buffer=10, seed=0)

    # With a buffer of 10, a round takes 10 arrivals.
    began = time.perf_counter()
    pace.arrivals(count // 10 - 1)
    microseconds = 1e6 * (time.perf_counter() - began) / count
    peak_megabytes = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024
    yield [
        Record.at_most("an arrival, of a million parties", microseconds, ARRIVAL, "us"),
        Record.at_most("memory of a million parties", peak_megabytes, MEMORY, "MB"),
    ]


def _server(_: BenchmarkOptions) -> Iterator[list[Record]]:
    """Time the accumulation of two updates of 10 million parameters."""
    x = torch.randn(10_000_000)
    out = torch.zeros(10_000_000)
    codec = Identity()
    received = [(rank, 1.0, codec.encode(x)) for rank in (0, 1)]

    def add() -> None:
        out.add_(x)
        out.add_(x)

    time_accumulation = partial(timed, partial(add_up, codec, received, out))
    accumulation, addition = interleave(time_accumulation, partial(timed, add), times=15)
    case = "a server accumulates two updates"
    yield [Record.of(case, accumulation, "two additions", addition, ADDITION, n=len(x))]


def _overlap(opts: BenchmarkOptions) -> Iterator[list[Record]]:
    """Time rounds with and without overlap, on two hosts whose exchange takes as long as their training."""
    if reason := netns.unavailable_reason(opts["rate"]):
        say(f"overlap: no virtual cluster here: {reason}")
        return

    seconds = {}
    with NetLab(2, opts["rate"]) as lab, TemporaryDirectory() as temporary:
        for overlap in (True, False):
            folder = Path(temporary) / str(overlap)
            settings = [
                *_LOCAL, "parties=2", "model={name: mlp, hidden: [133000]}", "rounds=16", "evaluate.every=16",
                f"exchange.overlap={str(overlap).lower()}", "exchange.dense.algorithm=ring",
            ]  # fmt: skip
            lab.run([*module_command(), "train", *settings, "--run-dir", str(folder)], capture=True)
            # Skip the start-up, and the last round, which also finishes the exchange in flight.
            records = read_jsonl(folder / "metrics.jsonl")[3:-1]
            seconds[overlap] = sum(record["round_seconds"] for record in records) / len(records)

    case = "a round with overlapped exchange"
    baseline = "no overlap"
    yield [Record.of(case, seconds[True], baseline, seconds[False], None, n=10_000_000, ranks=2, unit="s")]


CASES: Final[dict[str, Callable[[BenchmarkOptions], Iterator[list[Record]]]]] = {
    "virtual": _virtual,
    "real": _real,
    "arrivals": _arrivals,
    "server": _server,
    "overlap": _overlap,
}
_LOCAL: Final = (
    "training={steps: 5, batch_size: 16, executor: loop, loss: 'benchmarks.pace:sleeping'}", "data=digits",
    "partition=shuffle", "checkpoint.every=null", "telemetry.progress=false", "telemetry.report=false",
)  # fmt: skip


def _fast_party_throughput(slow: bool, overrides: Sequence[str]) -> float:
    """Return the updates per second that the parties on ranks 1 to 3 contribute."""
    settings = (
        *_LOCAL, *overrides, "parties=4", "strategy=fedasync", "rounds=120", "evaluate.every=120",
    )  # fmt: skip
    with TemporaryDirectory() as temporary:
        folder = Path(temporary) / "run"
        command = [*module_command(), "train", "-n", "4", *settings, "--run-dir", str(folder)]
        run_command(command, HPC_FL_BENCH_SLOW=str(int(slow)))
        records: list[dict[str, Any]] = read_jsonl(folder / "metrics.jsonl")[20:]  # Skip the start-up.
    updates = sum(party != 0 for record in records for party in record["counted"])
    return float(updates / (records[-1]["elapsed"] - records[0]["elapsed"]))
