"""``benchmarks.data``: rounds on a torch data set against a plain DataLoader loop, and their memory."""

import copy
from collections.abc import Callable, Iterator
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Final

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.nn.utils import parameters_to_vector, vector_to_parameters
from torch.utils.data import DataLoader, Dataset

from benchmarks import BenchmarkOptions
from hpc_fl.bench.processes import resident, run_worker, worker
from hpc_fl.bench.record import Record, interleave, timed
from hpc_fl.comm.transport import Transport
from hpc_fl.config import make_config
from hpc_fl.core.telemetry.track import track
from hpc_fl.data import from_torch
from hpc_fl.engine.assemble import make_partition
from hpc_fl.engine.session import Session
from hpc_fl.training.batching.batches import plan_batches

TIME_TARGET: Final = 1.05
MEMORY_TARGET: Final = 1.10
_PARTIES = 4
_BATCH = 32
_LR = 0.01
_CLASSES = 10


class Images(Dataset[tuple[Tensor, int]]):
    """Generated 40x40 images that take no memory, with a random 32x32 crop and a random flip."""

    def __init__(self, samples: int) -> None:
        self.targets = np.arange(samples) % _CLASSES

    def __len__(self) -> int:
        return len(self.targets)

    def __getitem__(self, index: int) -> tuple[Tensor, int]:
        pixels = np.random.default_rng(index).integers(256, size=(3, 40, 40), dtype=np.uint8)
        top, left, flip = torch.randint(8, (3,)).tolist()
        image = torch.from_numpy(pixels)[:, top : top + 32, left : left + 32] / 255
        return image.flip(-1) if flip % 2 else image, int(self.targets[index])


def run(options: dict[str, str]) -> Iterator[list[Record]]:
    """Yield the time of a round for each number of workers, and then the growth of the peak memory."""
    opts = BenchmarkOptions("data", options)
    cases: dict[str, Callable[[], Record]] = {
        f"round, {workers} workers": partial(
            _time, workers, opts.number("samples", _PARTIES), opts.number("rounds")
        )
        for workers in opts.numbers("workers", 0)
    }
    cases |= {
        f"memory, {samples} samples": partial(_memory, samples)
        for samples in opts.numbers("memory", _PARTIES)
    }
    for measure in track(cases):
        yield [measure()]


def _time(workers: int, samples: int, rounds: int) -> Record:
    seconds, plain_seconds, n = run_worker(time_rounds, workers, samples, rounds)
    return Record.of(f"round, {workers} workers", seconds, "DataLoader loop", plain_seconds, TIME_TARGET, n=n)


def _memory(samples: int) -> Record:
    small, large = (run_worker(peak_megabytes, count) for count in (samples, 10 * samples))
    return Record.of(
        f"peak, {10 * samples} samples", large, f"{samples} samples", small, MEMORY_TARGET, unit="MB"
    )


def time_rounds(workers: int, samples: int, rounds: int) -> tuple[float, float, int]:
    """Return the median seconds of a round and of the plain loop's, and the number of parameters."""
    with worker(threads=1) as (transport, folder):
        session = _session(transport, folder, samples, workers)
        federation = session.federation
        plain = _PlainLoop(session, Images(samples), workers)
        federation.begin()

        def ours() -> None:
            federation.report(*federation.train_round(), None)

        def theirs() -> float:
            plain.plan()  # Untimed, although a sampler's work is part of a plain loop too.
            return timed(plain.round)

        seconds, baseline = interleave(partial(timed, ours), theirs, times=rounds)
        session.parties.close()
        return seconds, baseline, federation.model.n


def peak_megabytes(samples: int) -> float:
    """Return the peak memory of a whole run of one epoch, whose evaluation also reads every sample."""
    with worker(threads=1) as (transport, folder):
        _session(transport, folder, samples, workers=0).run()
    return resident()["VmHWM"] / 1e6


def _model() -> nn.Module:
    return nn.Sequential(
        *(nn.Conv2d(3, 16, 3), nn.ReLU(), nn.MaxPool2d(2)),
        *(nn.Conv2d(16, 32, 3), nn.ReLU(), nn.MaxPool2d(2)),
        *(nn.Flatten(), nn.Linear(32 * 6 * 6, _CLASSES)),
    )


def _session(transport: Transport, folder: Path, samples: int, workers: int) -> Session:
    config = make_config(
        {
            "parties": _PARTIES,
            "rounds": 1,
            "partition": "shuffle",
            "device": "cpu",
            "training": {"epochs": 1, "batch_size": _BATCH, "optimizer": {"lr": _LR}},
            "telemetry": {"progress": False, "tensorboard": False, "report": False},
        }
    )
    dataset = from_torch(Images(samples), Images(max(1, samples // 10)), workers=workers)
    return Session(config, transport, model=_model, dataset=dataset, run_dir=folder)


class _PlainLoop:
    """FedAvg by hand, with one persistent DataLoader over the batches that the session's parties train on."""

    def __init__(self, session: Session, images: Images, workers: int) -> None:
        self._context = session.context
        self._round = 0
        self._rows = make_partition(self._context.config, self._context.parties.dataset).rows
        self._module = copy.deepcopy(self._context.model.module).train()
        self._batches: list[list[int]] = []
        self._steps: list[int] = []
        self._loader = DataLoader(
            images, batch_sampler=self._batches, num_workers=workers, persistent_workers=workers > 0
        )

    def plan(self) -> None:
        """Choose the batches of the next round."""
        work = self._context.work
        parties = range(_PARTIES)
        plan = plan_batches(work.steps, self._rows.sizes, parties, work.seed, self._round)
        self._steps = plan.steps.tolist()
        self._round += 1

        # In place, because the loader holds this list as its batch sampler.
        # The plan's rows are (step, party, sample), padded, and index the party's own samples.
        self._batches[:] = [
            self._rows[party][plan.rows[step, party, : plan.sizes[step, party]]].tolist()
            for party in parties
            for step in range(self._steps[party])
        ]

    def round(self) -> None:
        """Train each party from the same start, and leave their mean, weighted by samples, in the module."""
        parameters = list(self._module.parameters())
        batches = iter(self._loader)
        start = parameters_to_vector(parameters).detach()
        mean = torch.zeros_like(start)
        for steps, share in zip(self._steps, self._rows.sizes / self._rows.sizes.sum(), strict=True):
            # The parameters become views of the vector, so each party needs a copy.
            vector_to_parameters(start.clone(), parameters)
            optimizer = torch.optim.SGD(parameters, lr=_LR)
            for x, y in islice(batches, steps):
                optimizer.zero_grad()
                cross_entropy(self._module(x), y).backward()  # type: ignore[no-untyped-call]
                optimizer.step()
            mean.add_(parameters_to_vector(parameters).detach(), alpha=float(share))
        vector_to_parameters(mean, parameters)
