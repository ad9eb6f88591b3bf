"""A step of a model in stages: each device works off its list of tasks, and waits for what others make.

::

    stage 0  --h-->  stage 1  --h-->  loss         values go forward, a parcel for every stage that takes them
       '-------skip-----^  '---------'             gradients come back, a parcel for every value taken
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
from hpc_fl.errors import ConfigError, ModelError
from hpc_fl.multidevice import place_like
from hpc_fl.parallel.links import Links, Parcel, RankLinks
from hpc_fl.parallel.operations import add_gradient
from hpc_fl.parallel.ownership import TensorOwnership
from hpc_fl.parallel.plan import Checkpointing, keeps_little
from hpc_fl.parallel.schedule import Kind, Schedule, Task, make_schedule
from hpc_fl.parallel.stage import Stage
from hpc_fl.parallel.workers import Workers
from hpc_fl.rng import key

Loss = Callable[[dict[str, Any], int], Tensor]
"""The loss of a micro-batch by its number, a scalar, given the values that the module returns, by name."""


@dataclass(frozen=True)
class _Step:
    """What a step is given, and by micro-batch what it finds. ``batches``: the values of the call by name;
    ``differentiable``: the names of those values that gradients come back through; ``seed``: of random
    numbers.
    """

    batches: Sequence[Mapping[str, Any]]
    loss: Loss
    differentiable: frozenset[str]
    seed: int
    losses: dict[int, Tensor] = field(default_factory=dict)
    measured: dict[Task, tuple[float, float]] = field(default_factory=dict)


class Pipeline:
    """The ``stages`` of ``module`` on the devices of ``workers``, run by the ``schedule`` of that name.
    ``returned``: the names of the values that the module returns; the loss takes them like one stage more.

    ``party``: the ranks that share the stages, each with as many devices; None: this one has them all. Every
    rank of the party must make the same pipeline, and the same calls.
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
    ) -> None:
        self.stages, self.workers, self._returned, self._party = stages, workers, returned, party
        self._schedule, self._checkpointing = schedule, checkpointing
        self._maker = {name: number for number, stage in enumerate(stages) for name in stage.part.gives}
        takes = [*(stage.part.takes for stage in stages), returned]
        self._takers = {name: [n for n, taken in enumerate(takes) if name in taken] for name in self._maker}
        if party is not None and len(workers.devices) > 1 and not party.concurrent:
            raise ConfigError(
                "parallel.devices: a multi-rank party with several devices per rank needs "
                f"MPI_THREAD_MULTIPLE, but {party.name} was initialised without it. Use one device per rank."
            )
        ranks, mine = (1, 0) if party is None else (party.size, party.rank)
        self._devices, own = ranks * len(workers.devices), len(workers.devices)
        self.rank, self._first = mine, mine * own
        rank_of = [number % self._devices // own for number in range(len(stages))]
        self.here = [stage for stage, rank in zip(stages, rank_of, strict=True) if rank == mine]
        """The stages of this rank."""
        streams = [
            (name, self._maker[name], taker) for name, takers in self._takers.items() for taker in takers
        ]
        uses = [(rank, stage.part.named) for rank, stage in zip(rank_of, stages, strict=True)]
        self.ownership = TensorOwnership(
            module, uses, party, tag=2 * len(streams)
        )  # the links use the tags below
        self.owner = self.ownership.owners
        self._last = rank_of[-1]
        on = [*(stage.device for stage in stages), stages[-1].device]
        self._links = Links(on) if party is None else RankLinks(on, party, [*rank_of, self._last], streams)
        self.measured: dict[Task, tuple[float, float]] = {}
        """When each task of this rank's last step began and ended, in seconds; waiting for its needs is
        apart.
        """

    def step(
        self, batches: Sequence[Mapping[str, Any]], loss: Loss, differentiable: frozenset[str]
    ) -> Tensor:
        """The sum of the losses of all micro-batches; its gradients are added to those of the parameters in
        this rank's stages. For the arguments see :class:`_Step`; they must be the same on all ranks of the
        party.
        """
        step = _Step(batches, loss, differentiable, int(self._same(torch.randint(1 << 62, (1,)), 0)))
        schedule = make_schedule(self._schedule, len(self.stages), self._devices, len(batches))
        self.ownership.send_tied_weights()
        for stage in self.here:
            stage.begin(differentiable)
        casts = [kind for kind in ("cpu", "cuda") if torch.is_autocast_enabled(kind)]
        work = partial(self._work, {kind: torch.get_autocast_dtype(kind) for kind in casts}, schedule, step)
        try:
            self.workers.run(work)
        finally:
            self._links.end()
        self._end()
        self.measured = step.measured
        losses = [step.losses[number] for number in range(len(batches)) if number in step.losses]
        return self._same(torch.stack(losses).sum() if losses else torch.zeros(()), self._last)

    @property
    def waiting(self) -> float:
        """The share of the last step, from 0 to 1, in which this rank's devices waited."""
        begins, ends = zip(*self.measured.values(), strict=True)
        whole = len(self.workers.devices) * (max(ends) - min(begins))
        return float(1 - (sum(ends) - sum(begins)) / whole)

    def _same(self, value: Tensor, root: int) -> Tensor:
        """The number of the party's rank ``root``, on all of its ranks."""
        if self._party is None:
            return value
        number = (
            value.detach().to("cpu", torch.float64 if value.is_floating_point() else torch.int64).reshape(1)
        )
        self._party.broadcast(number, root)
        return number[0]

    @torch.no_grad()
    def _end(self) -> None:
        """Adds the gradients that stages have of copies to those of the parameters. Where stages of several
        ranks use a parameter, the one that trains it gets the sum of all.
        """
        found: dict[str, Tensor] = {}
        for stage in self.here:
            for name, its in stage.end():
                gradient = place_like(its, stage.tensor(name))
                found[name] = found[name].add_(gradient) if name in found else gradient
        self.ownership.sum_tied_gradients(found)
        for name, gradient in found.items():
            add_gradient(self.stages[0].tensor(name), gradient)

    def _work(self, casts: Mapping[str, torch.dtype], schedule: Schedule, step: _Step, device: int) -> None:
        """What one device does in a step; ``casts``: the caller's autocast, which threads do not inherit."""
        do: dict[Kind, Callable[[Task, _Step, list[Any]], None]] = {
            Kind.FORWARD: self._forward,
            Kind.BACKWARD: self._backward,
            Kind.INPUTS: self._backward,
            Kind.WEIGHTS: lambda task, _, __: self.stages[task.stage].weights(task.microbatch),
        }
        with ExitStack() as entered:
            entered.push(lambda _, error, __: self._links.fail() if error else None)
            for kind, dtype in casts.items():
                entered.enter_context(torch.autocast(kind, dtype))
            for task in schedule[self._first + device]:
                given = self._awaited(task, step)
                begin = time.perf_counter()
                try:
                    do[task.kind](task, step, given)
                except torch.OutOfMemoryError as error:
                    raise ModelError(_too_large(task.stage, self.stages[task.stage])) from error
                step.measured[task] = begin, time.perf_counter()

    def _awaited(self, task: Task, step: _Step) -> list[Any]:
        """The values, or the gradients, that the task needs, once they are there."""
        part = self.stages[task.stage].part
        if task.kind == Kind.FORWARD:
            return [self._value(name, task.stage, task.microbatch, step) for name in part.takes]
        if task.kind == Kind.WEIGHTS:
            return []
        return [self._gradient(name, task, step) for name in part.gives]

    def _value(self, name: str, stage: int, microbatch: int, step: _Step) -> Any:
        maker = self._maker.get(name)
        if maker is None:
            return step.batches[microbatch][name]
        return self._links.take(Parcel(name, maker, stage, microbatch))

    def _gradient(self, name: str, task: Task, step: _Step) -> Tensor | None:
        """The sum of the gradients from all that took the value, always in the same order."""
        if name not in step.differentiable:
            return None
        parcels = [
            Parcel(name, taker, task.stage, task.microbatch, back=True) for taker in self._takers[name]
        ]
        came = [gradient for parcel in parcels if (gradient := self._links.take(parcel)) is not None]
        return sum(came[1:], start=came[0]) if came else None

    def _forward(self, task: Task, step: _Step, values: list[Any]) -> None:
        _, number, microbatch = task
        stage, last = self.stages[number], microbatch == len(step.batches) - 1
        keep = not keeps_little(self._checkpointing, last)
        given = stage.forward(microbatch, values, key(step.seed, microbatch), keep=keep)
        for name, value in zip(stage.part.gives, given, strict=True):
            for taker in self._takers[name]:
                self._links.put(Parcel(name, number, taker, microbatch), value)
        if number == len(self.stages) - 1:
            self._lose(microbatch, step)

    def _lose(self, microbatch: int, step: _Step) -> None:
        """The loss of a micro-batch, and its gradients at what the module returns."""
        after = len(self.stages)
        values = {name: self._value(name, after, microbatch, step) for name in self._returned}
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
            if name in step.differentiable and name in self._maker:
                parcel = Parcel(name, after, self._maker[name], microbatch, back=True)
                self._links.put(parcel, leaves[name].grad)

    def _backward(self, task: Task, step: _Step, gradients: list[Tensor | None]) -> None:
        kind, number, microbatch = task
        stage = self.stages[number]
        found = stage.backward(microbatch, gradients)
        for name, gradient in zip(stage.part.takes, found, strict=True):
            if name in step.differentiable and name in self._maker:
                self._links.put(Parcel(name, number, self._maker[name], microbatch, back=True), gradient)
        if kind == Kind.BACKWARD:
            stage.weights(microbatch)


def _too_large(number: int, stage: Stage) -> str:
    return (
        f"stage {number} ({stage.part.name}) does not fit on {stage.device}: use parallel.checkpointing: "
        "always, more micro-batches, a smaller batch, or more stages (hpc-fl plan says what each needs)"
    )
