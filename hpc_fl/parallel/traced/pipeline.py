"""Run one training step with pipeline parallelism: each device executes its scheduled tasks in order.

::

    stage 0  --h-->  stage 1  --h-->  loss         values are sent to every stage that uses them
       '-------skip-----^  '---------'             each of those stages sends a gradient back
"""

import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from hpc_fl.comm.transport import Transport
from hpc_fl.core.multidevice import place_like
from hpc_fl.core.rng import key
from hpc_fl.errors import ConfigError, ModelError
from hpc_fl.parallel.options import Checkpointing
from hpc_fl.parallel.traced.links import OWNERSHIP_TAG, Links, MessageKey, RankLinks
from hpc_fl.parallel.traced.operations import add_gradient
from hpc_fl.parallel.traced.ownership import TensorOwnership
from hpc_fl.parallel.traced.plan import recomputes_activations
from hpc_fl.parallel.traced.schedule import Schedule, Task, TaskKind, make_schedule
from hpc_fl.parallel.traced.stage import Stage
from hpc_fl.parallel.workers import Workers

Loss = Callable[[dict[str, Any], int], Tensor]
"""A function from the module's outputs by name and a micro-batch's index to its scalar loss."""


@dataclass(frozen=True)
class _Step:
    """The arguments of :meth:`Pipeline.step`, its random seed, and the losses and task times so far."""

    batches: Sequence[Mapping[str, Any]]
    loss: Loss
    differentiable: frozenset[str]
    seed: int
    losses: dict[int, Tensor] = field(default_factory=dict)
    measured: dict[Task, tuple[float, float]] = field(default_factory=dict)


class Pipeline:
    """The executor of a module's pipeline stages.

    Every rank of the party must create the same pipeline and make the same calls.

    Args:
        module: The module that is split.
        stages: All stages, including those of other ranks.
        workers: This rank's devices. Every rank must have the same number.
        returned: The names of the module's outputs, which the loss receives like an extra stage.
        schedule: The name of the schedule.
        checkpointing: The micro-batches whose activations are recomputed in the backward pass.
        party: The ranks that share the stages, or None if this rank has all of them.
        ownership: The owners of the tensors, if an earlier pipeline of the module has settled them.
        checksum: A number that identifies the stages' operations, which the ranks compare in each step.
    """

    def __init__(
        self,
        module: nn.Module,
        stages: Sequence[Stage],
        workers: Workers,
        returned: Sequence[str],
        *,
        schedule: str = "1f1b",
        checkpointing: Checkpointing = "never",
        party: Transport | None = None,
        ownership: TensorOwnership | None = None,
        checksum: int = 0,
    ) -> None:
        self.stages = stages
        self.workers = workers
        self._returned = returned
        self._party = party
        self._schedule = schedule
        self._checkpointing = checkpointing
        self._checksum = checksum

        # For each value, the stage that computes it and the stages that use it. The loss is the last stage.
        self._producer = {name: number for number, stage in enumerate(stages) for name in stage.part.gives}
        takes = [*(stage.part.takes for stage in stages), returned]
        self._consumers = {
            name: [number for number, taken in enumerate(takes) if name in taken] for name in self._producer
        }

        if party is not None and len(workers.devices) > 1 and not party.concurrent:
            raise ConfigError(
                "parallel.devices: a multi-rank party with several devices per rank needs "
                f"MPI_THREAD_MULTIPLE, but {party.name} was initialised without it. Use one device per rank."
            )
        ranks, own_rank = (1, 0) if party is None else (party.size, party.rank)
        self._devices = ranks * len(workers.devices)
        devices_per_rank = len(workers.devices)
        self.rank = own_rank
        self._first_device = own_rank * devices_per_rank
        # The stages are dealt to the party's devices in turn, so with more stages than devices, each device
        # has several that are not adjacent. The interleaved schedule relies on that.
        rank_of = [number % self._devices // devices_per_rank for number in range(len(stages))]
        self.local_stages = [stage for stage, rank in zip(stages, rank_of, strict=True) if rank == own_rank]
        """The stages of this rank."""

        streams = [
            (name, self._producer[name], consumer)
            for name, consumers in self._consumers.items()
            for consumer in consumers
        ]
        uses = [(rank, stage.part.named) for rank, stage in zip(rank_of, stages, strict=True)]
        self.ownership = ownership or TensorOwnership(module, uses, party, tag=OWNERSHIP_TAG)
        self.ownership.require_available(uses)
        self.owner = self.ownership.owners

        self._last_rank = rank_of[-1]
        # The loss counts as one more stage, which shares the device and the rank of the last one.
        devices = [*(stage.device for stage in stages), stages[-1].device]
        if party is None:
            self._links = Links(devices)
        else:
            self._links = RankLinks(devices, party, [*rank_of, self._last_rank], streams)
        self.measured: dict[Task, tuple[float, float]] = {}
        """The start and end, in seconds, of this rank's tasks in the last step, excluding waits."""

    def step(
        self, batches: Sequence[Mapping[str, Any]], loss: Loss, differentiable: frozenset[str]
    ) -> Tensor:
        """Run the forward and backward passes of one batch, and accumulate this rank's parameter gradients.

        Every rank of the party must call this with the same arguments.

        Args:
            batches: The module's arguments by name, for each micro-batch.
            loss: The loss of one micro-batch.
            differentiable: The names of the values that need gradients.

        Returns:
            The sum of the micro-batches' losses, on every rank.
        """
        step = _Step(batches, loss, differentiable, self._agree_on_step())
        schedule = make_schedule(self._schedule, len(self.stages), self._devices, len(batches))
        self.ownership.send_tied_weights()
        for stage in self.local_stages:
            stage.begin(differentiable)

        autocast_kinds = [kind for kind in ("cpu", "cuda") if torch.is_autocast_enabled(kind)]
        casts = {kind: torch.get_autocast_dtype(kind) for kind in autocast_kinds}
        work = partial(self._run_tasks, casts, schedule, step)
        try:
            self.workers.run(work)
        finally:
            self._links.end()

        self._collect_gradients()
        self.measured = step.measured
        # Only the rank of the last stage has losses.
        losses = [step.losses[number] for number in range(len(batches)) if number in step.losses]
        total = torch.stack(losses).sum() if losses else torch.zeros((), dtype=torch.float32)
        return self._broadcast_scalar(total, self._last_rank)

    @property
    def waiting(self) -> float:
        """The fraction of the last step during which this rank's devices were idle."""
        begins, ends = zip(*self.measured.values(), strict=True)
        device_seconds = len(self.workers.devices) * (max(ends) - min(begins))
        return float(1 - (sum(ends) - sum(begins)) / device_seconds)

    def _agree_on_step(self) -> int:
        """Return the first rank's seed for a step, once the ranks are known to run the same operations."""
        seed = int(torch.randint(1 << 62, (1,)))
        if self._party is None:
            return seed

        offered_seed = seed if self._party.rank == 0 else 0
        # The largest of the negated checksums is the smallest checksum.
        numbers = torch.tensor([offered_seed, self._checksum, -self._checksum])
        self._party.allreduce(numbers, "max")
        if numbers[1] != -numbers[2]:
            raise ModelError(
                "the ranks of a party have traced different forward passes: call train() or eval(), and "
                "change the model's attributes, in the same way on every rank"
            )
        return int(numbers[0])

    def _broadcast_scalar(self, value: Tensor, root: int) -> Tensor:
        """Return the scalar ``value`` of the party's rank ``root`` on all of its ranks."""
        if self._party is None:
            return value
        number = value.detach().to("cpu", torch.float64).reshape(1)
        self._party.broadcast(number, root)
        return number[0]

    @torch.no_grad()
    def _collect_gradients(self) -> None:
        """Add the gradients of the stages' parameter copies to the parameters; owners sum tied weights'."""
        gradients: dict[str, Tensor] = {}
        for stage in self.local_stages:
            for name, copy_gradient in stage.end():
                gradient = place_like(copy_gradient, stage.tensor(name))
                gradients[name] = gradients[name].add_(gradient) if name in gradients else gradient
        self.ownership.sum_tied_gradients(gradients)
        for name, gradient in gradients.items():
            add_gradient(self.stages[0].tensor(name), gradient)

    def _run_tasks(
        self, casts: Mapping[str, torch.dtype], schedule: Schedule, step: _Step, device: int
    ) -> None:
        """Run one device's tasks. ``casts`` is the caller's autocast state, which threads do not inherit."""
        handlers: dict[TaskKind, Callable[[Task, _Step, list[Any]], None]] = {
            TaskKind.FORWARD: self._forward,
            TaskKind.BACKWARD: self._backward,
            TaskKind.INPUTS: self._backward,
            TaskKind.WEIGHTS: lambda task, _, __: self.stages[task.stage].weights(task.microbatch),
        }
        with ExitStack() as stack:
            # After an error, the other devices would wait forever for this one's messages.
            stack.push(lambda _, error, __: self._links.fail() if error else None)
            for kind, dtype in casts.items():
                stack.enter_context(torch.autocast(kind, dtype))
            for task in schedule[self._first_device + device]:
                inputs = self._receive_inputs(task, step)
                begin = time.perf_counter()
                try:
                    handlers[task.kind](task, step, inputs)
                except torch.OutOfMemoryError as error:
                    raise ModelError(_out_of_memory_message(task.stage, self.stages[task.stage])) from error
                step.measured[task] = begin, time.perf_counter()

    def _receive_inputs(self, task: Task, step: _Step) -> list[Any]:
        """Wait for the task's input values or output gradients, and return them."""
        part = self.stages[task.stage].part
        if task.kind == TaskKind.FORWARD:
            return [self._receive_value(name, task.stage, task.microbatch, step) for name in part.takes]
        if task.kind == TaskKind.WEIGHTS:
            return []
        return [self._receive_gradient(name, task, step) for name in part.gives]

    def _receive_value(self, name: str, stage: int, microbatch: int, step: _Step) -> Any:
        producer = self._producer.get(name)
        if producer is None:  # The value is an argument of the module.
            return step.batches[microbatch][name]
        return self._links.take(MessageKey(name, producer, stage, microbatch))

    def _receive_gradient(self, name: str, task: Task, step: _Step) -> Tensor | None:
        """Receive a value's gradients from all stages that used it, and sum them in a fixed order."""
        if name not in step.differentiable:
            return None
        messages = [
            MessageKey(name, consumer, task.stage, task.microbatch, back=True)
            for consumer in self._consumers[name]
        ]
        gradients = [gradient for message in messages if (gradient := self._links.take(message)) is not None]
        return sum(gradients[1:], start=gradients[0]) if gradients else None

    def _forward(self, task: Task, step: _Step, values: list[Any]) -> None:
        _, number, microbatch = task
        stage = self.stages[number]
        last = microbatch == len(step.batches) - 1
        keep = not recomputes_activations(self._checkpointing, last)
        # The seed depends only on the step and the micro-batch, so a recomputation draws the same dropout.
        outputs = stage.forward(microbatch, values, key(step.seed, microbatch), keep=keep)
        for name, value in zip(stage.part.gives, outputs, strict=True):
            for consumer in self._consumers[name]:
                self._links.put(MessageKey(name, number, consumer, microbatch), value)
        if number == len(self.stages) - 1:
            self._compute_loss(microbatch, step)

    def _compute_loss(self, microbatch: int, step: _Step) -> None:
        """Compute a micro-batch's loss, and send its gradients to the stages that produced the outputs."""
        loss_stage = len(self.stages)
        values = {name: self._receive_value(name, loss_stage, microbatch, step) for name in self._returned}
        # Detaching ends the loss's backward pass at the outputs. Their gradients are then sent like any
        # other, and each stage continues when its schedule says so.
        leaves = {
            name: value.detach().to(self.stages[-1].device).requires_grad_(name in step.differentiable)
            if isinstance(value, Tensor)
            else value
            for name, value in values.items()
        }
        loss = step.loss(leaves, microbatch)
        torch.autograd.backward(loss)
        step.losses[microbatch] = loss.detach().to(self.stages[-1].device)

        for name in self._returned:
            if name in step.differentiable and name in self._producer:
                message = MessageKey(name, loss_stage, self._producer[name], microbatch, back=True)
                self._links.put(message, leaves[name].grad)

    def _backward(self, task: Task, step: _Step, gradients: list[Tensor | None]) -> None:
        kind, number, microbatch = task
        stage = self.stages[number]
        input_gradients = stage.backward(microbatch, gradients)
        for name, gradient in zip(stage.part.takes, input_gradients, strict=True):
            if name in step.differentiable and name in self._producer:
                self._links.put(
                    MessageKey(name, number, self._producer[name], microbatch, back=True), gradient
                )
        # The earlier stages wait only for the inputs' gradients, so those are sent first. An INPUTS task
        # leaves the weights' gradients to a later WEIGHTS task, which fills time that would be idle.
        if kind == TaskKind.BACKWARD:
            stage.weights(microbatch)


def _out_of_memory_message(number: int, stage: Stage) -> str:
    return (
        f"stage {number} ({stage.part.name}) does not fit on {stage.device}: use parallel.checkpointing: "
        "always, more micro-batches, a smaller batch, or more stages (hpc-fl plan says what each needs)"
    )
