"""A rank's pool of worker processes: one persistent torch DataLoader that serves all parties and rounds.

The DataLoader's sampler is a feed of jobs. A job holds its own seed, so its batch does not depend on the
worker that reads it. Several readers may be open at once. When another one takes its turn, the batches in
flight are first collected for the reader that asked for them, so none is lost or read twice.
"""

from __future__ import annotations

import multiprocessing
import os
import pickle
import signal
import threading
import warnings
import weakref
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from contextlib import nullcontext
from dataclasses import dataclass, field
from multiprocessing.reduction import ForkingPickler
from typing import Any, cast

import torch
from torch.utils.data import DataLoader, Dataset, get_worker_info

from hpc_fl.core.rng import GLOBAL_GENERATORS
from hpc_fl.data.batch import Batch
from hpc_fl.data.loading.forking import LIFE_CHECK_SECONDS, detach_from_rank, for_the_rank, read_positions
from hpc_fl.data.loading.loader_options import LoaderOptions
from hpc_fl.data.loading.reading import Job, describe, read_job
from hpc_fl.data.loading.seeded import seed_globals
from hpc_fl.data.source import Source
from hpc_fl.errors import DataError, few


@dataclass(eq=False)
class _Reader:
    """One open call of :meth:`WorkerPool.read`."""

    jobs: Iterator[Job]
    ready: deque[tuple[Job, Batch | DataError]] = field(default_factory=deque)


class _Feed:
    """The DataLoader's sampler, which numbers the current reader's jobs and remembers those in flight."""

    def __init__(self) -> None:
        self.jobs: Iterator[Job] = iter(())
        self.in_flight: deque[tuple[int, Job]] = deque()
        self._sent = 0

    def __iter__(self) -> _Feed:
        return self

    def __next__(self) -> tuple[int, Job]:
        self._sent += 1
        self.in_flight.append((self._sent, next(self.jobs)))
        return self.in_flight[-1]


class _Pickled:
    """A value pickled at once. The result queue would drop one that fails, and the rank would wait."""

    def __init__(self, value: object) -> None:
        self._pickled = bytes(ForkingPickler.dumps(value))

    def __reduce__(self) -> tuple[Any, ...]:
        return pickle.loads, (self._pickled,)


class _JobDataset(Dataset[Any]):
    """Runs jobs in a worker. ``working_on`` is shared memory with the number of each worker's latest job."""

    def __init__(self, sources: Mapping[int, Source], working_on: Any) -> None:
        self._sources = sources
        self._working_on = working_on

    def __getitem__(self, numbered: tuple[int, Job]) -> _Pickled | DataError:
        number, job = numbered
        worker = get_worker_info()
        assert worker is not None
        self._working_on[worker.id] = number
        seed_globals(job.key)
        try:
            return _Pickled(read_job(self._sources[job.source], job))
        except Exception as error:  # It is raised in the rank.
            return for_the_rank(error, f"{job.owner}: ")


class WorkerPool:
    """Forks ``options.workers`` processes that read from ``sources``. Any thread may use the pool.

    The workers end with :meth:`close`, when the pool is no longer referenced, or when the rank dies.

    Args:
        sources: The sources by number. The workers see them as they are now.
        options: The numbers of workers and of batches that each reads ahead.
        pin_for: The GPU for which batches are pinned, or None.
    """

    def __init__(
        self, sources: Mapping[int, Source], options: LoaderOptions, pin_for: torch.device | None
    ) -> None:
        context = multiprocessing.get_context("fork")
        self._lock = threading.Lock()
        self._feed = _Feed()
        self._current: _Reader | None = None
        self._failure: str | None = None
        self._working_on = context.RawArray("q", options.workers)
        positions = read_positions()
        with warnings.catch_warnings(), nullcontext() if pin_for is None else torch.cuda.device(pin_for):
            warnings.filterwarnings("ignore", "This DataLoader will create")
            self._loader = DataLoader(
                _JobDataset(sources, self._working_on),
                batch_size=None,
                sampler=self._feed,
                num_workers=options.workers,
                collate_fn=_unchanged,
                pin_memory=pin_for is not None,
                worker_init_fn=lambda _: detach_from_rank(positions),
                multiprocessing_context=context,
                generator=torch.Generator(),  # The default would draw from the generator of dropout.
                prefetch_factor=options.prefetch,
                persistent_workers=True,
            )
            with GLOBAL_GENERATORS:  # As in `in_fork`. filelock also refuses two forks at the same time.
                self._results = cast(Any, iter(self._loader))
        # torch would raise a worker's death from a signal handler, at any line of the main thread and without
        # the party. Without that handler, the wait for a batch notices the death within five seconds.
        torch._C._remove_worker_pids(id(self._results))
        self._results._worker_pids_set = False
        self._stop = weakref.finalize(self, _stop_workers, self._results, os.getpid())

    def read(self, jobs: Iterable[Job]) -> Iterator[tuple[Job, Batch]]:
        """Yield each job with its batch, in order. Raise DataError for a failed job or a dead worker."""
        reader = _Reader(iter(jobs))
        while (finished := self._next(reader)) is not None:
            job, result = finished
            if isinstance(result, DataError):
                raise result
            yield job, result

    def close(self) -> None:
        """Stop the workers. Readers that are still open fail."""
        self._failure = self._failure or "the data loader was closed while batches were being read"
        self._stop()

    def _next(self, reader: _Reader) -> tuple[Job, Batch | DataError] | None:
        """Return the reader's next job with its result, or None at its end. A failure closes the pool."""
        with self._lock:
            if reader.ready:
                return reader.ready.popleft()
            if self._failure is not None:
                raise DataError(self._failure)
            try:
                if reader is not self._current:
                    self._switch_to(reader)
                return self._receive() if self._feed.in_flight else None
            except Exception as error:
                self._failure = str(error) if isinstance(error, DataError) else self._explain(error)
                self.close()
                raise DataError(self._failure) from error

    def _switch_to(self, reader: _Reader) -> None:
        """Collect the batches in flight for the current reader, and then feed the workers from ``reader``."""
        self._feed.jobs = iter(())  # Receiving a batch would otherwise send another job.
        while self._current is not None and self._feed.in_flight:
            self._current.ready.append(self._receive())
        self._current = reader
        self._feed.jobs = reader.jobs
        iter(self._loader)  # Persistent workers stay, and the DataLoader asks the feed again.

    def _receive(self) -> tuple[Job, Batch | DataError]:
        result = next(self._results)
        # Results arrive in the order of the jobs, so this one belongs to the oldest (number, job).
        return self._feed.in_flight.popleft()[1], result

    def _explain(self, error: Exception) -> str:
        """Describe a failure of the DataLoader, with the job that a dead worker had or that was due next."""
        in_flight = dict(self._feed.in_flight)
        job = next(iter(in_flight.values()), None) or next(self._feed.jobs, None)
        problem = f"the data loader failed ({describe(error)})"
        for worker, number in zip(self._results._workers, self._working_on, strict=True):
            worker.join(LIFE_CHECK_SECONDS / len(self._working_on))  # It may be dying at this moment.
            if (code := worker.exitcode) is not None:
                job = in_flight.get(number, job)
                if code < 0:
                    ending = f"was killed by {signal.Signals(-code).name}"
                else:
                    ending = f"exited with code {code}"
                problem = f"a data loader worker (pid {worker.pid}) {ending}"
                break

        if job is not None:
            problem = f"{job.owner}: {problem} while samples {few(job.rows.tolist())} were due"
        return (
            f"{problem}. It may have run out of memory, or a decoder may have crashed; workers=0 shows which."
        )


def _unchanged(result: Any) -> Any:
    return result


def _stop_workers(results: Any, rank_pid: int) -> None:
    if os.getpid() != rank_pid:  # A forked process has inherited this finaliser, but not the workers.
        return
    results._shutdown_workers()
    for worker in results._workers:  # torch leaves them running at exit, or if they are stuck in a sample.
        worker.kill()
        worker.join()
