"""The executor that trains one party after another, with any model and any optimiser.

Unless the model makes it, a local step does not wait for the GPU. One exception is an optimiser that branches
on a value, such as L-BFGS. The other is a strategy that corrects gradients, with an optimiser other than
plain SGD: each parameter without a gradient then costs one synchronisation per step.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, closing, nullcontext
from dataclasses import dataclass
from functools import cached_property, partial
from math import nan

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from hpc_fl.core import activity
from hpc_fl.core.flat import FlatModel
from hpc_fl.core.forward import ModelCall
from hpc_fl.core.generators import seeded_numpy
from hpc_fl.core.multidevice import parts_of
from hpc_fl.core.norms import l2_norm
from hpc_fl.core.rng import key
from hpc_fl.core.slots import ModelShare
from hpc_fl.core.state import PartyStates
from hpc_fl.data.stores.parties import PartyStore
from hpc_fl.errors import ModelError
from hpc_fl.training.batching.batches import BatchPlan
from hpc_fl.training.batching.feed import BatchFeed, StepBatch, TensorFeed
from hpc_fl.training.determinism import seed_generators
from hpc_fl.training.executor import (
    LocalBuffers,
    LocalWork,
    OnDemandSamples,
    Received,
    StepHook,
    Trained,
    samples_of,
)
from hpc_fl.training.executors.svrg import VarianceReduced
from hpc_fl.training.objectives.losses import Loss, batch_loss, batch_weight
from hpc_fl.training.objectives.objective import (
    OwnLoss,
    backward_batches,
    naming_failures,
    party_name,
    reads_batches,
)
from hpc_fl.training.optimizer_state import extract_optimizer_state, move_optimizer_state
from hpc_fl.training.seeding import Stream

Backward = Callable[..., Tensor]
"""Adds the gradients of a step's samples to the parameters' ``.grad``, and returns the scalar loss.

It takes (x, y), or a list of micro-batches if :func:`reads_batches` holds.
"""

Step = Callable[["LocalStepper", int], Tensor]
"""Takes a party's local step with the given number, and returns the scalar loss of its batch."""


class LoopExecutor:
    """Trains one party at a time in the rank's model, so memory does not grow with the number of parties.

    The generators of the CPU and of the model's GPUs are seeded for each party and round, so dropout masks
    depend neither on the rank that hosts a party nor on whether the run was resumed.

    A single party may receive ``model.values`` itself. Its ``update`` is then the trained model, from which
    the caller subtracts the start.
    """

    name = "loop"
    side_by_side = 1

    def __init__(
        self,
        model: FlatModel,
        store: PartyStore,
        work: LocalWork,
        buffers: LocalBuffers,
        backward: Backward | None = None,
    ) -> None:
        self._batched = reads_batches(model, store)
        self._backward = backward or default_backward(model, store, work)
        self._model = model
        self._store = store
        self._work = work
        self._buffers = buffers
        self.optimizers: PartyStates = {}
        self.leg = 0
        """The index of the local round, if a party trains several per exchange. Each has its own order."""
        self.part = slice(None)
        """The steps of the round that the next calls take, where a round is trained in parts."""
        self.before_step: Callable[[], object] = lambda: None
        self.watch: Callable[[int], AbstractContextManager[object]] = nullcontext
        """Surrounds each call of :meth:`train`, given its round."""
        self.await_backup: Callable[[], object] | None = None
        """If set, kept optimiser state on a GPU is updated in place, after a call of this."""

    def train(
        self, party_ids: Sequence[int], received: Received, round_: int, hook: StepHook | None = None
    ) -> Iterator[Trained]:
        self._model.module.train()
        seed = key(self._work.seed, self.leg) if self.leg else self._work.seed
        feed_class = BatchFeed if self._batched else TensorFeed
        feed = feed_class(self._store.of(party_ids), self._work, party_ids, seed, round_, self.part)
        with closing(feed), self.watch(round_):
            for place, party_id in enumerate(party_ids):
                values = received if isinstance(received, Tensor) else received[place]
                naming = naming_failures(party_name(feed.store, party_id)) if self._batched else nullcontext()
                with naming, activity.training([party_id], round_):
                    trained = self._train_seeded(feed, party_id, values, hook)
                yield trained

    def _train_seeded(
        self, feed: TensorFeed, party_id: int, received: Tensor, hook: StepHook | None
    ) -> Trained:
        """Train one party, with its own seed for NumPy and :mod:`random`."""
        stream = key(feed.seed, Stream.LOCAL, feed.round_, party_id, self.part.start or 0)
        with seeded_numpy(stream, enabled=self._work.seeds_numpy):
            return self._train_one(feed, party_id, received, hook)

    def _train_one(self, feed: TensorFeed, party_id: int, received: Tensor, hook: StepHook | None) -> Trained:
        model = self._model
        work = self._work
        round_ = feed.round_
        # A later part of a round gets a seed of its own, so that it does not repeat the first part's draws.
        part_key = [self.part.start] if self.part.start else []
        seed_generators(key(feed.seed, Stream.LOCAL, round_, party_id, *part_key), model.devices)
        plan = feed.plan(party_id)
        self._enter(party_id, received)

        take_step = self._steps_of(feed, party_id, plan)
        steps = range(int(plan.steps[0]))[self.part]
        optimizer_state = dict(self.optimizers.get(party_id, {}))
        keeps_optimizer = work.keep_optimizer and plan.steps[0]
        if keeps_optimizer:  # Drop this reference, so that the stepper can free the earlier tensors.
            self.optimizers[party_id] = {}
        stepper = LocalStepper(
            model, work, party_id, received, round_, hook, optimizer_state, steps.start, self.await_backup
        )

        loss_sum = torch.zeros((), dtype=torch.float32, device=model.device)
        for step in steps:
            self.before_step()
            activity.note_step(step, int(plan.steps[0]))
            loss_sum += take_step(stepper, step)

        self._leave_attributes(party_id, round_)
        model.require_joined()  # The forward pass may have assigned to a parameter's .data.
        # leave() saves the party's local state, and tells whether that has stayed finite. A party without
        # samples has not trained, so it saves none and is not in the mean of those that have.
        valid = not plan.steps[0] or self._buffers.leave(party_id)
        model.collect_buffers()
        if keeps_optimizer:
            self.optimizers[party_id] = stepper.remembered()

        update = stepper.update()
        if model.share.ranks > 1:  # All ranks that hold a party's layers must agree on its exclusion.
            invalid = ~is_finite_vector(update) | (not valid)
            valid = model.share.together(invalid.float()).item() == 0
        if not valid:
            loss_sum.fill_(nan)
        loss = mean_over_steps(loss_sum, len(steps) - stepper.unlabelled_steps).reshape(1)
        samples = self._weight(feed.store, party_id)
        return Trained((party_id,), update.unsqueeze(0), loss, samples, np.array([len(steps)]))

    def _enter(self, party_id: int, received: Tensor) -> None:
        """Give the model the received values, and the party's own attributes and buffers."""
        self._buffers.attributes.enter(party_id)
        self._model.load(received)
        self._buffers.enter(party_id)

    def _leave_attributes(self, party_id: int, round_: int) -> None:
        if self._buffers.attributes.leave(party_id, round_):
            self._buffers.unfrozen.update(self._model.unfrozen())

    def _steps_of(self, feed: TensorFeed, party_id: int, plan: BatchPlan) -> Step:
        """Return the local step of a party, whose values the model holds."""
        backward = self._backward
        batch_of = feed.steps(party_id, plan)
        if self._work.variance_reduced and plan.steps[0]:
            backward = VarianceReduced(self._model, backward, feed.epoch(party_id))

        def take(stepper: LocalStepper, step: int) -> Tensor:
            batch = batch_of(step)
            loss = backward(*batch)
            stepper.step(loss, partial(backward, *batch))
            stepper.unlabelled_steps += lacks_labels(self._model.call, self._work.loss, batch)
            return loss

        return take

    def _weight(self, store: PartyStore, party_id: int) -> NDArray[np.int64] | NDArray[np.float64]:
        """Return the number of samples by which the party's update is weighted, with shape (1,)."""
        if store.on_demand:
            return self._on_demand_samples(party_id)
        return samples_of(store, self._work.loss, [party_id])

    @cached_property
    def _on_demand_samples(self) -> OnDemandSamples:
        return OnDemandSamples(self._store, self._work.loss, self._work.steps.batch_size)


def lacks_labels(call: ModelCall, loss: Loss, samples: StepBatch) -> Tensor | int:
    """Return 1 if all labels of a step are ignored, and otherwise 0. It does not wait for a GPU."""
    if isinstance(loss, OwnLoss) and not call.per_label:  # A mean over samples needs no label.
        return 0
    parts = [samples[1]] if len(samples) == 2 else [batch.targets for batch in samples[0]]
    lacks: Tensor | int = 1
    for targets in parts:
        shares = None if targets is None else loss.shares(targets)
        if shares is None:
            return 0
        lacks = (~shares.any()).int() & lacks
    return lacks


def mean_over_steps(loss_sum: Tensor, steps: Tensor | int) -> Tensor:
    """Return the mean loss of the ``steps`` that had a label, or 0 if none had."""
    if isinstance(steps, Tensor):
        return loss_sum / steps.to(loss_sum.device).clamp(min=1)
    return loss_sum / max(1, steps)


def is_finite_vector(values: Tensor) -> Tensor:
    """Return whether all values are finite. Testing only the extremes needs no temporary of their size."""
    extremes = [extreme.to(values.device) for part in parts_of(values) for extreme in torch.aminmax(part)]
    return torch.stack(extremes).isfinite().all()


def default_backward(model: FlatModel, store: PartyStore, work: LocalWork) -> Backward:
    """Return the backward pass of a model that runs its own ``forward``."""
    if reads_batches(model, store):
        return partial(backward_batches, model, work.loss)
    return partial(_backward, model, work)


def _backward(model: FlatModel, work: LocalWork, x: Tensor, y: Tensor) -> Tensor:
    """Add the gradient of a batch's mean loss to ``.grad``, in micro-batches if asked; return that loss."""
    parts = max(1, min(work.accumulate, y.shape[0] // work.steps.smallest))
    if parts == 1:
        loss = batch_loss(work.loss, model(x), y)
        loss.backward()  # type: ignore[no-untyped-call]
        return loss.detach()

    total = torch.zeros((), dtype=torch.float32, device=y.device)
    weight = batch_weight(work.loss, y)
    for samples, targets in zip(x.tensor_split(parts), y.tensor_split(parts), strict=True):
        loss = work.loss.per_sample(model(samples), targets).sum() / weight
        loss.backward()  # type: ignore[no-untyped-call]
        total += loss.detach()
    return total


@dataclass(eq=False)
class LocalStepper:
    """Applies the strategy's hook, gradient clipping and the optimiser after each backward pass.

    ``optimizer_state`` is the party's state from earlier steps, and is emptied as it is loaded. ``taken``
    counts the party's steps in this round, for the learning-rate schedule. ``unlabelled_steps`` counts those
    whose labels were all ignored.
    """

    model: FlatModel
    work: LocalWork
    party: int
    received: Tensor
    round_: int
    hook: StepHook | None
    optimizer_state: dict[str, Tensor]
    taken: int
    await_backup: Callable[[], object] | None = None
    unlabelled_steps: Tensor | int = 0

    @torch.no_grad()
    def __post_init__(self) -> None:
        model = self.model
        work = self.work
        # The flat gradient costs one more pass over memory, so it is gathered only if something needs it.
        plain = self.hook is None and work.clip_norm is None and not work.gradient_only and model.plain
        self._gathers = not plain
        self._leaves = self._master_leaves() if self._gathers else list(model.parameters)

        lr = work.optimizer.learning_rate(self.round_)
        names = (segment.name for segment in model.segments)
        self._optimizer = work.optimizer.stepper(self._leaves, lr, model.hidden, names)
        in_place = self.await_backup is not None
        move_optimizer_state(self._optimizer, self._leaves, self.optimizer_state, in_place=in_place)
        if self.hook is not None:
            self.hook.start((self.party,), self._row(self.received))
            self._publish()

    def _publish(self) -> None:
        """Let the hook constrain the float32 values, then copy them to parameters of other types."""
        if self.hook is not None:
            self.hook.project((self.party,), self._row(self.model.params), self._row(self.received))
        self.model.publish()

    def _row(self, values: Tensor) -> Tensor:
        """Return the shared part of ``values`` in the shape that a hook takes, (1, shared)."""
        return values[: self.model.shared].unsqueeze(0)

    def _master_leaves(self) -> list[Tensor]:
        """Return the float32 values as leaves, one per parameter, because some may have no gradient.

        Plain SGD treats a missing gradient like zeros, so it gets a single leaf.
        """
        model = self.model
        self._whole = self.work.optimizer.plain_sgd
        leaves = [model.params] if self._whole else [segment.of(model.params) for segment in model.segments]
        return [leaf.detach().requires_grad_() for leaf in leaves]

    @torch.no_grad()
    def step(self, loss: Tensor, again: Callable[[], Tensor] | None = None) -> None:
        """Take an optimiser step after a backward pass.

        Args:
            loss: The loss of that backward pass.
            again: Repeats the backward pass at the current parameters. Only L-BFGS needs it.
        """
        self._take_gradients()
        if not self.work.gradient_only:
            self.work.optimizer.set_rate(self._optimizer, self.round_, self.taken)
            self.taken += 1
            if self.await_backup is not None:
                self.await_backup()
            self._step_optimizer(self._closure(loss, again))
            if self._gathers:
                self._publish()
        if not self._gathers:
            self.model.clear_grads()

    def _step_optimizer(self, closure: Callable[[], Tensor] | None) -> None:
        try:
            self._optimizer.step(closure)
        except RuntimeError as error:
            if not any(leaf.grad is not None and leaf.grad.is_sparse for leaf in self._leaves):
                raise
            raise ModelError(
                f"training.optimizer: {self.work.optimizer.name} with these options cannot take sparse "
                "gradients. Build the model's embeddings with sparse=False."
            ) from error

    def _take_gradients(self) -> None:
        """Apply the hook and clipping to the flat gradient, if one is used, and pass it to the optimiser."""
        if not self._gathers:
            return
        model = self.model
        work = self.work
        grads = model.collect_grads()
        if self.hook is not None:
            rows = self._row(model.params), self._row(grads), self._row(self.received)
            self.hook.gradient((self.party,), *rows)
            for segment in model.frozen_segments():  # A correction must not train a frozen layer.
                segment.of(grads).zero_()
        if work.clip_norm is not None:
            clip_rows_(grads.unsqueeze(0), work.clip_norm, model.share)
        for leaf, grad in zip(self._leaves, self._leaf_gradients(grads), strict=True):
            leaf.grad = grad

    def _leaf_gradients(self, grads: Tensor) -> Sequence[Tensor | None]:
        """Return a view of the flat gradient for each leaf, or None for a leaf that must not move."""
        model = self.model
        if self._whole:
            return [grads]
        if self.hook is not None:  # A hook may have written a gradient for a parameter that had none.
            return model.grads_by_parameter()
        pairs = zip(model.grad_views, model.has_grad, strict=True)
        return [view if has_grad else None for view, has_grad in pairs]

    def _closure(self, loss: Tensor, again: Callable[[], Tensor] | None) -> Callable[[], Tensor] | None:
        """Return the closure for an optimiser that evaluates several points in a step."""
        if again is None or not self.work.optimizer.searches:
            return None
        first_loss = [loss]  # The first evaluation is the backward pass that has already run.

        def evaluate() -> Tensor:
            if first_loss:
                return first_loss.pop()
            with torch.no_grad():
                self._publish()
            self.model.clear_grads()
            new_loss = again()
            with torch.no_grad():
                self._take_gradients()
            return new_loss

        return evaluate

    def remembered(self) -> dict[str, Tensor]:
        """Return the optimiser's state for the party's next round."""
        return extract_optimizer_state(self._optimizer, self._leaves)

    @torch.no_grad()
    def update(self) -> Tensor:
        """End the local work and return the update (n,), which overwrites the model's own buffer."""
        if self.hook is not None:
            self.hook.end((self.party,), self._row(self.model.params), self._row(self.received))
        values = self.model.values
        # If the party received the model's own buffer, the caller subtracts the start.
        if self.received is not values:
            values.sub_(self.received)
        if self.work.gradient_only:
            torch.neg(self.model.grads, out=values[: self.model.trainable])
        return values


@torch.no_grad()
def clip_rows_(grads: Tensor, norm: float, share: ModelShare | None = None) -> None:
    """Clip each row in place.

    Args:
        grads: The gradients, of shape (B, n).
        norm: The largest L2 norm of a row.
        share: Sums the squared norms over ranks, if other ranks hold the rest of each row.
    """
    norms = l2_norm(grads, dim=1).unsqueeze(1)
    if share is not None and share.ranks > 1:
        norms = share.together(norms.double().square()).sqrt().float()
    grads.mul_(torch.where(norms > norm, norm / norms, torch.ones_like(norms)))
