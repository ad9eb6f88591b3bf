"""Parties that train side by side: their batches, their values, and what a step does to them."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Final, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from hpc_fl.data.parties import PartyStore
from hpc_fl.flat import FlatModel
from hpc_fl.training.batches import BatchPlan
from hpc_fl.training.executor import LocalWork, StepHook
from hpc_fl.training.graph import PartySteps, flattened
from hpc_fl.training.loop import clip_rows_
from hpc_fl.training.optim import unmoved
from hpc_fl.training.upload import upload

KEEP_BYTES: Final = 8 << 20
"""What the steps keep for their losses up to this size becomes losses in one go."""


class Batch(NamedTuple):
    """A step: ``x`` (width, b, ...), good until the next; the loss's targets; ``active`` rows still train."""

    x: Tensor
    targets: Sequence[Tensor]
    active: int
    width: int


class GroupBatches:
    """The steps of a group, step-major: what one step needs is one run of memory.

    ``starts``: each party's first row in ``store``, parties by falling number of steps; ``width``: rows that
    the group starts with, at least as many as parties. The samples of a step are gathered where those of the
    step before it were, so that they stay in the cache.
    """

    def __init__(
        self, store: PartyStore, steps: PartySteps, starts: NDArray[np.int64], plan: BatchPlan, width: int
    ) -> None:
        self._store, self._width = store, width
        self.steps = len(plan.rows)
        self._active = plan.active
        # A party without samples that stands last begins behind the last row.
        first = np.minimum(starts, len(store.x) - 1)[:, None]
        rows, weights = (upload(torch.from_numpy(a), store.x.device) for a in _padded(first, plan, width))
        y = store.y.index_select(0, rows.flatten()).view(*rows.shape, *store.y.shape[1:])
        self._targets = steps.targets(y, weights)
        self._by_step = list(zip(*(target.unbind(0) for target in self._targets), strict=True))
        self._rows = rows.flatten(1).unbind(0)
        b = rows.shape[2]
        self._samples = store.x.new_empty((width * b, *store.x.shape[1:]))
        self._x = self._samples.view(width, b, *store.x.shape[1:])

    def __getitem__(self, step: int) -> Batch:
        active = self._active[step]
        width = min(self._width, width_of(active))
        if width == self._width:
            torch.index_select(self._store.x, 0, self._rows[step], out=self._samples)
            return Batch(self._x, self._by_step[step], active, width)
        samples = width * self._x.shape[1]
        torch.index_select(self._store.x, 0, self._rows[step][:samples], out=self._samples[:samples])
        return Batch(self._x[:width], [target[:width] for target in self._by_step[step]], active, width)

    def targets(self, first: int, last: int, width: int) -> list[Tensor]:
        """The targets of steps ``first`` to ``last`` - 1, (steps, width, b, ...) each."""
        return [target[first:last, :width] for target in self._targets]


def _padded(
    starts: NDArray[np.int64], plan: BatchPlan, width: int
) -> tuple[NDArray[np.int64], NDArray[np.float32]]:
    """Which row of the store each slot takes, and its weight, (S, width, b): rows past the parties repeat a
    sample at weight 0. ``starts`` (B, 1).
    """
    steps, parties, b = plan.rows.shape
    if parties == width:
        return np.add(plan.rows, starts, out=plan.rows), plan.weights
    rows = np.full((steps, width, b), starts[0], dtype=np.int64)
    np.add(plan.rows, starts, out=rows[:, :parties])
    weights = np.zeros((steps, width, b), dtype=np.float32)
    weights[:, :parties] = plan.weights
    return rows, weights


@lru_cache(maxsize=256)
def width_of(parties: int) -> int:
    """The rows that ``parties`` are computed with: 1, 2, 3, 4, 6, 8, 12, 16, ... (at most a third idle)."""
    width = 1
    while width < parties:
        width = width * 3 // 2 if width & (width - 1) == 0 and width > 1 else -(-width * 4 // 3)
    return width


class SgdGroup:
    """The first ``width`` rows train by plain SGD. Each parameter of all parties is one run of memory, so
    that the pass that makes its gradient can change it. ``received`` (B, n); rows past the parties are like
    the first, and do not move: they have no gradient.
    """

    def __init__(self, model: FlatModel, steps: PartySteps, received: Tensor, width: int, lr: float) -> None:
        self._steps, self._received, self._lr = steps, received, lr
        self.width = width
        self._segments = model.segments
        rows = _widened(received, width)
        self._all = [
            rows[:, s.start : s.stop].clone(memory_format=torch.contiguous_format).view(width, *s.shape)
            for s in self._segments
        ]
        self._step: Callable[..., Tensor] | None = None

    def narrow(self, width: int) -> None:
        """Goes on with the first ``width`` rows: the others have finished."""
        self.width, self._step = width, None

    def step(self, batch: Batch) -> Tensor:
        """A local step of all rows; gives what :meth:`PartySteps.losses` takes."""
        # Rows that have finished have zero weights, hence zero gradients, and do not move.
        if self._step is None:
            parameters = [parameter[: self.width] for parameter in self._all]
            self._step = self._steps.descent(parameters, batch.x, batch.targets, self._lr)
        return self._step(batch.x, *batch.targets)

    def update(self, parties: int) -> Tensor:
        """What the first ``parties`` rows moved by, (parties, n) of their own."""
        update = torch.empty_like(self._received, memory_format=torch.contiguous_format)
        for s, parameter in zip(self._segments, self._all, strict=True):
            columns = slice(s.start, s.stop)
            torch.sub(parameter[:parties].flatten(1), self._received[:, columns], out=update[:, columns])
        return update


@dataclass(eq=False)
class RowGroup:
    """The same for any other local work: values and gradients are rows (B, n), which the optimiser, the hook
    and clipping go over.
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
        self._lr, self._taken = self.work.optimizer.learning_rate(self.round_), 0
        self.values = _widened(self.received, self.width).clone(memory_format=torch.contiguous_format)
        self.grads = torch.zeros_like(self.values)
        self._bind(None)
        if self.hook is not None:
            self.hook.start(self.ids, self.received)
            self.hook.project(self.ids, self.values[: len(self.ids)], self.received)

    def _bind(self, old: torch.optim.Optimizer | None) -> None:
        """Takes up the first ``width`` rows, with the state that the optimiser ``old`` had for them."""
        values = self.values[: self.width]
        self._views = [segment.of(values) for segment in self.model.segments]
        self._optimizer: torch.optim.Optimizer | None = None
        if self.work.gradient_only:
            return
        leaf = values.detach().requires_grad_()
        leaf.grad = self.grads[: self.width]
        self._optimizer = self.work.optimizer.make([leaf], self._lr)
        for state in [] if old is None else list(old.state.values()):
            self._optimizer.state[leaf] = {
                k: v[: self.width] if isinstance(v, Tensor) and v.dim() == leaf.dim() else v
                for k, v in state.items()
            }

    def narrow(self, width: int) -> None:
        self.width = width
        self._bind(self._optimizer)

    def step(self, batch: Batch) -> Tensor:
        kept, found = self.steps.gradients(self._views, batch.x, batch.targets)
        grads = self.grads[: batch.width]
        torch.cat(flattened(found, self._views), 1, out=grads[:, : self.model.trainable])
        active = batch.active
        if self.hook is not None:
            rows = self.values[:active], grads[:active], self.received[:active]
            self.hook.gradient(self.ids[:active], *rows)
        if self.work.clip_norm is not None:
            clip_rows_(grads[:active], self.work.clip_norm)
        if self._optimizer is not None:
            # Momentum and weight decay must not move finished rows, nor an unused parameter unless the hook
            # gave it a gradient. The device decides that, so the host does not wait for the answer.
            parts = zip(self.model.segments, found, strict=True)
            unused = [
                (s.of(self.values), s.of(self.values).clone(), s.of(grads).any())
                for s, gradient in parts
                if gradient is None
            ]
            self.work.optimizer.set_rate(self._optimizer, self.round_, self._taken)
            self._taken += 1
            with unmoved([self.values[active : batch.width]]):
                self._optimizer.step()
            for values, before, has_gradient in unused:
                values.copy_(torch.where(has_gradient, values, before))
            if self.hook is not None:
                self.hook.project(self.ids[:active], self.values[:active], self.received[:active])
        return kept

    def update(self, parties: int) -> Tensor:
        if self.hook is not None:
            self.hook.end(self.ids, self.values[:parties], self.received)
        if self.work.gradient_only:
            return self.grads[:parties].neg()
        return self.values[:parties].sub_(self.received)


class Losses:
    """The loss of each of a group's rows, summed over the steps: ``sums`` (width,), after :meth:`add_up`."""

    def __init__(self, steps: PartySteps, batches: GroupBatches, width: int, device: torch.device) -> None:
        self._steps, self._batches = steps, batches
        self.sums = torch.zeros(width, device=device)
        self._kept: list[Tensor] = []
        self._first, self._most = 0, 1

    def add(self, kept: Tensor) -> None:
        """Takes what the next step keeps of its losses, see :class:`PartySteps`."""
        if self._kept and (len(self._kept) >= self._most or kept.shape != self._kept[0].shape):
            self.add_up()
        if not self._kept:
            self._most = max(1, KEEP_BYTES // max(1, kept.nbytes))
        self._kept.append(kept)

    def add_up(self) -> None:
        """Adds what is kept to the sums."""
        if not self._kept:
            return
        last, width = self._first + len(self._kept), len(self._kept[0])
        targets = self._batches.targets(self._first, last, width)
        self.sums[:width] += self._steps.losses(self._kept, targets)
        self._first = last
        self._kept.clear()


def _widened(received: Tensor, width: int) -> Tensor:
    """``received`` (B, n) with rows like the first behind it, (width, n); not to be written."""
    if len(received) == width:
        return received
    return torch.cat([received, received[:1].expand(width - len(received), -1)])
