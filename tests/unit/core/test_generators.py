"""The global generators, which the threads of a process share."""

import random
from contextlib import AbstractContextManager

import numpy as np

from hpc_fl.core import generators


def states():
    return random.getstate(), np.random.get_state()[1].tobytes()  # noqa: NPY002


def test_seeding_changes_the_generators_only_while_it_holds_their_lock(monkeypatch):
    # A trace in another thread holds the lock, and takes every change for a draw of its model.
    class Lock(AbstractContextManager):
        left_as = states()

        def __enter__(self):
            assert states() == self.left_as

        def __exit__(self, *_):
            self.left_as = states()

    before = states()
    monkeypatch.setattr(generators, "GLOBAL_GENERATORS", lock := Lock())
    with generators.seeded_numpy(7):
        assert states() == lock.left_as != before
    assert states() == lock.left_as == before
