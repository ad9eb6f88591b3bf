"""The plan of a pipeline: the layers of each stage, and their expected time and memory."""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import accumulate
from random import Random
from statistics import mean
from typing import Final, NamedTuple

import torch
from torch import nn

from hpc_fl.comm.transport import Transport
from hpc_fl.parallel.capacity import Demand, allocated_on, require_fit, with_host_demand
from hpc_fl.parallel.memory import TensorSize
from hpc_fl.parallel.options import Checkpointing, PipelineOptions
from hpc_fl.parallel.traced.capture import Capture
from hpc_fl.parallel.traced.profile import Cost
from hpc_fl.parallel.traced.schedule import (
    Schedule,
    Task,
    TaskKind,
    Timeline,
    bubble,
    make_schedule,
    timeline,
)

_RANDOM_PARTITIONS: Final = 20
_LOSS_TENSORS: Final = 4
"""The logits, the log-probabilities, and the gradients of both."""


class _DeviceTensors(NamedTuple):
    """The tensors that a device stores, and its copies of tied weights of earlier stages."""

    stored: list[TensorSize]
    tied: list[TensorSize]


class _Place(NamedTuple):
    """The part of a stage on one of its devices."""

    stage: int
    shard: int = 0
    shards: int = 1


@dataclass(frozen=True)
class Plan:
    """The division of a model into pipeline stages.

    Attributes:
        options: The settings of the pipeline.
        capture: The traced model.
        costs: The cost of each layer for one micro-batch.
        ends: The index after the last layer of each stage.
        sizes: The sizes of the module's tensors by name.
        groups: This rank's devices, one group of shards for each of its places in ``options.devices``.
        room: Each stage's share of the free bytes on its devices.
        enlarged: If the default micro-batches were enlarged for BatchNorm, their size and their usual number.
    """

    options: PipelineOptions
    capture: Capture
    costs: tuple[Cost, ...]
    ends: tuple[int, ...]
    sizes: Mapping[str, TensorSize] = field(default_factory=dict)
    groups: tuple[tuple[torch.device, ...], ...] = ()
    room: Sequence[float] = ()
    enlarged: tuple[int, int] | None = None

    @cached_property
    def stages(self) -> list[tuple[Cost, ...]]:
        """The layers of each stage."""
        return [self.costs[begin:end] for begin, end in zip((0, *self.ends), self.ends, strict=False)]

    @cached_property
    def tensors(self) -> list[frozenset[str]]:
        """The names of the parameters and buffers that each stage uses."""
        return [frozenset(name for cost in layers for name in cost.tensors) for layers in self.stages]

    @cached_property
    def schedule(self) -> Schedule:
        """The task order of each device for one batch."""
        options = self.options
        return make_schedule(options.schedule, options.stages, len(options.devices), options.microbatches)

    def seconds(self, task: Task) -> float:
        """Return a task's expected time, including any recomputed forward pass.

        If the backward pass is split into input and weight gradients, each takes half of its time.
        """
        layers = self.stages[task.stage]
        forward = sum(cost.forward for cost in layers)
        backward = sum(cost.backward for cost in layers)
        last = task.microbatch == self.options.microbatches - 1
        starts_backward = task.kind in (TaskKind.BACKWARD, TaskKind.INPUTS)
        recomputes = recomputes_activations(self.options.checkpointing, last) and starts_backward
        runs_forward = task.kind == TaskKind.FORWARD or recomputes
        shares = {TaskKind.FORWARD: 0.0, TaskKind.BACKWARD: 1.0, TaskKind.INPUTS: 0.5, TaskKind.WEIGHTS: 0.5}
        return (forward if runs_forward else 0.0) + backward * shares[task.kind]

    @cached_property
    def timeline(self) -> Timeline:
        """The expected start and end of each task in one step."""
        return timeline(self.schedule, self.seconds)

    @property
    def step_seconds(self) -> float:
        """The expected time of one batch."""
        return max(end for _, end in self.timeline.values())

    @property
    def bubble(self) -> float:
        """The pipeline bubble: the expected fraction of a step during which devices are idle."""
        return bubble(self.timeline, len(self.options.devices))

    def alternative_step_seconds(self) -> Mapping[str, float]:
        """Return the expected step time with equally many layers per stage, and with random cuts."""
        layers = len(self.costs)
        stages = self.options.stages
        random = Random(0)
        equal = tuple(round(layers * stage / stages) for stage in range(1, stages + 1))
        anywhere = [
            (*sorted(random.sample(range(1, layers), stages - 1)), layers) for _ in range(_RANDOM_PARTITIONS)
        ]
        seconds = [replace(self, ends=ends).step_seconds for ends in (equal, *anywhere)]
        return {"equal numbers of layers": seconds[0], "cuts at random (mean)": mean(seconds[1:])}

    def memory(self, stage: int) -> int:
        """Return the peak bytes of a stage over all of its shards."""
        return self._peak([_Place(stage)])

    @property
    def unsharded_share(self) -> float:
        """The share of the weights' bytes that tensor parallelism leaves on the first device of a stage."""
        sizes = self.sizes.values()
        return sum(size.nbytes for size in sizes if not size.sharded) / sum(size.nbytes for size in sizes)

    def device_memory(self, evaluation: Sequence[float] = ()) -> dict[tuple[int, torch.device], int]:
        """Return the peak bytes by rank in the party and device, with devices named as on this rank.

        Args:
            evaluation: The bytes of activations in each stage during an evaluation.
        """
        peaks = {key: self._peak(places, evaluation) for key, places in self._places().items()}
        # Planning runs on each rank's first device, and may set its peak.
        first = self.groups[0][0]
        planning = self._planning()
        return {
            (rank, device): max(peak, planning if device == first else 0)
            for (rank, device), peak in peaks.items()
        }

    def _planning(self) -> int:
        """Return the peak bytes of a rank's first device, which runs every layer while the plan is made."""
        traced_here = self.capture.device == self.groups[0][0]
        # The checks of the trace load the largest tensor whole. Measuring loads one layer at a time.
        peak = max(size.nbytes + size.gradient for size in self.sizes.values()) * traced_here
        place = _Place(0, 0, len(self.groups[0]))
        for cost in self.costs:
            sizes = (self.sizes[name].on_shard(0, place.shards) for name in cost.tensors)
            peak = max(peak, sum(size.nbytes + size.gradient for size in sizes) + _on_shard(cost, place).kept)
        return round(peak)

    def require_fit(self, module: nn.Module, rank: int, world: Transport) -> None:
        """Check the stages of ``rank`` in its party against the free memory. Every rank must call this.

        Raises:
            ModelError: On all ranks of ``world``, if the stages of any of them cannot fit.
        """
        bound = self.options.footprint.lower_bound
        demands = {
            device: Demand(
                bound(self._tensors(places).stored), self._peak(places), allocated_on(module, device)
            )
            for (owner, device), places in self._places().items()
            if owner == rank
        }
        hosted = [places for (owner, _), places in self._places().items() if owner == rank]
        trained = sum(size.master for places in hosted for size in self._tensors(places).stored)
        weights = sum(size.nbytes for size in self.sizes.values())
        on_host = self.options.footprint.on_host * trained
        staged = self.options.footprint.staged * trained
        require_fit(with_host_demand(demands, on_host, staged), weights, world)

    def _places(self) -> dict[tuple[int, torch.device], list[_Place]]:
        """Return the parts of stages that each device holds, by rank in the party and device."""
        places: dict[tuple[int, torch.device], list[_Place]] = {}
        for stage in range(self.options.stages):
            rank, group = divmod(stage % len(self.options.devices), len(self.groups))
            for shard, device in enumerate(self.groups[group]):
                places.setdefault((rank, device), []).append(_Place(stage, shard, len(self.groups[group])))
        return places

    def _tensors(self, places: Sequence[_Place]) -> _DeviceTensors:
        used = self.tensors
        stored = list[TensorSize]()
        tied = list[TensorSize]()
        for stage, shard, shards in places:
            for name in used[stage]:
                earlier = any(name in names for names in used[:stage])
                (tied if earlier else stored).append(self.sizes[name].on_shard(shard, shards))
        return _DeviceTensors(stored, tied)

    def _peak(self, places: Sequence[_Place], evaluation: Sequence[float] = ()) -> int:
        """Return the peak bytes of a device that holds ``places``; see also :meth:`device_memory`."""
        # ``backward`` adds up what a training step needs besides the stored weights.
        stored, tied = self._tensors(places)
        gradients = [size.gradient for size in (*stored, *tied)]
        backward = sum(gradients) + sum(size.nbytes for size in tied)

        # A new gradient exists briefly next to the accumulated one.
        accumulating = max(gradients, default=0) * (self.options.microbatches > 1)
        backward += accumulating + max(map(self._reused, places))

        # Every stage keeps activations. The temporaries are on a stage's first device, and count once.
        for place in places:
            costs = [_on_shard(cost, place) for cost in self.stages[place.stage]]
            backward += sum(activation_bytes(self.options, place.stage, costs)) - self._handover(place, costs)
        backward += max(self._temporaries(place.stage) * (place.shard == 0) for place in places)

        # A stage's first device holds an evaluation's whole activations, and each other device its share.
        evaluating = (
            evaluation[stage] / (shards if shard else 1) for stage, shard, shards in places if evaluation
        )
        return self.options.footprint.peak(stored, backward, max(evaluating, default=0))

    def _reused(self, place: _Place) -> float:
        """Return the bytes in which autograd adds up the gradients of a weight that several layers use."""
        uses = Counter(name for cost in self.stages[place.stage] for name in cost.tensors)
        sizes = (self.sizes[name] for name, count in uses.items() if count > 1)
        # Autograd adds only plain tensors in place, so a sharded weight needs two such buffers.
        return max(
            (
                (2 if size.sharded else 1) * size.on_shard(place.shard, place.shards).gradient
                for size in sizes
            ),
            default=0,
        )

    def _handover(self, place: _Place, costs: Sequence[Cost]) -> float:
        """Return the bytes saved if no forward pass follows the first backward pass of a stage.

        That pass frees each layer's activations while it creates the layer's gradients.
        """
        options = self.options
        frees = options.checkpointing == "never" and options.schedule != "zero_bubble"
        if not frees or _in_flight(options, place.stage) < options.microbatches:
            return 0

        # Follow the backward pass from the last layer to the first.
        seen = set[str]()
        gradients = []
        for cost in reversed(costs):
            sizes = (self.sizes[name].on_shard(place.shard, place.shards) for name in cost.tensors - seen)
            gradients.append(sum(size.gradient for size in sizes))
            seen |= cost.tensors
        freed = accumulate((cost.kept for cost in reversed(costs)), initial=0)
        # At each layer, the gradients still to come and the activations freed so far take no memory. The
        # peak is where their sum is least.
        pairs = zip(freed, accumulate(gradients), strict=False)
        return min((sum(gradients) - created + gone for gone, created in pairs), default=0)

    def _temporaries(self, stage: int) -> int:
        """Return the bytes of the widest activation's gradient, or of the loss if that takes more."""
        loss = _LOSS_TENSORS * self.costs[-1].given if stage == self.options.stages - 1 else 0
        return max([loss, *(cost.given for cost in self.stages[stage])])


def _on_shard(cost: Cost, place: _Place) -> Cost:
    """Return the cost with the activations of one device; the first has the layer's outputs."""
    if place.shards == 1:
        return cost
    measured = len(cost.kept_by_shard) == place.shards
    kept = cost.kept_by_shard[place.shard] if measured else cost.kept // place.shards
    return replace(cost, kept=kept, given=cost.given if place.shard == 0 else 0)


def recomputes_activations(checkpointing: Checkpointing, last: bool) -> bool:
    """Return whether a micro-batch's activations are recomputed; ``last`` marks the batch's last one."""
    return checkpointing == "always" or (checkpointing == "except_last" and not last)


def _in_flight(options: PipelineOptions, stage: int) -> int:
    """Return the most micro-batches that are between their forward and backward pass in this stage."""
    devices = len(options.devices)
    tasks = make_schedule(options.schedule, options.stages, devices, options.microbatches)[stage % devices]
    # A forward task adds a micro-batch, and the schedule's last kind of task removes one.
    finish = max(task.kind for task in tasks)
    steps = [(task.kind == TaskKind.FORWARD) - (task.kind == finish) for task in tasks if task.stage == stage]
    return max(accumulate(steps))


def activation_bytes(options: PipelineOptions, stage: int, costs: Sequence[Cost]) -> list[float]:
    """Return the bytes that each layer would save for the backward passes in this stage."""
    in_flight = _in_flight(options, stage)
    if options.checkpointing == "never":
        return [cost.kept * in_flight for cost in costs]
    return [cost.kept + cost.given * in_flight for cost in costs]
