"""``benchmarks.round``: the time of a round, alternating with a plain torch loop in the same process.

The round includes the exchange and its record. benchmarks/reports/round.md describes the method.
"""

import copy
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass
from importlib import import_module
from pathlib import Path
from statistics import median
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional as F  # noqa: N812
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from benchmarks import BenchmarkOptions
from hpc_fl.bench.processes import run_worker, synthetic_run, worker
from hpc_fl.bench.record import Record, interleave
from hpc_fl.comm.transport import Transport
from hpc_fl.config import make_config
from hpc_fl.core.telemetry.track import track
from hpc_fl.engine.session import Session


@dataclass(frozen=True)
class Shape:
    """A workload of the benchmark.

    Attributes:
        config: The run's settings.
        target: The largest acceptable ratio of the round's time to the baseline's.
        ranks: The default numbers of ranks.
        rounds: The default number of timed rounds.
        block: The consecutive rounds of each side. The first rounds after a switch find cold caches.
        baseline: The baseline's name.
        jobs: The number of concurrent runs on the same cores. Above 1, the baseline is a single run.
    """

    config: dict[str, Any]
    target: float
    ranks: tuple[int, ...]
    rounds: int
    block: int
    baseline: str = "plain torch loop"
    jobs: int = 1


def _uniform(size: int) -> dict[str, Any]:
    return {"name": "uniform", "size": size}


def dropout_mlp() -> nn.Module:
    """Build an MLP of width 64 with dropout, for 784 features and 10 classes."""
    return nn.Sequential(nn.Linear(784, 64), nn.ReLU(), nn.Dropout(0.5), nn.Linear(64, 10))


_CNN: Final = {"name": "cnn", "channels": [32, 64], "hidden": 128}
_MLP: Final = {"name": "mlp", "hidden": [64]}
_DIGITS: Final[dict[str, Any]] = {"data": "digits", "partition": {"name": "dirichlet", "alpha": 0.5}}
_LR: Final = synthetic_run(1000, 60_000, 784, lr=0.03, model="logistic", cohort=_uniform(10))
_LR_ONE_PARTY: Final = synthetic_run(4, 240, 784, lr=0.03, model="logistic")
_CIFAR: Final = synthetic_run(1000, 50_000, 3, 32, 32, lr=0.1, model=_CNN, cohort=_uniform(50))
_DROPOUT: Final = synthetic_run(
    3400,
    136_000,
    784,
    batch_size=20,
    model=f"{__name__}:dropout_mlp",
    cohort=_uniform(50),
    partition={"name": "quantity", "alpha": 6},
)
_TWO: Final = synthetic_run(10, 0, batch_size=32, lr=0.1, model="cnn", **_DIGITS)

SHAPES: Final[dict[str, Shape]] = {
    "lr": Shape(_LR, 1 / 8, (1, 2), 400, 50),
    "mlp": Shape(synthetic_run(100, 0, lr=0.1, model=_MLP, **_DIGITS), 1 / 6, (1, 2), 80, 20),
    "dropout": Shape(_DROPOUT, 0.7, (1, 2), 100, 20),
    "cifar": Shape(_CIFAR, 1.03, (1, 2), 9, 1),
    "lr-one-party": Shape(_LR_ONE_PARTY, 1.3, (4,), 200, 50, "bare mpi4py loop"),
    "two-at-once": Shape(_TWO, 2.5, (1,), 40, 5, jobs=2),
}
"""``lr`` and ``cifar`` are the shapes published by pfl-research and others; ``cifar`` has 1.6 million
parameters.
"""


def run(options: dict[str, str]) -> Iterator[list[Record]]:
    """Yield the records of each selected shape at each number of ranks."""
    opts = BenchmarkOptions("round", options)
    cases = {
        f"{name} (ranks: {count})": (name, count)
        for name in opts.names("shape", SHAPES)
        for count in opts.numbers("ranks") or SHAPES[name].ranks
    }
    for name, count in track(cases):
        rounds = opts.number("rounds") if opts["rounds"] else SHAPES[name].rounds
        arguments = name, rounds, opts["executor"]
        records = _run_concurrently(1, arguments, count)
        if SHAPES[name].jobs > 1:
            # The single run is only the baseline of several runs at once, and is not reported itself.
            alone = records.pop()
            together = _run_concurrently(SHAPES[name].jobs, arguments, count)
            records += _compare_with_single_run(alone, together)
        yield records


def _run_concurrently(jobs: int, arguments: tuple[str, int, str], count: int) -> list[Record]:
    """Run ``jobs`` workers of ``count`` ranks at the same time, and return their records."""
    with ThreadPoolExecutor(jobs) as pool:
        results = pool.map(lambda _: run_worker(measure, *arguments, where=count), range(jobs))
        return [Record(**record) for record in results]


def _compare_with_single_run(alone: Record, together: list[Record]) -> list[Record]:
    """Compare the slowest concurrent run with the single run, for hpc_fl and for the plain loop."""
    fields = {"n": alone.n, "ranks": alone.ranks, "threads": alone.threads}
    slowest = max(record.seconds for record in together)
    plain_slowest = max(record.yardstick_seconds or 0.0 for record in together)
    jobs = len(together)
    plain_alone = alone.yardstick_seconds or 0.0
    return [
        Record.of(f"{jobs} runs at once", slowest, "one alone", alone.seconds, alone.bar, **fields),
        Record.of(
            f"{jobs} plain torch loops at once", plain_slowest, "one alone", plain_alone, None, **fields
        ),
    ]


@dataclass
class PlainLoop:
    """The baseline: FedAvg written with torch and mpi4py alone.

    Runs local SGD for this rank's parties one after another, then one Allreduce of the weighted updates.
    ``parties`` maps party ids to (x, y), and ``comm`` is an mpi4py communicator, or None on one rank.
    """

    module: nn.Module
    parties: dict[int, tuple[Tensor, Tensor]]
    epochs: int
    batch_size: int
    lr: float
    comm: Any

    def round(self, cohort: Sequence[int]) -> None:
        """Train this rank's members of ``cohort``, and apply the weighted mean of all ranks' updates."""
        parameters = list(self.module.parameters())
        start = parameters_to_vector(parameters).detach()
        total = torch.zeros(len(start) + 1)  # the weighted sum of the updates, and of the weights
        for party in cohort:
            if party in self.parties:
                vector_to_parameters(start.clone(), parameters)
                x, y = self.parties[party]
                self._train(x, y)
                total[:-1].add_(parameters_to_vector(parameters).detach() - start, alpha=len(x))
                total[-1] += len(x)
        if self.comm is not None:
            summed = torch.empty_like(total)
            self.comm.Allreduce(total.numpy(), summed.numpy())
            total = summed
        vector_to_parameters(start + total[:-1] / total[-1], parameters)

    def _train(self, x: Tensor, y: Tensor) -> None:
        self.module.train()
        optimizer = torch.optim.SGD(self.module.parameters(), lr=self.lr)
        for _ in range(self.epochs):
            for rows in torch.split(torch.randperm(len(x)), self.batch_size):
                optimizer.zero_grad()
                F.cross_entropy(self.module(x[rows]), y[rows]).backward()  # type: ignore[no-untyped-call]
                optimizer.step()


class _RoundComparison:
    """A federation and the plain loop over the same parties of this rank."""

    def __init__(self, shape: Shape, transport: Transport, executor: str, folder: Path) -> None:
        training = {**shape.config["training"], "executor": executor}
        config = make_config({**shape.config, "training": training})
        self._shape = shape
        self._transport = transport
        self._session = Session(config, transport, run_dir=folder)
        self._federation = self._session.federation

        store = self._session.parties.store
        self._plain = PlainLoop(
            copy.deepcopy(self._federation.model.module),
            {party: store[party] for party in store.party_ids},
            epochs=config.training.epochs,
            batch_size=config.training.batch_size or 10,
            lr=config.training.optimizer.lr,
            comm=import_module("mpi4py.MPI").COMM_WORLD if transport.size > 1 else None,
        )
        self._plain_rounds = 0
        self._threads = self._plain_threads = torch.get_num_threads()
        self._federation.begin()

    def tune_baseline_threads(self, share: int, times: int) -> None:
        """Find the plain loop's fastest thread count, up to ``share``. Every rank must call this."""
        # Entry i is the time with i + 1 threads. Counts that are not tried stay infinite.
        seconds = np.full(share, np.inf)
        powers_of_two = (1 << exponent for exponent in range(share.bit_length()))
        for threads in sorted({share, *powers_of_two}):
            self._plain_threads = threads
            self.theirs()  # warm-up
            seconds[self._plain_threads - 1] = median(self.theirs() for _ in range(times))
        self._transport.allreduce(seconds, "max")
        self._plain_threads = int(seconds.argmin()) + 1

    def ours(self) -> float:
        """Time one round of the federation, including its record."""
        torch.set_num_threads(self._threads)
        self._transport.barrier()
        start = time.perf_counter()
        cohort, mixed = self._federation.train_round()
        self._federation.report(cohort, mixed, None)
        return time.perf_counter() - start

    def theirs(self) -> float:
        """Time one round of the plain loop."""
        cohort = self._session.context.cohort(self._plain_rounds)
        self._plain_rounds += 1
        torch.set_num_threads(self._plain_threads)
        self._transport.barrier()
        start = time.perf_counter()
        self._plain.round(cohort)
        return time.perf_counter() - start

    def record(self, name: str, seconds: Sequence[float]) -> Record:
        """Build the record from the slowest rank's times. Every rank must call this."""
        # The time of a round, that of the plain loop, and the bytes that this rank sends in a round.
        slowest = np.array([*seconds, self._session.context.ledger.total / self._federation.round])
        self._transport.allreduce(slowest, "max")
        round_seconds, plain_seconds, sent = map(float, slowest)

        title = f"{name} ({self._session.context.executor_choice.name})"
        n = self._federation.model.n
        baseline = f"{self._shape.baseline}, {self._plain_threads} thr."
        fields = {"n": n, "ranks": self._transport.size, "threads": self._threads, "bytes": int(sent)}
        return Record.of(title, round_seconds, baseline, plain_seconds, self._shape.target, **fields)


def measure(name: str, rounds: int, executor: str) -> dict[str, Any]:
    """Time a shape against the plain loop, and return the record as a dict. Every rank must call this."""
    shape = SHAPES[name]
    tuning_rounds = max(1, rounds // 10)
    with worker() as (transport, folder):
        comparison = _RoundComparison(shape, transport, executor, folder / "run")
        comparison.tune_baseline_threads(torch.get_num_threads(), tuning_rounds)
        subjects = comparison.ours, comparison.theirs
        seconds = interleave(*subjects, times=rounds, warmup=max(3, tuning_rounds), block=shape.block)
        return asdict(comparison.record(name, seconds))
