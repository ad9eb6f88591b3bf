"""DP-SGD: local steps on clipped per-sample gradients with Gaussian noise.

Abadi et al.: Deep Learning with Differential Privacy, CCS 2016. The optimiser, the strategy's hook and the
update see a party's samples only through :class:`PrivateBackward`, so all of them are post-processing.
"""

from __future__ import annotations

import logging
import secrets
from collections.abc import Callable, Iterable, Iterator
from copy import copy
from dataclasses import dataclass, replace
from functools import partial
from math import isfinite
from typing import Literal, Self

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from hpc_fl.core.flat import FlatModel
from hpc_fl.core.gradients import preserved_freezing
from hpc_fl.core.norms import dot
from hpc_fl.data.batch import Batch
from hpc_fl.data.stores.parties import PartyStore, Request
from hpc_fl.privacy.batches import PoissonSampler, PrivateBatch, Sampler, ShuffleSampler
from hpc_fl.privacy.forward_writes import ForwardWrites
from hpc_fl.privacy.mechanism import ClippedSum, GaussianMechanism
from hpc_fl.privacy.model_guard import ModelGuard
from hpc_fl.privacy.per_sample import AroundPass, Chunk, PerSampleGradients
from hpc_fl.privacy.record import Event, Group, PrivacyRecord, SampleUses
from hpc_fl.training.batching.batches import BatchPlan
from hpc_fl.training.batching.feed import TensorFeed
from hpc_fl.training.batching.upload import upload
from hpc_fl.training.determinism import seed_generators
from hpc_fl.training.executor import LocalBuffers, LocalWork, StepHook, Trained, step_count
from hpc_fl.training.executors.loop import LocalStepper, LoopExecutor, Step
from hpc_fl.training.objectives.losses import Loss
from hpc_fl.training.optim import OptimizerSpec

logger = logging.getLogger(__name__)


@dataclass(frozen=True)
class DpSgd:
    """The settings of DP-SGD, and the privacy cost that follows from them.

    Attributes:
        norm: The L2 norm to which each sample's gradient is clipped.
        multiplier: The standard deviation of the noise divided by ``norm``.
        sampling: How batches are drawn: see :mod:`hpc_fl.privacy.batches`.
        shared_sizes: If samples can move between parties, the current sizes of all parties. Every party is
            then charged the largest sampling rate among them.
    """

    norm: float
    multiplier: float
    sampling: Literal["shuffle", "poisson"] = "shuffle"
    shared_sizes: NDArray[np.int64] | None = None

    def event(self, work: LocalWork, samples: int) -> Event:
        """Return the description of one noisy gradient of a party with this many samples."""
        if self.sampling == "shuffle":
            return Event("sample", self.multiplier, "replace_one")
        if self.shared_sizes is not None:  # The smallest party with samples has the largest sampling rate.
            samples = int(self.shared_sizes.min(where=self.shared_sizes > 0, initial=samples))
        expected = _expected_batch(work, samples)
        rate = expected / samples if expected < samples else None  # A full batch gives no amplification.
        return Event("sample", self.multiplier, rate=rate)

    def round_costs(
        self, work: LocalWork, sizes: NDArray[np.int64], parties: Iterable[int]
    ) -> Iterator[tuple[int, Event, int]]:
        """Yield (party, event, count): the most that one round of local work costs each party with samples.

        Args:
            work: The local work of a round.
            sizes: The number of samples of every party, by id.
            parties: The parties to report.
        """
        ids = [party for party in parties if sizes[party]]
        counts = sizes[ids]
        schedule = replace(step_count(work), stream=None)  # Nobody straggles.
        steps = schedule.total(counts, ids)
        if self.sampling == "shuffle":
            # The batches of an epoch are disjoint, so each epoch that has begun costs as much as one step.
            steps = -(-steps // schedule.per_epoch(counts))  # rounded up
        events = {size: self.event(work, size) for size in set(counts.tolist())}
        costs = steps * gradients_per_step(work)
        yield from zip(ids, map(events.__getitem__, counts.tolist()), costs.tolist(), strict=True)


def gradients_per_step(work: LocalWork) -> int:
    """Return the number of noisy gradients that a local step is charged: 1, or the limit of L-BFGS."""
    return _lbfgs_evaluations(work.optimizer) if work.optimizer.searches and not work.gradient_only else 1


def _lbfgs_evaluations(optimizer: OptimizerSpec) -> int:
    """Return the most gradients that one step of torch's L-BFGS can ask for.

    Torch tests ``max_eval`` after an iteration, so a step can exceed it by one evaluation. The defaults below
    are torch's. Without a line search, an iteration takes one gradient.
    """
    iterations = int(optimizer.options.get("max_iter", 20))
    evaluations = max(1, int(optimizer.options.get("max_eval") or iterations * 5 // 4))
    if optimizer.options.get("line_search_fn") is not None:
        return evaluations + 1
    return max(1, min(iterations, max(2, evaluations)))


def _expected_batch(work: LocalWork, samples: int) -> int:
    return min(work.steps.batch_size or samples, samples)


class PrivateBackward:
    """A backward pass that adds the noisy mean of the clipped per-sample gradients to ``.grad``.

    A sample whose gradient is not finite counts as zero, since a failed step would reveal that sample.

    Args:
        model: The model.
        loss: The loss of a sample.
        norm: The L2 norm to which each sample's gradient is clipped.
        multiplier: The standard deviation of the noise divided by ``norm``.
        record: The record in which calls are counted. By default a new one.
        micro_batch: The most samples that pass through the model at once. None sets no limit.
        guard: Responds if the forward pass writes to the model. By default that is an error.

    Raises:
        ModelError: If training changes a buffer of the model, as BatchNorm does.
    """

    def __init__(
        self,
        model: FlatModel,
        loss: Loss,
        norm: float,
        multiplier: float,
        record: PrivacyRecord | None = None,
        micro_batch: int | None = None,
        guard: ModelGuard | None = None,
    ) -> None:
        self._model = model
        self._micro_batch = micro_batch
        self._sizes = [parameter.numel() for parameter in model.parameters]
        self._gradients = PerSampleGradients(model, loss)
        event = Event("sample", multiplier, "replace_one")
        self._mechanism = GaussianMechanism(norm, event, record or PrivacyRecord())
        self.guard = guard or ModelGuard(model, self._mechanism.record)
        self.writes = ForwardWrites(model, self.guard)
        self._group: Group = None
        self._warned: set[Group] = set()

    def of_party(self, party: int, event: Event) -> Self:
        """Return a backward pass whose calls are recorded as ``event`` for the samples of ``party``."""
        bound = copy(self)
        bound._group = party
        bound._mechanism = replace(self._mechanism, event=event)
        return bound

    def on_batch(self, x: Tensor, y: Tensor, batch: PrivateBatch) -> Tensor:
        """Run the backward pass on a batch of the samples ``x`` and ``y``, with its divisor and its cost."""
        rows = upload(batch.rows, x.device)
        return self._on_tensors(x.index_select(0, rows), y.index_select(0, rows), batch.divisor, batch.cost)

    def on_demand(self, store: PartyStore, party: int, batch: PrivateBatch) -> Tensor:
        """Like :meth:`on_batch`, for samples of ``party`` that are read now.

        Each sample is read and collated alone, with a secret seed. In a common batch, padding, mixup or a
        shared random stream would let one sample change the gradients of all others.
        """

        def read(rows: Tensor) -> Iterator[Batch]:
            # [:, None] makes each row an index array of its own, and so a batch of one sample.
            return store.batches(Request(party, row, secrets.randbits(64)) for row in rows.numpy()[:, None])

        return self._release(
            lambda around_pass: self._gradients.of_samples(read(batch.rows), self._micro_batch, around_pass),
            lambda: next(read(batch.rows[:1])),
            batch.divisor,
            batch.cost,
        )

    def __call__(self, x: Tensor, y: Tensor) -> Tensor:
        """Add the noisy gradient of a batch to ``.grad``, and return the mean loss, which has no noise."""
        loss = self._on_tensors(x, y, len(x), 1)
        self.guard.check()
        return loss

    def _on_tensors(self, x: Tensor, y: Tensor, divisor: int, cost: int) -> Tensor:
        return self._release(partial(self._chunks, x, y), lambda: Batch(x[:1], y[:1], 1), divisor, cost)

    def _release(
        self,
        chunks: Callable[[AroundPass], Iterable[Chunk]],
        example: Callable[[], Batch],
        divisor: int,
        cost: int,
    ) -> Tensor:
        """Add the noisy sum of the clipped gradients, over ``divisor``, to ``.grad``. Return the mean loss.

        Args:
            chunks: Computes the per-sample gradients and losses. It may be called again.
            example: Returns one sample, of which only the shapes and dtypes are used.
            divisor: The public batch size.
            cost: The number of events to record.
        """
        # A frozen parameter gets no noise, so the samples must not decide which are frozen.
        with preserved_freezing(self._model.parameters):
            total, loss = self.writes.undone(lambda around: self._clipped_sum(chunks(around)), example)
        (noisy,) = total.release(self._group, cost)
        parts = noisy.div_(divisor).split_with_sizes(self._sizes)
        for parameter, part in zip(self._model.parameters, parts, strict=True):
            if not parameter.requires_grad:
                continue
            grad = part.view_as(parameter).to(parameter.dtype)
            parameter.grad = grad if parameter.grad is None else parameter.grad.add_(grad)

        # A party with an infinite loss is excluded from its round, which one sample must not bring about.
        mean_loss = max(-1e30, min(loss / divisor, 1e30))
        return torch.full((), mean_loss, dtype=torch.float32, device=self._model.device)

    def _clipped_sum(self, chunks: Iterable[Chunk]) -> tuple[ClippedSum, float]:
        """Return the sum of the clipped gradients, and that of the finite losses."""
        total = self._mechanism.sum_like([self._model.params])
        loss = 0.0
        for grads, losses in chunks:
            norms = total.add([grads])
            chunk_loss = losses.sum().item()
            if not isfinite(chunk_loss + norms.sum().item()):  # One test covers all losses and gradients.
                self._warn_of_non_finite_sample()
                chunk_loss = losses.double().nan_to_num(nan=0.0, posinf=0.0, neginf=0.0).sum().item()
            loss += chunk_loss
        return total, loss

    def _chunks(self, x: Tensor, y: Tensor, around_pass: AroundPass) -> Iterator[Chunk]:
        if self._micro_batch is None:
            return self._gradients(x, y, around_pass)
        parts = zip(torch.split(x, self._micro_batch), torch.split(y, self._micro_batch), strict=True)
        return (chunk for inputs, targets in parts for chunk in self._gradients(inputs, targets, around_pass))

    def _warn_of_non_finite_sample(self) -> None:
        if self._group not in self._warned:
            self._warned.add(self._group)
            logger.warning(
                "training.dp: a sample of party %s has a loss or gradient that is not finite, and counts as "
                "zero. Check the party's data and the learning rate.",
                self._group,
            )


class PrivateExecutor(LoopExecutor):
    """Trains one party at a time with DP-SGD, and records every noisy gradient for that party.

    Args:
        model: The rank's model.
        store: The samples of the hosted parties.
        work: The local work of a round.
        buffers: The parties' personal parameters.
        settings: The clipping norm, the noise and the sampling.
        record: This rank's record.
        guard: Checks the model before each party's update leaves. By default a write to it is an error.

    Raises:
        ModelError: If training changes a buffer of the model, as BatchNorm does.
    """

    def __init__(
        self,
        model: FlatModel,
        store: PartyStore,
        work: LocalWork,
        buffers: LocalBuffers,
        settings: DpSgd,
        record: PrivacyRecord,
        guard: ModelGuard | None = None,
    ) -> None:
        super().__init__(model, store, work, buffers)
        size = work.steps.batch_size
        micro_batch = size // work.accumulate if size and work.accumulate > 1 else None
        self._private = PrivateBackward(
            model, work.loss, settings.norm, settings.multiplier, record, micro_batch, guard
        )
        self._settings = settings
        self._record = record
        self._unfinished: dict[int, SampleUses] = {}
        """The counts of parties whose round is trained in parts."""

    def _train_one(self, feed: TensorFeed, party_id: int, received: Tensor, hook: StepHook | None) -> Trained:
        trained = super()._train_one(feed, party_id, received, hook)
        self._private.guard.check()
        return trained

    def _steps_of(self, feed: TensorFeed, party_id: int, plan: BatchPlan) -> Step:
        """Return the function that takes one of the party's local steps on a noisy gradient."""
        # With known dropout masks, one more sample would shift the masks of all that follow it in the batch.
        seed_generators(secrets.randbits(64), self._model.devices)
        samples = feed.store.samples(party_id)
        event = self._settings.event(self._work, samples)
        sampler = self._sampler(party_id, samples, plan)
        backward = self._private.of_party(party_id, event)
        limit = gradients_per_step(self._work)
        if self._batched:
            on_batch = partial(backward.on_demand, feed.store, party_id)
        else:
            on_batch = partial(backward.on_batch, *feed.store[party_id])

        if samples:
            backward.writes.find_constraints(partial(feed.store.example, 1))

        def evaluate(step: int) -> Tensor:
            backward.writes.apply_constraints()
            return on_batch(sampler.draw(step))

        def take(stepper: LocalStepper, step: int) -> Tensor:
            loss = evaluate(step)
            if not self._work.optimizer.searches:  # Only L-BFGS asks for further gradients within a step.
                stepper.step(loss)
                return loss
            objective = _IntegratedLoss(self._model, partial(evaluate, step), limit)
            stepper.step(objective.first, objective)
            # L-BFGS stops when the noisy gradients tell it to. Composition needs a count that is fixed.
            unused = sum(sampler.draw(step).cost for _ in range(limit - objective.evaluations))
            self._record.add(event, party_id, unused)
            return loss

        return take

    def _sampler(self, party_id: int, samples: int, plan: BatchPlan) -> Sampler:
        if self._settings.sampling == "poisson":
            return PoissonSampler(samples, _expected_batch(self._work, samples))

        # If a round is trained in parts, the count of each sample's uses continues from part to part.
        earlier = self._unfinished.pop(party_id, None)
        uses = earlier if earlier is not None and self.part.start else SampleUses(samples)
        if self.part.stop is not None:
            self._unfinished[party_id] = uses
        return ShuffleSampler(plan, uses)

    def _weight(self, store: PartyStore, party_id: int) -> NDArray[np.int64]:
        """Return the party's public size. The number of its labels that are not padding is not public."""
        return store.extents([party_id]).counts


class _IntegratedLoss:
    """The closure of L-BFGS, whose line search and stopping rule must not see the true loss.

    Its value is the change of the loss since the step began, estimated from the noisy gradients by the
    trapezoidal rule, from the best point so far. Create it after the step's first backward pass.

    Args:
        model: The model, whose ``.grad`` attributes hold the first gradient.
        backward: Computes a new noisy gradient at the current parameters.
        limit: The most gradients of the step. Further calls repeat the last gradient.
    """

    def __init__(self, model: FlatModel, backward: Callable[[], Tensor], limit: int) -> None:
        self._model = model
        self._backward = backward
        self._limit = limit
        self._gradient = model.collect_grads().clone()
        self.evaluations = 1
        self.first = torch.zeros((), dtype=torch.float64, device=model.device)
        self._best = self.first, model.params.clone(), self._gradient
        self._restore_grads()

    def __call__(self) -> Tensor:
        if self.evaluations < self._limit:
            self.evaluations += 1
            self._backward()
            self._gradient = self._model.collect_grads().clone()
        lowest, best_point, best_gradient = self._best
        # Trapezoidal rule: f(x) = f(best) + (g(best) + g(x)) . (x - best) / 2
        value = lowest + dot(best_gradient + self._gradient, self._model.params - best_point) / 2
        if value < lowest:
            self._best = value, self._model.params.clone(), self._gradient
        self._restore_grads()
        return value

    def _restore_grads(self) -> None:
        """Set each parameter's ``.grad`` to a copy of its part of the last gradient."""
        for segment, parameter in zip(self._model.segments, self._model.parameters, strict=True):
            parameter.grad = segment.of(self._gradient).to(parameter.dtype, copy=True)
