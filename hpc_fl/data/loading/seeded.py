"""Seeding of the global generators that augmentation draws from: those of torch, NumPy and :mod:`random`."""

import random
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

import numpy as np
import torch
from numpy.random.mtrand import get_bit_generator, set_bit_generator

from hpc_fl.core.rng import GLOBAL_GENERATORS, key

_NUMPY_BITS: Final = np.random.MT19937()
"""Replaces NumPy's global bit generator, which is much faster than saving and restoring its state."""


def seed_globals(seed: int) -> None:
    """Seed the three generators with independent streams. The generators of GPUs are left alone."""
    torch.default_generator.manual_seed(seed)
    set_bit_generator(_NUMPY_BITS)
    # NumPy takes 32 bits. They are hashed, since torch has the same algorithm and would give the same stream.
    np.random.seed(key(seed) >> 32)  # noqa: NPY002
    random.seed(seed)


@contextmanager
def seeded(seed: int) -> Iterator[None]:
    """Seed the generators within the block and then restore them, so that dropout draws as it would have."""
    with GLOBAL_GENERATORS:
        torch_state = torch.default_generator.get_state()
        numpy_generator = get_bit_generator()
        python_state = random.getstate()
        seed_globals(seed)
        try:
            yield
        finally:
            torch.default_generator.set_state(torch_state)
            set_bit_generator(numpy_generator)
            random.setstate(python_state)


def has_drawn(seed: int) -> bool:
    """Return whether a generator was used since it was seeded with ``seed``. This advances the generators."""

    def draw() -> tuple[float, ...]:
        return torch.rand((), dtype=torch.float64).item(), np.random.rand(), random.random()  # noqa: NPY002

    next_draws = draw()
    with seeded(seed):
        return next_draws != draw()
