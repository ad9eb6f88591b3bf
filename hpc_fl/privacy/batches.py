"""The batches of DP-SGD: how they are drawn, and what a noisy gradient on one of them costs."""

from __future__ import annotations

from dataclasses import dataclass
from math import log1p, sqrt
from typing import Protocol

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from hpc_fl.privacy.record import SampleUses
from hpc_fl.training.batches import BatchPlan


@dataclass(frozen=True, slots=True)
class Batch:
    """The samples of one noisy gradient.

    Attributes:
        rows: Indices into the party's samples, on the host.
        divisor: The public number by which the noisy sum is divided.
        cost: The number of events that the gradient adds to the party's record.
    """

    rows: Tensor
    divisor: int
    cost: int


class Sampler(Protocol):
    """Draws a party's batches."""

    def draw(self, step: int) -> Batch:
        """Return the batch for one gradient in a local step. Call it again for each further gradient."""
        ...


class ShuffleSampler:
    """The public batches of ordinary training. Disjoint batches compose in parallel.

    Args:
        plan: The batches of one party in one round.
        uses: Counts the gradients in which each sample has been.
    """

    def __init__(self, plan: BatchPlan, uses: SampleUses) -> None:
        self._plan, self._uses = plan, uses

    def draw(self, step: int) -> Batch:
        rows = self._plan.rows[step, 0, : self._plan.sizes[step, 0]]
        return Batch(torch.from_numpy(rows), len(rows), self._uses.add(rows))


class PoissonSampler:
    """Includes each sample independently with probability ``expected / samples``.

    The draws come from the operating system's random source, because amplification by subsampling holds only
    against those who do not know the batches. Every gradient gets a new batch, which may be empty.

    Args:
        samples: The party's number of samples.
        expected: The expected batch size, at most ``samples``.
    """

    def __init__(self, samples: int, expected: int) -> None:
        from hpc_fl.privacy.gaussian import Uniform  # needs the privacy extra

        self._samples, self._expected, self._uniform = samples, expected, Uniform()

    def draw(self, step: int) -> Batch:
        rows = np.arange(self._samples) if self._expected == self._samples else self._included()
        return Batch(torch.from_numpy(rows), self._expected, 1)

    def _included(self) -> NDArray[np.int64]:
        """Draw the geometric gaps between included samples, so that the time grows with the batch only."""
        log_excluded = log1p(-self._expected / self._samples)
        count, last = self._expected + int(2 * sqrt(self._expected)) + 1, -1
        found: list[NDArray[np.int64]] = []
        while last < self._samples:
            gaps = (np.log(self._uniform(count)) / log_excluded).astype(np.int64) + 1
            found.append(last + gaps.cumsum())
            last = int(found[-1][-1])
        rows = np.concatenate(found)
        return rows[: rows.searchsorted(self._samples)]
