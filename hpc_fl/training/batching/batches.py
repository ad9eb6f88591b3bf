"""Plans which samples each party sees in each local step. All executors use the same plan."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Final, Self

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from hpc_fl.core.memory_limit import require_memory
from hpc_fl.core.rng import columns_of, extend_keys, key
from hpc_fl.errors import ConfigError
from hpc_fl.training.batching.upload import upload
from hpc_fl.training.seeding import Stream, permutations

_PLAN_BYTES: Final = 28
"""The bytes of a plan for each sample of each step: its place, its row, its shuffled order and its weight."""


@dataclass(frozen=True, slots=True)
class LocalSteps:
    """The amount of local training in a round, and its division into batches.

    An epoch visits every sample once, in a new order. Its last batch may be smaller, and a party with fewer
    samples than ``batch_size`` takes one batch of all its samples.

    Attributes:
        batch_size: None means full-batch training.
        epochs: Epochs per round.
        steps: Steps per round, instead of ``epochs``. New epochs start as needed.
        drop_last: Drop an incomplete last batch, unless it is the party's only batch.
        smallest: A last batch with fewer samples than this joins the batch before it.
        each: The number of steps of each party by id, instead of ``steps``.
        stragglers: The fraction of parties that take only part of their steps in a round.
        stream: The random stream that picks the stragglers and their steps; see :meth:`in_round`.
    """

    batch_size: int | None
    epochs: int = 1
    steps: int | None = None
    drop_last: bool = False
    smallest: int = 1
    each: tuple[int, ...] | None = None
    stragglers: float = 0.0
    stream: int | None = None

    def per_epoch(self, counts: NDArray[np.int64]) -> NDArray[np.int64]:
        """Return the number of batches per epoch for parties with ``counts`` samples."""
        size = np.maximum(counts, 1) if self.batch_size is None else self.batch_size
        full_batches, remainder = np.divmod(counts, size)
        keeps_remainder = (remainder >= self.smallest) & (not self.drop_last)
        has_short_batch = (remainder > 0) & ((full_batches == 0) | keeps_remainder)
        batches: NDArray[np.int64] = full_batches + has_short_batch
        return batches

    def total(self, counts: NDArray[np.int64], parties: Sequence[int]) -> NDArray[np.int64]:
        """Return each party's local steps in a round, given its sample count. Empty parties take 0."""
        if self.each is not None:
            steps = np.where(counts > 0, np.array(self.each)[list(parties)], 0)
        elif self.steps is None:
            steps = self.epochs * self.per_epoch(counts)
        else:
            steps = np.where(counts > 0, self.steps, 0)
        return steps if self.stream is None else self._cut_stragglers(steps, parties)

    def _cut_stragglers(self, steps: NDArray[np.int64], parties: Sequence[int]) -> NDArray[np.int64]:
        """Return ``steps`` with each straggler's count reduced to a random part of it."""
        streams = extend_keys(np.array(self.stream, np.uint64), np.array(parties, np.int64))
        # Two uniform numbers in [0, 1) for each party, from the top 53 of 64 random bits.
        straggler_draw, fraction = (columns_of(streams, 2) >> np.uint64(11)).astype(np.float64).T * 2.0**-53
        reduced_steps = np.minimum(steps, 1 + (fraction * steps).astype(np.int64))
        return np.where(straggler_draw < self.stragglers, reduced_steps, steps)

    def in_round(self, seed: int, round_: int) -> Self:
        """Return a copy whose stragglers are drawn for the given round."""
        return replace(self, stream=key(seed, Stream.STRAGGLE, round_)) if self.stragglers else self

    def of(self, counts: NDArray[np.int64], parties: Sequence[int]) -> Self:
        """Return a copy for these parties renumbered from 0, which is equal for equal step counts."""
        if self.each is None and self.stream is None:
            return self
        return replace(self, each=tuple(self.total(counts, parties).tolist()), stream=None)


@dataclass(frozen=True, slots=True)
class BatchPlan:
    """The batches of B parties over S steps, padded to b samples. The caller may modify only ``rows``.

    Attributes:
        rows: Indices (S, B, b) into each party's own samples. Padding repeats a sample of the batch.
        sizes: The number of real samples (S, B) in each batch, which is 0 once the party has finished.
        weights: Each sample's weight (S, B, b) in its party's mean loss: 1/size, or 0 for padding.
        steps: The number of steps (B,) of each party.
        active: The number of parties (S,) that are still training at each step.
    """

    rows: NDArray[np.int64]
    sizes: NDArray[np.int64]
    weights: NDArray[np.float32]
    steps: NDArray[np.int64]
    active: tuple[int, ...]

    def rows_on(self, device: torch.device) -> Callable[[int], Tensor]:
        """Return a function from a step to its sample indices on ``device``, for the plan of one party.

        The indices of all steps go to a GPU in one asynchronous copy, so that no step waits for an upload.
        """
        rows = self.rows[:, 0]
        sizes = self.sizes[:, 0].tolist()
        if device.type == "cpu":  # NumPy slices faster than PyTorch, which matters for tiny models.
            return lambda step: torch.from_numpy(rows[step, : sizes[step]])
        uploaded = upload(torch.from_numpy(rows), device)
        return lambda step: uploaded[step, : sizes[step]]


def plan_batches(
    work: LocalSteps, counts: NDArray[np.int64], party_ids: Sequence[int], seed: int, round_: int
) -> BatchPlan:
    """Plan these parties' shuffled batches for one round. A party's do not depend on the other parties."""
    epochs, order_counts, template = _plan_template(work.of(counts, party_ids), counts.tobytes())
    # One random key, and from it one permutation of the samples, for each party and epoch.
    base = np.array(key(seed, Stream.ORDER, round_), dtype=np.uint64)
    keys = extend_keys(base, np.array(party_ids, dtype=np.int64)[:, None])
    keys = extend_keys(keys, np.arange(epochs)[None, :]).reshape(-1)
    orders = permutations(keys, order_counts).reshape(-1)
    rows = orders.take(template.rows) if orders.size else np.zeros_like(template.rows)
    return BatchPlan(rows, template.sizes, template.weights, template.steps, template.active)


@lru_cache(maxsize=32)
def _plan_template(work: LocalSteps, packed_counts: bytes) -> tuple[int, NDArray[np.int64], BatchPlan]:
    """Return the part of a plan that is the same in every round, for sample counts packed as int64 bytes.

    Returns:
        The number of epochs, the length (B * epochs,) of each permutation, and a plan whose ``rows`` index
        the flattened permutations of all parties and epochs.
    """
    counts = np.frombuffer(packed_counts, dtype=np.int64)
    per_epoch = work.per_epoch(counts)
    steps = work.total(counts, range(len(counts)))
    longest = int(counts.max(initial=0))
    # The most epochs that any party begins: its steps over its batches per epoch, rounded up.
    epochs = max(1, int((-(-steps // np.maximum(per_epoch, 1))).max(initial=0)))
    max_steps = int(steps.max(initial=0))
    require_memory(
        f"the batches of a round of {max_steps:,} local steps",
        _PLAN_BYTES * max_steps * len(counts) * min(work.batch_size or longest, longest),
        "lower training.epochs or training.steps, and train more rounds",
        ConfigError,
    )

    # The position and size of each party's batch at each step, (S, B).
    step = np.arange(max_steps)[:, None]
    epoch, batch = np.divmod(step, np.maximum(per_epoch, 1))
    size = counts if work.batch_size is None else np.minimum(work.batch_size, counts)
    batch_start = batch * size
    takes_rest = (batch == per_epoch - 1) & (not work.drop_last)
    sizes = np.where(step < steps, np.where(takes_rest, counts - batch_start, size), 0)

    # The samples of each batch, (S, B, b).
    slot = np.arange(int(sizes.max(initial=0)))
    is_real = slot < sizes[:, :, None]
    # The permutation that each batch reads, (S, B). Each is padded to ``longest`` in the flattened array.
    order = np.arange(len(counts)) * epochs + np.minimum(epoch, epochs - 1)
    # Filler is a sample of the batch itself: another might hold a NaN, which a weight of 0 does not stop.
    filler = np.minimum(batch_start, np.maximum(counts - 1, 0))[:, :, None]
    places = order[:, :, None] * longest + np.where(is_real, batch_start[:, :, None] + slot, filler)
    weights = (is_real / np.maximum(sizes, 1)[:, :, None]).astype(np.float32)
    plan = BatchPlan(places, sizes, weights, steps, tuple((sizes > 0).sum(1).tolist()))
    return epochs, np.repeat(counts, epochs), plan
