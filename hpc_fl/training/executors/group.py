"""The batches, parameters and steps of a group of parties that the vmap executor trains at once."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Final, NamedTuple, Self

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from hpc_fl.core.arithmetic import ceil_div
from hpc_fl.core.flat import FlatModel
from hpc_fl.core.rng import Words
from hpc_fl.data.stores.parties import PartyStore
from hpc_fl.training.batching.batches import BatchPlan
from hpc_fl.training.batching.upload import upload
from hpc_fl.training.executor import LocalWork, StepHook
from hpc_fl.training.executors.loop import clip_rows_
from hpc_fl.training.executors.trace import PartySteps, flattened
from hpc_fl.training.optim import preserve_values

KEEP_BYTES: Final = 8 << 20
"""The size up to which intermediate loss tensors are buffered before they are reduced together."""


class Batch(NamedTuple):
    """One step's inputs ``x`` (width, b, ...), valid until the next step. ``active`` rows still train.

    ``targets`` are the loss's inputs, followed by the dropout masks.
    """

    x: Tensor
    targets: Sequence[Tensor]
    active: int
    width: int


class GroupBatches:
    """The batches of a group, indexed by step and laid out so that each step's data are contiguous.

    ``starts`` holds each party's first row in ``store``, by descending number of steps. ``width`` is the
    group's initial number of rows, at least one per party. All steps gather their samples into one buffer,
    which therefore stays in the cache. For a model with dropout, ``keys`` seeds each party's masks, and each
    step must be requested once, in order.
    """

    def __init__(
        self,
        store: PartyStore,
        steps: PartySteps,
        starts: NDArray[np.int64],
        plan: BatchPlan,
        width: int,
        keys: Words | None = None,
    ) -> None:
        self._store = store
        self._width = width
        self.steps = len(plan.rows)
        self._active = plan.active
        # An empty party at the end of the store would start past the last row.
        first_rows = np.minimum(starts, len(store.x) - 1)[:, None]
        rows, weights = _padded(first_rows, plan, width)
        device = store.x.device
        batch_size = rows.shape[2]

        # The targets of all steps are gathered now. The inputs, which are larger, are gathered step by step.
        indices = upload(torch.from_numpy(rows.reshape(-1)), device)
        y = store.y.index_select(0, indices).view(*rows.shape, *store.y.shape[1:])
        self._targets = steps.targets(y, upload(torch.from_numpy(weights), device))
        self._by_step = list(zip(*[target.unbind(0) for target in self._targets], strict=True))
        self._rows = indices.split_with_sizes([width * batch_size] * self.steps)
        self._samples = store.x.new_empty((width * batch_size, *store.x.shape[1:]))
        self._x = self._samples.view(width, batch_size, *store.x.shape[1:])
        self._masks = None if keys is None else steps.masks(store.x, keys, plan.sizes, self._x)

    def __getitem__(self, step: int) -> Batch:
        batch = self._gather(step)
        if self._masks is None:
            return batch
        return batch._replace(targets=(*batch.targets, *self._masks.draw(step, batch.width)))

    def _gather(self, step: int) -> Batch:
        """Gather a step's samples. Once enough parties have finished, only the first rows are included."""
        active = self._active[step]
        width = padded_width(active)
        if width >= self._width:
            torch.index_select(self._store.x, 0, self._rows[step], out=self._samples)
            return Batch(self._x, self._by_step[step], active, self._width)
        samples = width * self._x.shape[1]
        torch.index_select(self._store.x, 0, self._rows[step][:samples], out=self._samples[:samples])
        return Batch(self._x[:width], [target[:width] for target in self._by_step[step]], active, width)

    def targets(self, first: int, last: int, width: int) -> Sequence[Tensor]:
        """Return the loss's targets for steps ``first`` to ``last`` - 1, each (steps, width, b, ...)."""
        if (first, last, width) == (0, self.steps, self._width):
            return self._targets
        return [target[first:last, :width] for target in self._targets]


def _padded(
    starts: NDArray[np.int64], plan: BatchPlan, width: int
) -> tuple[NDArray[np.int64], NDArray[np.float32]]:
    """Return the store row and the weight (S, width, b) of each batch slot, given ``starts`` (B, 1).

    Rows beyond the B parties repeat a sample with weight 0.
    """
    steps, parties, batch_size = plan.rows.shape
    if parties == width:
        return np.add(plan.rows, starts, out=plan.rows), plan.weights
    rows = np.full((steps, width, batch_size), starts[0], dtype=np.int64)
    np.add(plan.rows, starts, out=rows[:, :parties])
    weights = np.zeros((steps, width, batch_size), dtype=np.float32)
    weights[:, :parties] = plan.weights
    return rows, weights


@lru_cache(maxsize=256)
def padded_width(parties: int) -> int:
    """Round a number of parties up to the next width 1, 2, 3, 4, 6, 8, 12, ..., so at most a third idles."""
    width = 1
    while width < parties:
        is_power_of_two = width & (width - 1) == 0 and width > 1
        # A power of two grows by a half, and any other width by a third, rounded up.
        width = width * 3 // 2 if is_power_of_two else ceil_div(width * 4, 3)
    return width


class SgdGroup:
    """Trains groups of up to ``capacity`` rows with fused plain SGD, one group after another.

    Each parameter is contiguous over all parties, so the operation that computes its gradient can update it.
    Padding rows copy the first row and have zero gradients. The buffers, their views and the steps that are
    bound to them are reused, because creating them takes longer than a step of a small model.
    """

    def __init__(self, model: FlatModel, steps: PartySteps, capacity: int) -> None:
        self._steps = steps
        self._segments = model.segments
        self.capacity = self.width = capacity
        self._sizes = [segment.stop - segment.start for segment in self._segments]
        self._buffers = [model.params.new_empty(capacity, size) for size in self._sizes]
        self._views: dict[int, list[Tensor]] = {}
        self._bound: dict[torch.Size, Callable[..., Tensor]] = {}
        self._step: Callable[..., Tensor] | None = None
        self._received: Sequence[Tensor] = ()
        self._lr = 0.0

    def _rows(self, count: int) -> list[Tensor]:
        """Return the first ``count`` rows (count, size) of each parameter."""
        if count not in self._views:
            self._views[count] = [buffer[:count] for buffer in self._buffers]
        return self._views[count]

    def begin(self, received: Tensor, width: int, lr: float) -> Self:
        """Start a group of ``width`` rows from ``received`` (B, n), and return self."""
        if lr != self._lr:
            self._lr = lr
            self._bound = {}
        self._received = received.split_with_sizes(self._sizes, 1)
        for rows, start in zip(self._rows(width), self._received, strict=True):
            rows.copy_(_pad_rows(start, width))
        self.narrow(width)
        return self

    def narrow(self, width: int) -> None:
        """Continue with only the first ``width`` rows, because the others have finished."""
        self.width = width
        self._step = None

    def step(self, batch: Batch) -> Tensor:
        """Take one local step for all rows, and return the input for :meth:`PartySteps.losses`."""
        # Rows that have finished have zero weights, hence zero gradients, and do not move.
        if self._step is None:
            self._step = self._bound.get(batch.x.shape) or self._bind(batch)
        return self._step(batch.x, *batch.targets)

    def _bind(self, batch: Batch) -> Callable[..., Tensor]:
        pairs = zip(self._segments, self._rows(self.width), strict=True)
        parameters = [rows.view(self.width, *segment.shape) for segment, rows in pairs]
        step = self._bound[batch.x.shape] = self._steps.descent(parameters, batch.x, batch.targets, self._lr)
        return step

    def update(self, parties: int) -> Tensor:
        """End the group, and return the updates (parties, n) of the first rows as a new tensor."""
        received = self._received
        self._received = ()
        update = received[0].new_empty(parties, self._segments[-1].stop)
        parts = zip(self._rows(parties), received, update.split_with_sizes(self._sizes, 1), strict=True)
        for rows, start, columns in parts:
            torch.sub(rows, start, out=columns)
        return update


@dataclass(eq=False)
class RowGroup:
    """Trains a group with any elementwise optimiser, hook or clipping, on flat rows (B, n).

    An instance serves one group. ``narrow``, ``step`` and ``update`` are as in :class:`SgdGroup`.
    """

    model: FlatModel
    steps: PartySteps
    work: LocalWork
    ids: Sequence[int]
    received: Tensor
    width: int
    round_: int
    hook: StepHook | None

    def __post_init__(self) -> None:
        self._lr = self.work.optimizer.learning_rate(self.round_)
        self._steps_taken = 0
        self.values = _pad_rows(self.received, self.width).clone(memory_format=torch.contiguous_format)
        self.grads = torch.zeros_like(self.values)
        self._bind(None)
        if self.hook is not None:
            self.hook.start(self.ids, self.received)
            self.hook.project(self.ids, self.values[: len(self.ids)], self.received)

    def _bind(self, old: torch.optim.Optimizer | None) -> None:
        """Create the optimiser for the first ``width`` rows, carrying over their state from ``old``."""
        values = self.values[: self.width]
        self._views = [segment.of(values) for segment in self.model.segments]
        self._optimizer: torch.optim.Optimizer | None = None
        if self.work.gradient_only:
            return
        leaf = values.detach().requires_grad_()
        leaf.grad = self.grads[: self.width]
        self._optimizer = self.work.optimizer.make_fused([leaf], self._lr)
        if old is not None:
            for state in list(old.state.values()):
                # State for each element, such as momentum, is cut to the rows. A step count is kept whole.
                self._optimizer.state[leaf] = {
                    key: item[: self.width] if isinstance(item, Tensor) and item.dim() == leaf.dim() else item
                    for key, item in state.items()
                }

    def narrow(self, width: int) -> None:
        self.width = width
        self._bind(self._optimizer)

    def step(self, batch: Batch) -> Tensor:
        kept, gradients = self.steps.gradients(self._views, batch.x, batch.targets)
        grads = self.grads[: batch.width]
        torch.cat(flattened(gradients, self._views), 1, out=grads[:, : self.model.trainable])

        active = batch.active
        if self.hook is not None:
            rows = self.values[:active], grads[:active], self.received[:active]
            self.hook.gradient(self.ids[:active], *rows)
            for segment in self.steps.frozen:  # A correction must not train a frozen layer.
                segment.of(grads).zero_()
        if self.work.clip_norm is not None:
            clip_rows_(grads[:active], self.work.clip_norm)

        if self._optimizer is not None:
            # Momentum and weight decay must not move finished rows, nor an unused parameter unless the hook
            # gave it a gradient. The device decides that, so the host does not wait for the answer.
            parts = zip(self.model.segments, gradients, strict=True)
            # For each unused parameter: its values, a copy of them, and whether it has a gradient now.
            unused = [
                (segment.of(self.values), segment.of(self.values).clone(), segment.of(grads).any())
                for segment, gradient in parts
                if gradient is None
            ]
            self.work.optimizer.set_rate(self._optimizer, self.round_, self._steps_taken)
            self._steps_taken += 1
            with preserve_values([self.values[active : batch.width]]):
                self._optimizer.step()
            for values, before, has_gradient in unused:
                values.copy_(torch.where(has_gradient, values, before))
            if self.hook is not None:
                self.hook.project(self.ids[:active], self.values[:active], self.received[:active])
        return kept

    @torch.no_grad()
    def update(self, parties: int) -> Tensor:
        if self.hook is not None:
            self.hook.end(self.ids, self.values[:parties], self.received)
        if self.work.gradient_only:
            return self.grads[:parties].neg()
        return self.values[:parties].sub_(self.received)


class Losses:
    """Accumulates each row's loss over the steps. ``sums`` (width,) is complete after :meth:`add_up`."""

    def __init__(self, steps: PartySteps, batches: GroupBatches, width: int, device: torch.device) -> None:
        self._steps = steps
        self._batches = batches
        self._width = width
        self.sums = torch.zeros(width, dtype=torch.float32, device=device)
        self._kept: list[Tensor] = []
        self._first = 0
        self._max_pending = 1

    def add(self, kept: Tensor) -> None:
        """Buffer the next step's intermediate loss tensor; see :class:`PartySteps`."""
        if self._kept and (len(self._kept) >= self._max_pending or kept.shape != self._kept[0].shape):
            self.add_up()
        if not self._kept:
            self._max_pending = max(1, KEEP_BYTES // max(1, kept.nbytes))
        self._kept.append(kept)

    def add_up(self) -> None:
        """Reduce the buffered tensors to losses and add them to ``sums``."""
        if not self._kept:
            return
        last = self._first + len(self._kept)
        width = self._kept[0].shape[0]
        targets = self._batches.targets(self._first, last, width)
        sums = self.sums if width == self._width else self.sums[:width]
        sums.add_(self._steps.losses(self._kept, targets))
        self._first = last
        self._kept.clear()


def _pad_rows(received: Tensor, width: int) -> Tensor:
    """Pad ``received`` (B, n) to ``width`` rows with copies of its first row. The result is read-only."""
    missing = width - received.shape[0]
    return torch.cat([received, received[:1].expand(missing, -1)]) if missing else received
