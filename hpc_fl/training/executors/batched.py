"""The executor that trains many parties at once, as rows of one buffer."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import lru_cache
from typing import Final

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from hpc_fl.core import activity
from hpc_fl.core.flat import FlatModel
from hpc_fl.core.state import PartyStates
from hpc_fl.data.stores.parties import PartyStore
from hpc_fl.errors import ModelError
from hpc_fl.training.batching.batches import LocalSteps, plan_batches
from hpc_fl.training.batching.upload import upload
from hpc_fl.training.executor import (
    LocalWork,
    Received,
    StepHook,
    Trained,
    samples_of,
    starting_rows,
    step_count,
)
from hpc_fl.training.executors.graph import PartySteps, check_batchable
from hpc_fl.training.executors.group import GroupBatches, Losses, RowGroup, SgdGroup, padded_width

MAX_PARTIES: Final = 128
MAX_BYTES: Final = 32 << 20
"""The limit on a group's parameters. Beyond it arithmetic dominates, and a larger group gains nothing."""

EXACT_WIDTHS: Final = 16
"""The number of distinct group sizes that are traced exactly. Further sizes are padded to a common width."""


class VmapExecutor:
    """Trains groups of parties at once. It matches :class:`LoopExecutor` up to floating-point rounding.

    Parties are grouped by their number of steps, longest first, so that few rows idle. A step is traced once
    for each width (number of rows). As parties finish, a group narrows to the next width of
    :func:`padded_width`. It uses about three float32 buffers (width, n), at most 3 x 32 MB unless a single
    model is larger. With plain SGD, one of them is kept between rounds.

    The executor needs samples in memory and a model that returns logits. It pads unequal batches, so the
    samples of a batch must not influence each other, as they do in BatchNorm or a contrastive loss. It also
    excludes dropout, control flow on values, buffers that training modifies, half precision, gradient
    accumulation, per-party state, Muon, Adafactor and L-BFGS.

    Raises:
        ModelError: If the model, the loss or the optimiser cannot be batched, or would give another result
            than the loop.
    """

    name = "vmap"

    def __init__(self, model: FlatModel, store: PartyStore, work: LocalWork) -> None:
        if work.optimizer.groups:
            raise ModelError("executor vmap: training.optimizer_groups is not supported; use executor loop")
        if not work.optimizer.elementwise:
            raise ModelError(
                f"executor vmap: {work.optimizer.name} needs each matrix by itself; use executor loop"
            )
        if work.keep_optimizer and not work.optimizer.plain_sgd:
            raise ModelError("executor vmap: parties keep their optimisers' state; use executor loop")
        if work.accumulate > 1 or model.autocast is not None:
            raise ModelError(
                "executor vmap: gradient accumulation and autocast are not supported; use executor loop"
            )
        self._model = model
        self._store = store
        self._work = work
        self.optimizers: PartyStates = {}
        self.watch: Callable[[int], AbstractContextManager[object]] = nullcontext
        """Surrounds each call of :meth:`train`, given its round."""
        self._steps = PartySteps(model, work.loss)
        some = store.of(store.party_ids[:MAX_PARTIES])
        check_batchable(model, work.loss, self._steps, some)
        self._labels_all_count = work.loss.shares(some.y[:0]) is None
        self._sgd: SgdGroup | None = None
        self._exact: set[int] = set()
        self.side_by_side = max(1, min(MAX_PARTIES, MAX_BYTES // (4 * model.n)))
        self._fused_sgd = work.optimizer.plain_sgd and not (work.clip_norm or work.gradient_only)
        self._fused_sgd &= work.optimizer.steps == 1

    def train(
        self, party_ids: Sequence[int], received: Received, round_: int, hook: StepHook | None = None
    ) -> Iterator[Trained]:
        store = self._store.of(party_ids)
        starts, counts = store.extents(party_ids)
        steps = step_count(self._work, round_)
        with self.watch(round_):
            for chosen in _groups(steps.of(counts, party_ids), counts.tobytes(), self.side_by_side):
                ids = [party_ids[i] for i in chosen]
                extents = starts.take(chosen), counts.take(chosen)
                with activity.training(ids, round_):
                    trained = self._train_group(
                        store, ids, extents, starting_rows(received, chosen), round_, hook
                    )
                yield trained
                del trained  # The next group needs its memory.

    def _train_group(
        self,
        store: PartyStore,
        ids: list[int],
        extents: tuple[NDArray[np.int64], NDArray[np.int64]],
        received: Tensor,
        round_: int,
        hook: StepHook | None,
    ) -> Trained:
        (starts, counts), parties, device = extents, len(ids), received.device
        plan = plan_batches(step_count(self._work, round_), counts, ids, self._work.seed, round_)
        if len(self._exact) < EXACT_WIDTHS:
            self._exact.add(parties)
        width = parties if parties in self._exact else padded_width(parties)
        received = received.detach() if received.requires_grad else received
        plain = self._fused_sgd and hook is None
        # Inference mode makes each operation a tenth faster, but torch's optimisers cannot run in it.
        with torch.inference_mode() if plain else torch.no_grad():
            group: SgdGroup | RowGroup
            if plain:
                lr = self._work.optimizer.learning_rate(round_)
                group = self._sgd_group(width).begin(received, width, lr)
            else:
                self._sgd = None  # so that only one kind of group holds memory
                group = RowGroup(self._model, self._steps, self._work, ids, received, width, round_, hook)
            batches = GroupBatches(store, self._steps, starts, plan, width)
            losses = Losses(self._steps, batches, width, device)
            for step in range(batches.steps):
                activity.note_step(step, batches.steps)
                batch = batches[step]
                if batch.width < group.width:
                    group.narrow(batch.width)
                losses.add(group.step(batch))
            losses.add_up()
        steps = upload(torch.from_numpy(np.maximum(plan.steps, 1, dtype=np.float32)), device)
        loss = torch.div(losses.sums if parties == width else losses.sums[:parties], steps)
        samples = counts if self._labels_all_count else samples_of(store, self._work.loss, ids)
        return Trained(tuple(ids), group.update(parties), loss, samples, plan.steps)

    def _sgd_group(self, width: int) -> SgdGroup:
        """Return the reusable group for plain SGD, enlarged to ``width`` rows if it has fewer."""
        if self._sgd is None or self._sgd.capacity < width:
            self._sgd = None  # frees the smaller buffers first
            self._sgd = SgdGroup(self._model, self._steps, width)
        return self._sgd


@lru_cache(maxsize=32)
def _groups(work: LocalSteps, packed_counts: bytes, limit: int) -> list[list[int]]:
    """Split party positions into groups of at most ``limit``, by descending number of steps.

    ``packed_counts`` holds the sample counts as int64 bytes, so that they can be a cache key.
    """
    counts = np.frombuffer(packed_counts, dtype=np.int64)
    steps = work.total(counts, range(len(counts)))
    order = np.argsort(-steps, kind="stable").tolist()
    return [order[first : first + limit] for first in range(0, len(order), limit)]
