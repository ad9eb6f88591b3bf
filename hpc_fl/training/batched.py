"""The executor that trains many parties at once, as rows of one buffer."""

from collections.abc import Iterator, Sequence
from contextlib import nullcontext
from functools import lru_cache
from typing import Final

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from hpc_fl.data.parties import PartyStore
from hpc_fl.errors import ModelError
from hpc_fl.flat import FlatModel
from hpc_fl.state import PartyStates
from hpc_fl.training.batches import LocalSteps, plan_batches
from hpc_fl.training.executor import (
    LocalWork,
    Received,
    StepHook,
    Trained,
    samples_of,
    starting_rows,
    step_count,
)
from hpc_fl.training.graph import PartySteps, check_batchable
from hpc_fl.training.group import GroupBatches, Losses, RowGroup, SgdGroup, padded_width
from hpc_fl.training.upload import upload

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
    model is larger.

    Raises:
        ModelError: If the model, the loss or the optimiser cannot be batched, or would give another result
            than the loop.
    """

    name = "vmap"

    def __init__(self, model: FlatModel, store: PartyStore, work: LocalWork) -> None:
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
        self._steps = PartySteps(model, work.loss)
        check_batchable(model, work.loss, self._steps, store.of(store.party_ids[:MAX_PARTIES]))
        self._exact: set[int] = set()
        self.side_by_side = max(1, min(MAX_PARTIES, MAX_BYTES // (4 * model.n)))
        self._fused_sgd = work.optimizer.plain_sgd and not (work.clip_norm or work.gradient_only)
        self._fused_sgd &= work.optimizer.steps == 1

    def train(
        self, party_ids: Sequence[int], received: Received, round_: int, hook: StepHook | None = None
    ) -> Iterator[Trained]:
        store = self._store.of(party_ids)
        starts, counts = store.extents(party_ids)
        for chosen in _groups(
            step_count(self._work, round_).of(counts, party_ids), counts.tobytes(), self.side_by_side
        ):
            ids = [party_ids[i] for i in chosen]
            extents = starts[chosen], counts[chosen]
            yield self._train_group(store, ids, extents, starting_rows(received, chosen), round_, hook)

    @torch.no_grad()
    def _train_group(
        self,
        store: PartyStore,
        ids: list[int],
        extents: tuple[NDArray[np.int64], NDArray[np.int64]],
        received: Tensor,
        round_: int,
        hook: StepHook | None,
    ) -> Trained:
        starts, counts = extents
        plan = plan_batches(step_count(self._work, round_), counts, ids, self._work.seed, round_)
        if len(self._exact) < EXACT_WIDTHS:
            self._exact.add(len(ids))
        width = len(ids) if len(ids) in self._exact else padded_width(len(ids))
        plain = self._fused_sgd and hook is None
        # Inference mode makes each operation a tenth faster, but torch's optimisers cannot run in it.
        with torch.inference_mode() if plain else nullcontext():
            group: SgdGroup | RowGroup
            if plain:
                lr = self._work.optimizer.learning_rate(round_)
                group = SgdGroup(self._model, self._steps, received, width, lr)
            else:
                group = RowGroup(self._model, self._steps, self._work, ids, received, width, round_, hook)
            batches = GroupBatches(store, self._steps, starts, plan, width)
            losses = Losses(self._steps, batches, width, received.device)
            for step in range(batches.steps):
                batch = batches[step]
                if batch.width < group.width:
                    group.narrow(batch.width)
                losses.add(group.step(batch))
            losses.add_up()
        steps = upload(torch.from_numpy(np.maximum(plan.steps, 1)), received.device)
        loss = (losses.sums[: len(ids)] / steps).float()
        samples = samples_of(store, self._work.loss, ids)
        return Trained(tuple(ids), group.update(len(ids)), loss, samples, plan.steps)


@lru_cache(maxsize=32)
def _groups(work: LocalSteps, packed_counts: bytes, limit: int) -> list[list[int]]:
    """Split party positions into groups of at most ``limit``, by descending number of steps.

    ``packed_counts`` holds the sample counts as int64 bytes, so that they can be a cache key.
    """
    counts = np.frombuffer(packed_counts, dtype=np.int64)
    steps = work.total(counts, range(len(counts)))
    order = np.argsort(-steps, kind="stable").tolist()
    return [order[first : first + limit] for first in range(0, len(order), limit)]
