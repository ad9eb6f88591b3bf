"""Which samples a party sees in which local step: one plan for both executors."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Self

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from hpc_fl.rng import columns_of, extend_keys, key
from hpc_fl.training.seeding import Stream, permutations
from hpc_fl.training.upload import upload


@dataclass(frozen=True, slots=True)
class LocalSteps:
    """How long a party trains in a round: so many ``epochs`` over its data, or so many ``steps`` if that is
    set.

    An epoch visits every sample once, in a new order, in batches of ``batch_size``; the last batch of an
    epoch may be smaller, and a party with fewer samples than ``batch_size`` takes one batch of all it has.
    ``steps`` starts new epochs as needed; ``each``: those of every party, by id, in place of it.
    ``batch_size`` None means the whole of the party's data.

    ``drop_last``: such a smaller last batch is left out, unless it is the party's only one. ``smallest``: one
    with fewer samples than this joins the batch before it. ``stragglers``: the share of parties that take
    only a part of their steps in a round (:meth:`in_round`); who does, and how many, is drawn from
    ``stream``.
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
        """Batches in one epoch for parties with ``counts`` samples."""
        size = np.maximum(counts, 1) if self.batch_size is None else self.batch_size
        whole, rest = np.divmod(counts, size)
        own = (rest > 0) & ((whole == 0) | (rest >= self.smallest) & (not self.drop_last))
        batches: NDArray[np.int64] = whole + own
        return batches

    def total(self, counts: NDArray[np.int64], parties: Sequence[int]) -> NDArray[np.int64]:
        """Local steps of a round for ``parties`` with ``counts`` samples; one without samples takes none."""
        if self.each is not None:
            found = np.where(counts > 0, np.array(self.each)[list(parties)], 0)
        elif self.steps is None:
            found = self.epochs * self.per_epoch(counts)
        else:
            found = np.where(counts > 0, self.steps, 0)
        return found if self.stream is None else self._left(found, parties)

    def _left(self, steps: NDArray[np.int64], parties: Sequence[int]) -> NDArray[np.int64]:
        """Of these ``steps`` those that the parties take in the round."""
        names = extend_keys(np.array(self.stream, np.uint64), np.array(parties, np.int64))
        late, part = (columns_of(names, 2) >> np.uint64(11)).astype(np.float64).T * 2.0**-53
        return np.where(late < self.stragglers, np.minimum(steps, 1 + (part * steps).astype(np.int64)), steps)

    def in_round(self, seed: int, round_: int) -> Self:
        """The same with what is drawn for this round."""
        return replace(self, stream=key(seed, Stream.STRAGGLE, round_)) if self.stragglers else self

    def of(self, counts: NDArray[np.int64], parties: Sequence[int]) -> Self:
        """The same for these parties, numbered from 0: equal for any that take as many steps."""
        if self.each is None and self.stream is None:
            return self
        return replace(self, each=tuple(self.total(counts, parties).tolist()), stream=None)


@dataclass(frozen=True, slots=True)
class BatchPlan:
    """The batches of B parties over their local steps, S = the largest number of steps.

    ``rows`` (S, B, b) int64: indices into a party's own samples; ``sizes`` (S, B) int64: how many of the b
    are real (the rest repeat one of them; 0 when the party has finished); ``weights`` (S, B, b) float32: a
    sample's share in its party's mean loss, 1/size where it is real and else 0; ``steps`` (B,) int64: steps
    of each party; ``active`` (S,): how many parties have not finished at each step. Only ``rows`` is the
    caller's to change.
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
        rows, sizes = self.rows[:, 0], self.sizes[:, 0].tolist()
        if device.type == "cpu":  # NumPy slices faster than PyTorch, which matters for tiny models.
            return lambda step: torch.from_numpy(rows[step, : sizes[step]])
        uploaded = upload(torch.from_numpy(rows), device)
        return lambda step: uploaded[step, : sizes[step]]


def plan_batches(
    work: LocalSteps, counts: NDArray[np.int64], party_ids: Sequence[int], seed: int, round_: int
) -> BatchPlan:
    """The batches of these parties in this round; a party's do not depend on the others planned with it."""
    epochs, order_counts, form = _form(work.of(counts, party_ids), counts.tobytes())
    base = np.array(key(seed, Stream.ORDER, round_), dtype=np.uint64)
    keys = extend_keys(base, np.array(party_ids, dtype=np.int64)[:, None])
    keys = extend_keys(keys, np.arange(epochs)[None, :]).reshape(-1)
    orders = permutations(keys, order_counts).reshape(-1)
    rows = orders.take(form.rows) if orders.size else np.zeros_like(form.rows)
    return BatchPlan(rows, form.sizes, form.weights, form.steps, form.active)


@lru_cache(maxsize=32)
def _form(work: LocalSteps, packed_counts: bytes) -> tuple[int, NDArray[np.int64], BatchPlan]:
    """What stays from round to round for parties with so many samples (packed int64): the epochs; the samples
    of each order, (B * epochs,); and a plan whose ``rows`` are places in the flattened orders of all parties
    and epochs.
    """
    counts = np.frombuffer(packed_counts, dtype=np.int64)
    per_epoch, steps = work.per_epoch(counts), work.total(counts, range(len(counts)))
    longest = int(counts.max(initial=0))
    epochs = max(1, int((-(-steps // np.maximum(per_epoch, 1))).max(initial=0)))
    step = np.arange(int(steps.max(initial=0)))[:, None]
    epoch, batch = np.divmod(step, np.maximum(per_epoch, 1))
    size = counts if work.batch_size is None else np.minimum(work.batch_size, counts)
    first = batch * size
    takes_rest = (batch == per_epoch - 1) & (not work.drop_last)
    sizes = np.where(step < steps, np.where(takes_rest, counts - first, size), 0)
    slot = np.arange(int(sizes.max(initial=0)))
    real = slot < sizes[:, :, None]
    order = np.arange(len(counts)) * epochs + np.minimum(epoch, epochs - 1)
    # Filler is a sample of the batch itself: another might hold a NaN, which a weight of 0 does not stop.
    filler = np.minimum(first, np.maximum(counts - 1, 0))[:, :, None]
    places = order[:, :, None] * longest + np.where(real, first[:, :, None] + slot, filler)
    weights = (real / np.maximum(sizes, 1)[:, :, None]).astype(np.float32)
    plan = BatchPlan(places, sizes, weights, steps, tuple((sizes > 0).sum(1).tolist()))
    return epochs, np.repeat(counts, epochs), plan
