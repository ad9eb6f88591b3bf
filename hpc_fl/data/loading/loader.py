"""A rank's data loader, which reads the batches of all its on-demand stores."""

from __future__ import annotations

import threading
from collections.abc import Iterable, Iterator
from itertools import count
from weakref import WeakValueDictionary

import torch

from hpc_fl.data.batch import Batch
from hpc_fl.data.loading.loader_options import DEFAULT_LOADING, LoaderOptions
from hpc_fl.data.loading.reading import Job, read_job
from hpc_fl.data.loading.seeded import seeded
from hpc_fl.data.loading.workers import WorkerPool
from hpc_fl.data.source import Array, Int64Array, Source


class Loader:
    """Reads batches in this process, or in one pool of workers that lives as long as the run.

    Args:
        options: The loader's settings.
        device: The device that the batches are for, which decides whether they are pinned.
    """

    def __init__(self, options: LoaderOptions = DEFAULT_LOADING, device: torch.device | None = None) -> None:
        self.options = options
        pins = options.pin_memory and device is not None and device.type == "cuda"
        self._pin_for = device if pins else None
        self._sources: WeakValueDictionary[int, LoadedSource] = WeakValueDictionary()
        self._numbers = count()
        self._lock = threading.Lock()
        self._pool: WorkerPool | None = None

    def add(self, source: Source) -> LoadedSource:
        """Register a source. Running workers cannot know it, so they are replaced when their readers end."""
        with self._lock:
            loaded = LoadedSource(source, self, next(self._numbers))
            self._sources[loaded.number] = loaded
            self._pool = None
        return loaded

    def start(self) -> WorkerPool | None:
        """Fork the workers unless they are running, and return their pool, or None if there are none."""
        with self._lock:
            if self._pool is None and self.options.workers and self._sources:
                sources = {number: loaded.source for number, loaded in self._sources.items()}
                self._pool = WorkerPool(sources, self.options, self._pin_for)
            return self._pool

    def read(self, jobs: Iterable[Job]) -> Iterator[tuple[Job, Batch]]:
        """Yield each job with its batch in host memory, in order. Raise DataError if one fails."""
        if (pool := self.start()) is not None:
            yield from pool.read(jobs)
            return
        for job in jobs:
            with seeded(job.key):
                batch = read_job(self._sources[job.source].source, job)
            yield job, self.pinned(batch)

    def pinned(self, batch: Batch) -> Batch:
        """Return a batch that was read in this process, in page-locked memory if it is for a GPU."""
        return batch if self._pin_for is None else batch.pin_memory()

    def close(self) -> None:
        """Stop the workers. A later read would fork new ones."""
        with self._lock:
            pool = self._pool
            self._pool = None
        if pool is not None:
            pool.close()


class LoadedSource:
    """A :class:`Source` together with the loader that reads its batches."""

    def __init__(self, source: Source, loader: Loader, number: int) -> None:
        self.source = source
        self.loader = loader
        self.number = number
        self.shape = source.shape
        self.labels = source.labels
        self.groups = source.groups

    def __len__(self) -> int:
        return len(self.source)

    def rows(self, indices: Int64Array) -> tuple[Array, Array]:
        return self.source.rows(indices)
