"""Reads one batch from a source, in a rank or in one of its worker processes."""

from typing import NamedTuple

import numpy as np
import torch

from hpc_fl.data.batch import Batch
from hpc_fl.data.loader_form import read_as_loader
from hpc_fl.data.loading.seeded import seeded
from hpc_fl.data.source import BatchSource, ConcatSource, Int64Array, Source
from hpc_fl.errors import DataError, few


class Job(NamedTuple):
    """One batch to read.

    Attributes:
        source: The number under which the loader knows the source.
        rows: Indices into that source.
        key: The seed of the global generators.
        party: The id of the party that asked.
        owner: How an error message names that party.
        as_loader: Whether the batch stays as a DataLoader yields it.
        unmixed: Whether the batch is read from :meth:`BatchSource.unmixed`.
    """

    source: int
    rows: Int64Array
    key: int
    party: int
    owner: str
    as_loader: bool = False
    unmixed: bool = False


def read_batch(source: Source, rows: Int64Array) -> Batch:
    """Return these rows as a batch in host memory. Raise DataError, naming the sample, if reading fails."""
    if isinstance(source, BatchSource):
        return source.batch(rows)
    try:
        x, y = source.rows(rows)
        batch = Batch(torch.from_numpy(x), torch.from_numpy(y), len(rows))
    except Exception as error:
        raise DataError(f"{_unreadable(source, rows)} cannot be read: {describe(error)}") from error
    if not len(x) == len(y) == len(rows):
        raise DataError(f"rows() returned {len(x)} inputs and {len(y)} targets for {len(rows)} indices")
    return batch


def _read_as_loader(source: Source, rows: Int64Array) -> Batch:
    try:
        return read_as_loader(source, rows)
    except DataError:
        raise
    except Exception as error:
        raise DataError(f"{_unreadable(source, rows)} cannot be read: {describe(error)}") from error


def read_job(source: Source, job: Job) -> Batch:
    """Read a job's batch with generators that are seeded already. An error names the job's party."""
    if job.unmixed and isinstance(source, BatchSource):
        source = source.unmixed()
    try:
        return _read_as_loader(source, job.rows) if job.as_loader else read_batch(source, job.rows)
    except DataError as error:
        raise DataError(f"{job.owner}: {error}") from error.__cause__


def read_example(source: Source, count: int) -> Batch:
    """Return a batch of exactly ``count`` samples from the start of ``source``, repeating them if needed."""
    if isinstance(source, ConcatSource) and any(isinstance(part, BatchSource) for part in source.parts):
        source = max(source.parts, key=len)
    with seeded(0):
        if isinstance(source, BatchSource):
            return source.example(count)
        return read_batch(source, np.arange(count) % len(source))


def describe(error: BaseException) -> str:
    """Return an exception's type and message on one line."""
    return " ".join(f"{type(error).__name__}: {error}".split())


def _unreadable(source: Source, rows: Int64Array) -> str:
    """Name the first of the ``rows`` that fails on its own, or all of them if none does."""
    for position, row in enumerate(rows.tolist()):
        try:
            source.rows(rows[position : position + 1])
        except Exception:  # The caller reports the error.
            return f"sample {row}"
    return f"samples {few(rows.tolist())}"
