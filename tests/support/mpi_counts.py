"""Scales MPI's limit on counts down, and fails every call of MPI that exceeds it."""

from contextlib import contextmanager
from functools import partial

import pytest
from mpi4py import MPI

from hpc_fl.comm.mpi import operations


class Checked:
    """A communicator or window of mpi4py whose calls are checked, like those of its descendants."""

    def __init__(self, inner):
        self._inner = inner

    def __eq__(self, other):
        return self._inner == other

    __hash__ = None

    def __getattr__(self, name):
        return partial(self._call, name)

    def _call(self, name, *arguments, **options):
        ranks = self._inner.Get_size() if "gather" in name.lower() else 1
        for message in arguments:
            if isinstance(message, tuple) and isinstance(message[-1], MPI.Datatype):
                count = _elements(message, ranks)
                assert count <= operations.MAX_ELEMENTS, f"{name} of {count} elements"
        result = getattr(self._inner, name)(*arguments, **options)
        return Checked(result) if isinstance(result, MPI.Comm) else result


def _elements(message, ranks):
    """Return the highest count or offset that MPI needs for a message."""
    match message:
        case (int(), count, _):  # the target of a write into a window
            return count
        case (_, counts, offsets, _):
            return max(count + offset for count, offset in zip(counts, offsets, strict=True))
        case (_, count, _):
            return count * ranks
        case (memory, datatype):
            return len(MPI.buffer(memory)) // datatype.Get_size()


@contextmanager
def counts_up_to(limit):
    """Yield a communicator of all ranks that can count only to `limit`, and tell the transport so."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(operations, "MAX_ELEMENTS", limit)
        yield Checked(MPI.COMM_WORLD)
