"""Supplies the batches of the parties that an executor trains in one call, from tensors or on demand."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from hpc_fl.core.rng import key
from hpc_fl.data.batch import Batch
from hpc_fl.data.stores.parties import PartyStore, Request
from hpc_fl.training.batching.batches import BatchPlan, plan_batches
from hpc_fl.training.executor import LocalWork, step_count
from hpc_fl.training.seeding import Stream

StepBatch = tuple[Any, ...]
"""The samples of a step as the arguments of a backward pass: (x, y), or one list of micro-batches."""


@dataclass(eq=False)
class TensorFeed:
    """Gathers each step's samples from the tensors of an in-memory store.

    Attributes:
        store: The samples of the parties.
        work: The local work.
        party_ids: The parties, in the order in which they train.
        seed: The seed of the parties' orders of samples.
        round_: The round, from 0.
        part: The steps of the round that are taken.
    """

    store: PartyStore
    work: LocalWork
    party_ids: Sequence[int]
    seed: int
    round_: int
    part: slice

    def plan(self, party: int) -> BatchPlan:
        """Return the party's batches in this round."""
        steps = step_count(self.work, self.round_)
        return plan_batches(steps, self._counts(party), [party], self.seed, self.round_)

    def length(self, party: int) -> int:
        """Return the number of steps of :meth:`plan`, without drawing their samples."""
        return int(step_count(self.work, self.round_).total(self._counts(party), [party])[0])

    def _counts(self, party: int) -> NDArray[np.int64]:
        count = self.store.samples(party)
        if self.store.sequential and count:  # Every step takes a full batch of the stream's next samples.
            count = self.work.steps.batch_size or count
        return np.array([count])

    def steps(self, party: int, plan: BatchPlan) -> Callable[[int], StepBatch]:
        """Return a function from a step to its samples. Call it once for each step, in order."""
        x, y = self.store[party]
        batch_rows = plan.rows_on(x.device)

        def gather(step: int) -> StepBatch:
            rows = batch_rows(step)
            return x.index_select(0, rows), y.index_select(0, rows)

        return gather

    def epoch(self, party: int) -> Iterator[tuple[StepBatch, float]]:
        """Yield all samples of the party in order, as batches with their shares of the samples."""
        x, y = self.store[party]
        size = self.work.steps.batch_size or len(x)
        return (
            (part, len(part[0]) / len(x))
            for part in zip(torch.split(x, size), torch.split(y, size), strict=True)
        )

    def close(self) -> None:
        """Stop reading ahead."""


@dataclass(eq=False)
class BatchFeed(TensorFeed):
    """Requests the batches of all parties as one stream, so that reading ahead continues across parties.

    Under gradient accumulation each micro-batch is requested, and therefore collated, by itself.
    """

    def __post_init__(self) -> None:
        self._plans: dict[int, BatchPlan] = {}
        self._stream: Iterator[Batch] | None = None

    def plan(self, party: int) -> BatchPlan:
        # The requests and the training each need the plan once, in either order.
        if (plan := self._plans.pop(party, None)) is None:
            plan = self._plans[party] = super().plan(party)
        return plan

    def steps(self, party: int, plan: BatchPlan) -> Callable[[int], StepBatch]:
        sizes = plan.sizes[:, 0].tolist()

        def take(step: int) -> StepBatch:
            if self._stream is None:
                self._stream = self.store.batches(self._requests())
            return (list(islice(self._stream, self._parts(sizes[step]))),)

        return take

    def epoch(self, party: int) -> Iterator[tuple[StepBatch, float]]:
        samples = self.store.samples(party)
        size = max(1, (self.work.steps.batch_size or samples) // self.work.accumulate)
        return ((([batch],), len(batch) / samples) for _, batch in self.store.scan([party], size))

    def close(self) -> None:
        if (close := getattr(self._stream, "close", None)) is not None:
            close()

    def _parts(self, size: int) -> int:
        """Return the number of micro-batches for a batch of ``size`` samples."""
        return max(1, min(self.work.accumulate, size // self.work.steps.smallest))

    def _requests(self) -> Iterator[Request]:
        for party in self.party_ids:
            plan = self.plan(party)
            for step in range(int(plan.steps[0]))[self.part]:
                rows: NDArray[np.int64] = plan.rows[step, 0, : plan.sizes[step, 0]]
                seed = key(self.seed, Stream.AUGMENT, self.round_, party, step)
                parts = self._parts(len(rows))
                if parts == 1:
                    yield Request(party, rows, seed)
                    continue
                for number, micro_batch_rows in enumerate(np.array_split(rows, parts)):
                    yield Request(party, micro_batch_rows, key(seed, number))
