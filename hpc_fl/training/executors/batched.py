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
from hpc_fl.core.backends import batchable_attention
from hpc_fl.core.flat import FlatModel
from hpc_fl.core.generators import seeded_numpy
from hpc_fl.core.rng import GLOBAL_GENERATORS, Words, extend_keys, key
from hpc_fl.core.state import PartyStates
from hpc_fl.data.stores.parties import PartyStore
from hpc_fl.errors import ModelError
from hpc_fl.models.activations import step_memory
from hpc_fl.training.batching.batches import BatchPlan, LocalSteps, plan_batches
from hpc_fl.training.batching.upload import upload
from hpc_fl.training.determinism import seed_generators
from hpc_fl.training.executor import (
    LocalWork,
    Received,
    StepHook,
    Trained,
    samples_of,
    starting_rows,
    step_count,
)
from hpc_fl.training.executors.group import GroupBatches, Losses, RowGroup, SgdGroup, padded_width
from hpc_fl.training.executors.trace import (
    CHECKED_SAMPLES,
    PartySteps,
    check_batchable,
    first_rows,
    preserved_generators,
    require_stateless,
)
from hpc_fl.training.objectives.losses import batch_loss
from hpc_fl.training.seeding import Stream

MAX_PARTIES: Final = 128
"""The largest group, which bounds the activations of models whose parameters are far below ``MAX_BYTES``."""
MAX_BYTES: Final = 32 << 20
"""The limit on a group's parameters on a CPU. Beyond it arithmetic dominates, and batching gains nothing."""

EXACT_WIDTHS: Final = 16
"""The number of distinct group sizes that are traced exactly. Further sizes are padded to a common width."""


class VmapExecutor:
    """Trains groups of parties at once. It matches :class:`LoopExecutor` up to floating-point rounding.

    Parties are grouped by their number of steps, longest first, so that few rows idle. A step is traced once
    for each width (number of rows). As parties finish, a group narrows to the next width of
    :func:`padded_width`. It uses about three float32 buffers (width, n) and each row's activations. With
    plain SGD, one buffer is kept between rounds. On a GPU, its dropout masks differ from the loop's.

    The executor needs samples in memory and a model that returns logits. It pads unequal batches, so the
    samples of a batch must not influence each other, as they do in BatchNorm or a contrastive loss. It also
    excludes random numbers other than dropout, control flow on values, buffers that training modifies, half
    precision, gradient accumulation, per-party state, Muon, Adafactor and L-BFGS.

    Raises:
        ModelError: If the model, the loss or the optimiser cannot be batched, or would give another result
            than the loop.
    """

    name = "vmap"

    def __init__(self, model: FlatModel, store: PartyStore, work: LocalWork) -> None:
        require_supported(model, work)
        self._model = model
        self._store = store
        self._work = work
        self.optimizers: PartyStates = {}
        self.watch: Callable[[int], AbstractContextManager[object]] = nullcontext
        """Surrounds each call of :meth:`train`, given its round."""
        self._steps = PartySteps(model, work.loss)
        # The store may read on demand, so only the parties that the check needs are requested.
        parties_needed = 1 + int(store.counts.cumsum().searchsorted(CHECKED_SAMPLES))
        checked = store.of(store.party_ids[:parties_needed])
        check_batchable(model, work.loss, self._steps, checked)
        self.ignores_channels_last = self._steps.ignored_channels_last
        """Whether the model's ``forward`` asks for a channels-last layout, which vmap lacks."""
        self._steps.require_same_dropout(checked.x, _extreme_batch_sizes(store, work))

        self._labels_all_count = work.loss.shares(checked.y[:0]) is None
        self._sgd: SgdGroup | None = None
        self._exact: set[int] = set()
        self.side_by_side = fixed_group_size(model.n)
        if work.group_size is not None and len(checked.x):
            self.side_by_side = work.group_size(step_bytes(model, work, checked, batch_size_of(store, work)))
        self._modules = list(model.module.modules())
        self._traced_with = self._constants()
        self._fused_sgd = work.optimizer.plain_sgd and not (work.clip_norm or work.gradient_only)
        self._fused_sgd &= work.optimizer.steps == 1

    def train(
        self, party_ids: Sequence[int], received: Received, round_: int, hook: StepHook | None = None
    ) -> Iterator[Trained]:
        # An attribute of the model has changed, so the traced steps are out of date.
        if (attributes := self._constants()) != self._traced_with:
            self._traced_with = attributes
            self._sgd = None
            self._steps = PartySteps(self._model, self._work.loss)

        store = self._store.of(party_ids)
        starts, counts = store.extents(party_ids)
        steps = step_count(self._work, round_)
        with self.watch(round_):
            for chosen in _groups(steps.of(counts, party_ids), counts.tobytes(), self.side_by_side):
                ids = [party_ids[i] for i in chosen]
                extents = starts.take(chosen), counts.take(chosen)
                # Only a hook can draw from NumPy here.
                stream = key(self._work.seed, Stream.LOCAL, round_, ids[0])
                numpy_seed = seeded_numpy(stream, enabled=hook is not None and self._work.seeds_numpy)
                with numpy_seed, activity.training(ids, round_):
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
        """Train the parties ``ids`` together from ``received`` (B, n).

        ``extents`` has each party's first row in ``store`` and its number of samples.
        """
        starts, counts = extents
        parties = len(ids)
        device = received.device
        plan = plan_batches(step_count(self._work, round_), counts, ids, self._work.seed, round_)
        has_dropout = plan.rows.size and self._steps.draws(store.x, plan.rows.shape[2])
        keys = self._seed(ids, round_) if has_dropout else None
        if self._labels_all_count:
            steps = upload(torch.from_numpy(np.maximum(plan.steps, 1, dtype=np.float32)), device)
        else:
            steps = self._labelled_steps(store, starts, plan).clamp(min=1)

        # Each width costs a trace, so only the first few group sizes get one of their own.
        if len(self._exact) < EXACT_WIDTHS:
            self._exact.add(parties)
        width = parties if parties in self._exact else padded_width(parties)
        received = received.detach() if received.requires_grad else received
        uses_fused_sgd = self._fused_sgd and hook is None

        # Inference mode makes each operation a tenth faster, but torch's optimisers cannot run in it.
        with torch.inference_mode() if uses_fused_sgd else torch.no_grad():
            group: SgdGroup | RowGroup
            if uses_fused_sgd:
                lr = self._work.optimizer.learning_rate(round_)
                group = self._sgd_group(width).begin(received, width, lr)
            else:
                self._sgd = None  # so that only one kind of group holds memory
                group = RowGroup(self._model, self._steps, self._work, ids, received, width, round_, hook)

            batches = GroupBatches(store, self._steps, starts, plan, width, keys)
            losses = Losses(self._steps, batches, width, device)
            for step in range(batches.steps):
                activity.note_step(step, batches.steps)
                batch = batches[step]
                if batch.width < group.width:
                    group.narrow(batch.width)
                losses.add(group.step(batch))
            losses.add_up()

        # Each party's mean loss over its steps, without the padding rows.
        loss = torch.div(losses.sums if parties == width else losses.sums[:parties], steps)
        samples = counts if self._labels_all_count else samples_of(store, self._work.loss, ids)
        return Trained(tuple(ids), group.update(parties), loss, samples, plan.steps)

    def _labelled_steps(self, store: PartyStore, starts: NDArray[np.int64], plan: BatchPlan) -> Tensor:
        """Return each party's number (B,) of steps with a label that is not ignored."""
        has_label = torch.zeros(plan.sizes.shape, dtype=torch.bool, device=store.y.device)  # (S, B)
        for party, start in enumerate(starts):
            if steps := int(plan.steps[party]):
                rows = plan.rows[:steps, party]  # (steps, b), whose padding repeats a sample of the batch
                shares = self._work.loss.shares(store.y[start : start + rows.max() + 1])
                assert shares is not None
                has_label[:steps, party] = shares[upload(torch.from_numpy(rows.copy()), shares.device)].any(1)
        return has_label.sum(0)

    def _seed(self, ids: list[int], round_: int) -> Words:
        """Return the loop's seed for each party, and seed torch for hooks and for dropout in evaluation."""
        keys = extend_keys(np.array([key(self._work.seed, Stream.LOCAL, round_)], np.uint64), np.array(ids))
        with GLOBAL_GENERATORS:
            seed_generators(key(int(keys[0])), self._model.devices)
        return keys

    def _constants(self) -> list[object]:
        """Return what a trace holds fixed but a callback may set: dropout rates, say, and frozen layers."""
        attributes = [
            value
            for module in self._modules
            for name, value in vars(module).items()
            if isinstance(value, (int, float, str)) and name != "training"
        ]
        return [*attributes, *(parameter.requires_grad for parameter in self._model.parameters)]

    def _sgd_group(self, width: int) -> SgdGroup:
        """Return the reusable group for plain SGD, enlarged to ``width`` rows if it has fewer."""
        if self._sgd is None or self._sgd.capacity < width:
            self._sgd = None  # frees the smaller buffers first
            self._sgd = SgdGroup(self._model, self._steps, width)
        return self._sgd


def require_supported(model: FlatModel, work: LocalWork) -> None:
    """Raise :class:`ModelError` for whatever excludes vmap and shows without calling the model."""
    if work.loss.reduces:
        raise ModelError(
            "executor vmap: padded batches need each sample's loss, but training.loss returns one number for "
            "a batch; use executor loop, or reduction='none'"
        )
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
    require_stateless(model)


def fixed_group_size(elements: int) -> int:
    """Return the most parties of a group whose size does not follow a GPU's memory."""
    return max(1, min(MAX_PARTIES, MAX_BYTES // (4 * elements)))


def _extreme_batch_sizes(store: PartyStore, work: LocalWork) -> list[int]:
    """Return the sizes of the smallest and the largest batch of the store's parties, if there are any."""
    counts = store.counts[store.counts > 0]
    full_size = batch_size_of(store, work)
    if not full_size:
        return []
    last_sizes = np.minimum(counts, full_size) if work.steps.drop_last else (counts - 1) % full_size + 1
    return [int(last_sizes.min()), full_size]


def batch_size_of(store: PartyStore, work: LocalWork) -> int:
    """Return the samples in a full batch of the store's largest party."""
    largest = int(store.counts.max(initial=0))
    return min(work.steps.batch_size or largest, largest)


def step_bytes(model: FlatModel, work: LocalWork, loaded: PartyStore, batch_size: int) -> int:
    """Estimate the peak bytes of one party's activations and gradients from a few ``loaded`` samples."""

    def loss(count: int) -> Tensor:
        return batch_loss(work.loss, model(first_rows(loaded.x, count)), first_rows(loaded.y, count))

    with preserved_generators(), batchable_attention(model.device):
        return step_memory(model.module.train(), loss, batch_size)


@lru_cache(maxsize=32)
def _groups(work: LocalSteps, packed_counts: bytes, limit: int) -> list[list[int]]:
    """Split party positions into groups of at most ``limit``, by descending number of steps.

    ``packed_counts`` holds the sample counts as int64 bytes, so that they can be a cache key.
    """
    counts = np.frombuffer(packed_counts, dtype=np.int64)
    steps = work.total(counts, range(len(counts)))
    order = np.argsort(-steps, kind="stable").tolist()
    return [order[first : first + limit] for first in range(0, len(order), limit)]
