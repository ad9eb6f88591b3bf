"""The batch samplers of DP-SGD, and the privacy cost of a noisy gradient on each batch."""

from __future__ import annotations

from dataclasses import dataclass
from math import log1p
from typing import Final, Protocol

import numpy as np
import torch
from torch import Tensor

from hpc_fl.privacy.record import SampleUses
from hpc_fl.training.batching.batches import BatchPlan

_GAPS_AT_ONCE: Final = 1024


@dataclass(frozen=True, slots=True)
class PrivateBatch:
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

    def draw(self, step: int) -> PrivateBatch:
        """Return the batch for one gradient in a local step. Call it again for each further gradient."""
        ...


class ShuffleSampler:
    """The public batches of ordinary training. Disjoint batches compose in parallel.

    Args:
        plan: The batches of one party in one round.
        uses: Counts the gradients in which each sample has been.
    """

    def __init__(self, plan: BatchPlan, uses: SampleUses) -> None:
        self._plan = plan
        self._uses = uses

    def draw(self, step: int) -> PrivateBatch:
        # The plan is indexed by (step, party), and holds only this party.
        rows = self._plan.rows[step, 0, : self._plan.sizes[step, 0]]
        return PrivateBatch(torch.from_numpy(rows), len(rows), self._uses.add(rows))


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

        self._samples = samples
        self._expected = expected
        self._uniform = Uniform()
        self._included = np.empty(0, np.int64)
        """Positions in an endless row of independent trials. Each batch consumes ``samples`` trials."""

    def draw(self, step: int) -> PrivateBatch:
        if self._expected == self._samples:
            return PrivateBatch(torch.arange(self._samples), self._expected, 1)

        # Draw until a position lies beyond this batch's trials. Those positions stay for later batches.
        while not len(self._included) or self._included[-1] < self._samples:
            self._extend()
        size = self._included.searchsorted(self._samples)
        rows = self._included[:size]
        self._included = self._included[size:] - self._samples
        return PrivateBatch(torch.from_numpy(rows), self._expected, 1)

    def _extend(self) -> None:
        """Draw the geometric gaps between included samples, so that the time grows with the batch only."""
        uniforms = self._uniform(max(_GAPS_AT_ONCE, 2 * self._expected))
        # For a uniform u, floor(log(u) / log(1 - p)) + 1 is geometric with the success probability p.
        gaps = (np.log(uniforms) / log1p(-self._expected / self._samples)).astype(np.int64) + 1
        last = self._included[-1] if len(self._included) else -1
        self._included = np.concatenate([self._included, last + gaps.cumsum()])
