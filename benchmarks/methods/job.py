"""One timed job of ``benchmarks.methods``: a method's rounds in ``train``, in turns with a plain loop's.

    python job.py '{"method": "fedamp", "parties": 200, "loop_threads": [1]}'
    mpirun -n 2 --bind-to none python job.py '{"loop_threads": [1, 2]}'

Each JSON argument replaces fields of :class:`Job`, and rank 0 prints a :class:`Measurement` for each. This
file uses only the public API, so that the methods without a server function also measure an earlier release
that is put on ``PYTHONPATH``.
"""

import copy
import json
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from functools import partial
from importlib import import_module
from itertools import islice
from pathlib import Path
from statistics import fmean, median
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional as F  # noqa: N812
from torch.nn.utils import parameters_to_vector

from hpc_fl.engine.callbacks.base import Callback

_CLASSES: Final = 10
_BATCH: Final = 32
_TEST_SAMPLES: Final = 10
_LR: Final = 0.01
_PULL: Final = 1.0
"""The weight of FedProto's and FedAMP's penalties."""
_OTHERS_SHARE: Final = 0.5
"""The most weight that all other parties together have in a party's FedAMP mixture."""

type Batch = tuple[Tensor, Tensor]
type Message = dict[str, Tensor]


@dataclass(frozen=True)
class Job:
    """The work of a run, in which every party trains in every round.

    Attributes:
        method: A key of :data:`METHODS`.
        parties: The number of parties.
        turns: The number of timed rounds. An untimed round comes before them, and another after them.
        steps: The batches of a party.
        hidden: The width of the CNN's hidden layer. 50 gives 21,840 parameters, and 30,200 gives 10 million.
        loop_threads: Before each timed round, the plain loop runs a round with each of these thread counts.
    """

    method: str = "fedproto"
    parties: int = 20
    turns: int = 3
    steps: int = 5
    hidden: int = 50
    loop_threads: Sequence[int] = ()

    def is_timed(self, round_: int) -> bool:
        """Whether a round is neither the warm-up nor the last, which ``train`` evaluates and saves."""
        return 1 <= round_ <= self.turns

    def steps_in(self, round_: int) -> int | None:
        """Return the limit of a party's steps, which shortens the untimed rounds."""
        return None if self.is_timed(round_) else 1


@dataclass
class Measurement:
    """The costs of a job. Each list has an entry for each timed round, and times are in seconds.

    Attributes:
        parameters: The number of the model's parameters.
        rounds: The slowest rank's time from the start of a round to the start of the next.
        local: Rank 0's time inside the local function, without fetching batches.
        server: The time inside the server function.
        phases: The ``seconds`` of the run's records, by phase.
        losses: The parties' mean training loss.
        loop_rounds: The plain loop's time, for each entry of ``Job.loop_threads``.
        loop_losses: The plain loop's mean training loss, in each of its timed rounds.
    """

    parameters: int
    rounds: list[float] = field(default_factory=list)
    local: list[float] = field(default_factory=list)
    server: list[float] = field(default_factory=list)
    phases: dict[str, list[float]] = field(default_factory=dict)
    losses: list[float] = field(default_factory=list)
    loop_rounds: list[list[float]] = field(default_factory=list)
    loop_losses: list[float] = field(default_factory=list)

    def fixed_costs(self, parties: int) -> list[float]:
        """Return each round's time outside the method's functions, for a party. The job had one rank."""
        times = zip(self.rounds, self.local, self.server, strict=True)
        return [(whole - local - server) / parties for whole, local, server in times]


class Cnn(nn.Module):
    """Two convolutions and a hidden layer, for images of 28 x 28. Every instance has the same weights."""

    def __init__(self, hidden: int) -> None:
        super().__init__()
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(0)
            first = nn.Conv2d(1, 10, 5), nn.MaxPool2d(2), nn.ReLU()
            second = nn.Conv2d(10, 20, 5), nn.MaxPool2d(2), nn.ReLU()
            self.body = nn.Sequential(*first, *second, nn.Flatten(), nn.Linear(320, hidden), nn.ReLU())
            self.head = nn.Linear(hidden, _CLASSES)

    def forward(self, images: Tensor) -> Any:
        return self.head(self.body(images))


def party_samples(party: int, steps: int) -> Batch:
    """Return a party's random images and labels."""
    generator = torch.Generator().manual_seed(party)
    images = torch.randn(steps * _BATCH, 1, 28, 28, generator=generator)
    return images, torch.randint(_CLASSES, (len(images),), generator=generator)


def shuffled_batches(images: Tensor, labels: Tensor) -> Iterator[Batch]:
    """Yield one epoch of a party's samples, as the baselines read them."""
    for rows in torch.split(torch.randperm(len(images)), _BATCH):
        yield images.index_select(0, rows), labels.index_select(0, rows)


def _descend(optimizer: torch.optim.Optimizer, loss: Tensor) -> None:
    torch.autograd.backward(loss)
    optimizer.step()
    optimizer.zero_grad()


def sgd_local(model: Any, batches: Iterable[Batch], _context: Any) -> float:
    """Train by plain SGD."""
    optimizer = torch.optim.SGD(model.parameters(), lr=_LR)
    for images, labels in batches:
        loss = F.cross_entropy(model(images), labels)
        _descend(optimizer, loss)
    return loss.item()


def fedproto_local(model: Any, batches: Iterable[Batch], context: Any) -> float:
    """Pull the features towards their classes' prototypes, and send their sums (Tan et al., 2022)."""
    optimizer = torch.optim.SGD(model.parameters(), lr=_LR)
    prototypes = context.received.get("prototypes")
    sums = torch.zeros(_CLASSES, model.head.in_features)
    counts = torch.zeros(_CLASSES)
    for images, labels in batches:
        features = model.body(images)
        loss = F.cross_entropy(model.head(features), labels)
        if prototypes is not None:
            loss = loss + _PULL * F.mse_loss(features, prototypes[labels])
        _descend(optimizer, loss)
        sums.index_add_(0, labels, features.detach())
        counts += labels.bincount(minlength=_CLASSES)
    context.send = {"sums": sums, "counts": counts}
    return loss.item()


def fedproto_server(_model: Any, messages: Mapping[int, Message], context: Any) -> None:
    """Send every party the mean features of each class."""
    sums = torch.stack([message["sums"] for message in messages.values()]).sum(0)
    counts = torch.stack([message["counts"] for message in messages.values()]).sum(0)
    context.send["prototypes"] = sums / counts.clamp(min=1).unsqueeze(1)


def fedamp_local(model: Any, batches: Iterable[Batch], context: Any) -> float:
    """Pull the model towards the party's mixture, and send the whole model (Huang et al., 2021)."""
    parameters = list(model.parameters())
    optimizer = torch.optim.SGD(parameters, lr=_LR)
    mixture = context.received.get("mixture")
    anchors = []
    if mixture is not None:
        parts = mixture.split([parameter.numel() for parameter in parameters])
        anchors = [(parameter.detach(), part) for parameter, part in zip(parameters, parts, strict=True)]
    for images, labels in batches:
        loss = F.cross_entropy(model(images), labels)
        _descend(optimizer, loss)
        for weights, anchor in anchors:
            weights.lerp_(anchor.view_as(weights), _LR * _PULL)  # A gradient step on the squared distance.
    with torch.no_grad():
        context.send["model"] = parameters_to_vector(parameters)
    return loss.item()


def fedamp_server(_model: Any, messages: Mapping[int, Message], context: Any) -> None:
    """Keep each party's model, and send each a mixture in which similar models weigh more."""
    for party, message in messages.items():
        context.state[party] = message["model"]
    parties = sorted(context.state)
    models = torch.stack([context.state[party] for party in parties])  # (parties, parameters)
    products = models @ models.T
    squared_norms = products.diagonal()
    squared_distances = (squared_norms.unsqueeze(1) + squared_norms - 2 * products).clamp(min=0)
    attention = torch.exp(-squared_distances).fill_diagonal_(0) * (_OTHERS_SHARE / len(parties))
    attention += torch.diag(1 - attention.sum(1))
    for party, mixture in zip(parties, attention @ models, strict=True):
        context.send_to[party]["mixture"] = mixture


class Method(NamedTuple):
    """A method's functions, and its value of ``training.personal``."""

    local: Callable[[Any, Iterable[Batch], Any], float]
    server: Callable[[Any, Mapping[int, Message], Any], None] | None
    personal: list[str]


METHODS: Final[Mapping[str, Method]] = {
    "fedproto": Method(fedproto_local, fedproto_server, ["*"]),
    "fedamp": Method(fedamp_local, fedamp_server, ["*"]),
    "fedper": Method(sgd_local, None, ["head.*"]),
    "fedavg": Method(sgd_local, None, []),
}


@dataclass
class PlainContext:
    """Stands for the contexts of a local function and of a server function, in the baselines."""

    received: Message = field(default_factory=dict)
    state: dict[int, Tensor] = field(default_factory=dict)
    send: Message = field(default_factory=dict)
    send_to: dict[int, Message] = field(default_factory=lambda: defaultdict(dict))


class PlainLoop:
    """The baseline: a module for each party, and messages that are passed by reference."""

    def __init__(self, job: Job) -> None:
        self._local, server, _ = METHODS[job.method]
        if server is None:
            raise ValueError(f"loop_threads: the plain loop runs fedproto or fedamp, but got {job.method}")
        self._server = server
        self._context = PlainContext()
        initial = Cnn(job.hidden)
        self._models = [copy.deepcopy(initial) for _ in range(job.parties)]
        self._samples = [party_samples(party, job.steps) for party in range(job.parties)]

    def round(self, steps: int | None = None) -> float:
        """Train all parties for at most ``steps`` steps, call the server, and return the mean loss."""
        messages = {}
        losses = []
        for party, model in enumerate(self._models):
            context = PlainContext(received=self._context.send | self._context.send_to[party])
            losses.append(self._local(model, islice(shuffled_batches(*self._samples[party]), steps), context))
            messages[party] = context.send
        self._server(None, messages, self._context)
        return fmean(losses)


class _Stopwatch(Callback):
    """Times the rounds and the method's functions, and gives the plain loop its turns on rank 0."""

    def __init__(self, job: Job, world: Any, measured: Measurement) -> None:
        self._job = job
        self._method = METHODS[job.method]
        self._world = world
        self._measured = measured
        self._loop = PlainLoop(job) if job.loop_threads and world.rank == 0 else None
        self._began = self._local_seconds = self._server_seconds = 0.0

    def local(self, model: Any, batches: Iterable[Batch], context: Any) -> float:
        limited = islice(self._off_the_clock(batches), self._job.steps_in(context.round))
        start = time.perf_counter()
        loss = self._method.local(model, limited, context)
        self._local_seconds += time.perf_counter() - start
        return loss

    def _off_the_clock(self, batches: Iterable[Batch]) -> Iterator[Batch]:
        """Yield the batches, and take the time of fetching them off the local function's."""
        start = time.perf_counter()
        for batch in batches:
            self._local_seconds -= time.perf_counter() - start
            yield batch
            start = time.perf_counter()
        self._local_seconds -= time.perf_counter() - start

    def server(self, model: Any, messages: Mapping[int, Message], context: Any) -> None:
        assert self._method.server is not None
        start = time.perf_counter()
        self._method.server(model, messages, context)
        self._server_seconds += time.perf_counter() - start

    def before_round(self, round_: int) -> None:
        seconds = time.perf_counter() - self._began
        if self._job.is_timed(round_ - 1):
            self._measured.rounds.append(max(self._world.allgather(seconds)))
            self._measured.local.append(self._local_seconds)
            self._measured.server.append(self._server_seconds)
        if self._loop is not None and round_ == 0:
            self._loop.round(self._job.steps_in(round_))
        if self._loop is not None and self._job.is_timed(round_):
            self._time_loop(self._loop)

        # A blocking barrier would spin on the core that the loop's second thread needs.
        request = self._world.Ibarrier()
        while not request.Test():
            time.sleep(0.01)
        self._world.Barrier()
        self._local_seconds = self._server_seconds = 0.0
        self._began = time.perf_counter()

    def _time_loop(self, loop: PlainLoop) -> None:
        for threads, times in zip(self._job.loop_threads, self._measured.loop_rounds, strict=True):
            torch.set_num_threads(threads)
            start = time.perf_counter()
            self._measured.loop_losses.append(loop.round())
            times.append(time.perf_counter() - start)
        torch.set_num_threads(1)


def _settings(job: Job) -> dict[str, Any]:
    rounds = job.turns + 2
    return {
        "rounds": rounds,
        "parties": job.parties,
        "partition": "natural",
        "device": "cpu",
        "comm": {"threads": 1},
        "training": {"epochs": 1, "batch_size": _BATCH, "personal": METHODS[job.method].personal},
        "evaluate": {"every": rounds, "samples": _TEST_SAMPLES},
        "checkpoint": {"every": None, "seconds": None, "best": False},
        "telemetry": {"progress": False, "tensorboard": False, "report": False},
    }


def measure(job: Job) -> Measurement:
    """Run the job, with one thread a rank. Every rank must call this, and only rank 0 gets all results."""
    # Flower's actors import this file, and must not pay for the engine's modules.
    from hpc_fl.config import make_config
    from hpc_fl.data import from_arrays
    from hpc_fl.engine.session import train

    world = import_module("mpi4py.MPI").COMM_WORLD
    torch.set_num_threads(1)
    samples = [party_samples(party, job.steps) for party in range(job.parties)]
    images, labels = map(torch.cat, zip(*samples, strict=True))
    owners = torch.arange(job.parties).repeat_interleave(job.steps * _BATCH)
    test_set = images[:_TEST_SAMPLES], labels[:_TEST_SAMPLES]
    dataset = from_arrays("noise", images, labels, *test_set, groups=owners, classes=_CLASSES)

    parameters = sum(parameter.numel() for parameter in Cnn(job.hidden).parameters())
    measured = Measurement(parameters, loop_rounds=[[] for _ in job.loop_threads])
    stopwatch = _Stopwatch(job, world, measured)
    functions: dict[str, Any] = {"model": partial(Cnn, job.hidden), "local": stopwatch.local}
    if METHODS[job.method].server is not None:
        functions["server"] = stopwatch.server
    with tempfile.TemporaryDirectory() as folder:
        run_dir = Path(world.bcast(folder), "run")
        config = make_config(_settings(job))
        train(config, dataset=dataset, run_dir=run_dir, callbacks=[stopwatch], **functions)
        world.Barrier()
        if world.rank == 0:
            _read_records(run_dir / "metrics.jsonl", job, measured)
    return measured


def _read_records(file: Path, job: Job, measured: Measurement) -> None:
    for record in map(json.loads, file.read_text().splitlines()):
        if job.is_timed(record.get("round", 0) - 1):  # A record counts the completed rounds.
            measured.losses.append(record["train_loss"])
            for phase, seconds in record["seconds"].items():
                measured.phases.setdefault(phase, []).append(seconds)


def measure_all(*jobs: dict[str, Any]) -> list[dict[str, Any]]:
    """Call :func:`measure` for the fields of each job, and return the measurements as dictionaries."""
    return [asdict(measure(Job(**fields))) for fields in jobs]


def main(*arguments: str) -> None:
    """Measure the jobs, and print the results on rank 0."""
    for fields in arguments or ["{}"]:
        job = Job(**json.loads(fields))
        measured = measure(job)
        world = import_module("mpi4py.MPI").COMM_WORLD
        if world.rank == 0:
            print(json.dumps(asdict(measured)), flush=True)
        if world.size == 1:
            costs = measured.fixed_costs(job.parties)
            print(f"fixed cost of a party: median {1e3 * median(costs):.2f} ms, worst {1e3 * max(costs):.2f}")


if __name__ == "__main__":
    main(*sys.argv[1:])
