"""Threads that step over one model in shared memory, without locks.

Recht, Re, Wright, Niu: Hogwild!: A Lock-Free Approach to Parallelizing Stochastic Gradient Descent, NeurIPS
2011. Each thread takes the next batch, reads the parameters as they are, and adds its step to them as they
are then: steps of others may come between. So two runs differ.
"""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from threading import Lock

import torch
from torch import Tensor

from hpc_fl.core.flat.segments import as_real
from hpc_fl.core.gradients import gradients_of
from hpc_fl.core.norms import l2_norm
from hpc_fl.core.rng import key
from hpc_fl.errors import ModelError
from hpc_fl.training.batching.feed import StepBatch, TensorFeed
from hpc_fl.training.determinism import seed_generators
from hpc_fl.training.executor import StepHook, Trained
from hpc_fl.training.executors.loop import LoopExecutor, lacks_labels, mean_over_steps
from hpc_fl.training.objectives.losses import batch_loss
from hpc_fl.training.objectives.objective import OwnLoss, loss_weight, mean_loss
from hpc_fl.training.seeding import Stream


class HogwildExecutor(LoopExecutor):
    """Trains one party at a time with lock-free plain SGD on all of this rank's torch threads.

    Each thread holds the gradients and activations of one batch.
    """

    name = "hogwild"

    def _train_one(self, feed: TensorFeed, party_id: int, received: Tensor, hook: StepHook | None) -> Trained:
        model = self._model
        work = self._work
        round_ = feed.round_
        seed_generators(key(work.seed, Stream.LOCAL, round_, party_id), model.devices)
        plan = feed.plan(party_id)
        self._enter(party_id, received)
        self._addresses = [parameter.data_ptr() for parameter in model.parameters]

        batch_of = feed.steps(party_id, plan)
        lock = Lock()
        pending = (
            (batch_of(step), work.optimizer.learning_rate(round_, step)) for step in range(plan.steps[0])
        )

        # A hook takes rows (1, shared) of the parameters that the parties share.
        ids = (party_id,)
        shared = slice(model.shared)
        params = model.params[shared].unsqueeze(0)
        start = received[shared].unsqueeze(0)
        if hook is not None:
            hook.start(ids, start)
            hook.project(ids, params, start)
        stream = torch.cuda.current_stream(model.device) if model.device.type == "cuda" else None

        def next_step() -> tuple[StepBatch, float] | None:
            with lock:
                return next(pending, None)

        def take_steps(_: int) -> Tensor:
            """Take steps on one thread until no batch is left. Return their summed loss and their number."""
            if stream is not None:  # A new thread starts on the default stream of GPU 0.
                torch.cuda.set_stream(stream)
            total = torch.zeros(2, dtype=torch.float64, device=model.device)
            for batch, rate in iter(next_step, None):
                self._publish()
                if (loss := self._checked_loss(batch)) is None:
                    continue
                gradients = gradients_of(loss, model.parameters)
                gradients = tuple(None if part is None else as_real(part) for part in gradients)
                if hook is not None:
                    flat_gradient = self._flattened(gradients)
                    hook.gradient(ids, params, flat_gradient[shared].unsqueeze(0), start)
                    gradients = tuple(
                        segment.of(flat_gradient) if parameter.requires_grad else None
                        for segment, parameter in zip(model.segments, model.parameters, strict=True)
                    )
                self._add(gradients, rate)
                if hook is not None:
                    hook.project(ids, params, start)
                total[:1] += loss.detach()
                total[1] += 1 - lacks_labels(model.call, work.loss, batch)
            return total

        loss_sum, labelled_steps = _sum_over_threads(take_steps)[:, None]
        if hook is not None:
            hook.end(ids, params, start)

        self._leave_attributes(party_id, round_)
        # leave() saves the party's local state, and tells whether that has stayed finite.
        valid = not plan.steps[0] or self._buffers.leave(party_id)
        model.collect_buffers()
        update = model.values.sub_(received)
        loss = mean_over_steps(loss_sum, labelled_steps).float()
        if not valid:
            loss.fill_(torch.nan)
        samples = self._weight(feed.store, party_id)
        return Trained((party_id,), update.unsqueeze(0), loss, samples, plan.steps)

    def _loss(self, samples: StepBatch) -> Tensor | None:
        """Return the loss of a step's samples, or None if a model's own loss has no label to average."""
        model = self._model
        loss = self._work.loss
        if not self._batched:
            return batch_loss(loss, model(samples[0]), samples[1])
        # The samples are a tuple of one list, which holds one micro-batch.
        ((batch,),) = samples
        if isinstance(loss, OwnLoss) and not loss_weight(model.call, loss, batch):
            return None
        return mean_loss(model.call, loss, model.run(batch.inputs, batch.targets), batch.targets)

    def _checked_loss(self, samples: StepBatch) -> Tensor | None:
        """Return :meth:`_loss`. Raise ModelError if that pass has moved a parameter out of the flat buffer.

        Copying its values back, as the loop does, would overwrite the steps of the other threads.
        """
        loss = self._loss(samples)
        model = self._model
        for segment, parameter, address in zip(
            model.segments, model.parameters, self._addresses, strict=True
        ):
            if segment.dtype == model.dtype and parameter.data_ptr() != address:
                raise ModelError(
                    f"executor hogwild cannot train this model: forward assigns to {segment.name}.data, so "
                    "the parameter leaves the memory that the threads share. Use training.executor: loop."
                )
        return loss

    def _publish(self) -> None:
        """Update the parameters that are no views of the flat buffer. ``.data`` hides that from autograd."""
        for segment, parameter in zip(self._model.segments, self._model.parameters, strict=True):
            if segment.dtype != self._model.dtype:
                as_real(parameter.data).copy_(segment.of(self._model.params))

    def _flattened(self, gradients: tuple[Tensor | None, ...]) -> Tensor:
        """Return a thread's gradients as one new tensor, with zeros for unused parameters."""
        flat = torch.zeros_like(self._model.params)
        for segment, part in zip(self._model.segments, gradients, strict=True):
            if part is not None:
                segment.of(flat).copy_(part)
        return flat

    @torch.no_grad()
    def _add(self, gradients: tuple[Tensor | None, ...], rate: float) -> None:
        """Take an SGD step through the flat buffer.

        Autograd would reject an in-place change of a parameter between another thread's two passes.
        """
        model = self._model
        if self._work.clip_norm is not None:
            norms = torch.stack([l2_norm(part) for part in gradients if part is not None])
            if norms.is_cpu:
                rate *= min(1.0, self._work.clip_norm / max(float(norms.norm()), 1e-30))
            else:  # Reading the norm would stall the device, so the gradients are scaled there.
                scale = (self._work.clip_norm / norms.norm()).clamp(max=1.0)
                gradients = tuple(None if part is None else part * scale for part in gradients)
        for segment, part in zip(model.segments, gradients, strict=True):
            if part is not None:
                segment.of(model.params).add_(part, alpha=-rate)


def _sum_over_threads(work: Callable[[int], Tensor]) -> Tensor:
    """Run ``work`` once on each of torch's threads, with single-threaded kernels, and sum the results."""
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    try:
        with ThreadPoolExecutor(threads, "hpc_fl hogwild") as pool:
            return torch.stack(list(pool.map(work, range(threads)))).sum(0)
    finally:
        torch.set_num_threads(threads)
