"""Restoring and seeding the global generators of torch, NumPy and :mod:`random` around a block."""

import random
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import numpy as np
import torch

from hpc_fl.core.rng import GLOBAL_GENERATORS, key


@contextmanager
def seeded_numpy(seed: int, *, enabled: bool = True) -> Iterator[None]:
    """Seed the global generators of NumPy and :mod:`random` for the block, and then restore them.

    A script's callbacks may rely on a stream that the script has seeded alike on all ranks.
    """
    if not enabled:
        yield
        return
    with GLOBAL_GENERATORS:
        python_state = random.getstate()
        numpy_state = np.random.get_state(legacy=False)  # noqa: NPY002
        # NumPy takes 32 bits. Unhashed, they would give torch's stream, which has the same algorithm.
        np.random.seed(key(seed) >> 32)  # noqa: NPY002
        random.seed(seed)
    try:
        yield
    finally:
        with GLOBAL_GENERATORS:
            random.setstate(python_state)
            np.random.set_state(numpy_state)  # noqa: NPY002


def restored_generators() -> ExitStack:
    """Return a context that restores the present global generators of Python, NumPy and torch at its end."""
    # The callbacks run in reverse order: acquire the lock, restore the states, release the lock.
    stack = ExitStack()
    stack.callback(GLOBAL_GENERATORS.release)
    with GLOBAL_GENERATORS:
        stack.callback(random.setstate, random.getstate())
        stack.callback(np.random.set_state, np.random.get_state(legacy=False))  # noqa: NPY002
        for generator in (torch.default_generator, *torch.cuda.default_generators):
            stack.callback(generator.set_state, generator.get_state())
        if not torch.cuda.default_generators:  # CUDA is not initialised yet.
            stack.callback(_restore_pending_seeds, dict(vars(torch.cuda._lazy_seed_tracker)))
    stack.callback(GLOBAL_GENERATORS.acquire)  # Until the end, threads that load data may need the lock.
    return stack


def _restore_pending_seeds(pending: dict[str, Any]) -> None:
    """Restore the seeds queued for CUDA's initialisation, or apply them if that has happened."""
    tracker = torch.cuda._lazy_seed_tracker
    vars(tracker).update(pending)
    if torch.cuda.default_generators:
        for generator in torch.cuda.default_generators:
            generator.seed()  # CUDA starts with random seeds.
        for apply_seed, _ in filter(None, tracker.get_calls()):
            apply_seed()
