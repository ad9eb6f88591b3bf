"""How a model is divided: which layers each stage has, and what that is expected to take."""

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import accumulate
from random import Random
from statistics import mean
from typing import Final, Literal, NamedTuple

import numpy as np
import torch
from torch import nn

from hpc_fl.comm.threads.transport import solo
from hpc_fl.comm.transport import Transport
from hpc_fl.errors import ConfigError
from hpc_fl.parallel.balance import balance, relaxed_limits
from hpc_fl.parallel.capacity import Demand, allocated_on, fair_shares, require_fit
from hpc_fl.parallel.capture import TRACING, Arguments, Capture, capture
from hpc_fl.parallel.cut import Layer, layers_by_hand, layers_of
from hpc_fl.parallel.memory import Footprint, TensorSize, tensor_sizes
from hpc_fl.parallel.profile import Cost, measure_layers
from hpc_fl.parallel.proof import require_same
from hpc_fl.parallel.schedule import Kind, Schedule, Task, Timeline, bubble, make_schedule, timeline
from hpc_fl.parallel.shards import shardable
from hpc_fl.parallel.workers import Workers

Checkpointing = Literal["never", "except_last", "always"]
"""For which micro-batches a stage keeps only what it took, and computes the rest again before the backward
pass.
"""

_CUTS: Final = 20
_ATTEMPTS: Final = 3
_LOSS_TENSORS: Final = 4
"""The logits, the log-probabilities, and the gradients of both."""

BALANCES: Final[Mapping[str, Callable[[Cost], float]]] = {
    "time": lambda cost: cost.forward + cost.backward,
    "parameters": lambda cost: cost.parameters,
    "memory": lambda cost: cost.weights + cost.kept,
    "layers": lambda _: 1.0,
}
"""What is shared out evenly."""


@dataclass(frozen=True)
class Options:
    """``stages`` on ``devices`` (stage s on number s mod D), a batch in ``microbatches``; ``schedule``: see
    :mod:`hpc_fl.parallel.schedule`; ``balance``: of :data:`BALANCES`, unless ``cuts`` names the modules with
    which the stages after the first begin. ``deferred_batchnorm``: see :mod:`hpc_fl.parallel.batchnorm`; else
    running statistics move with each micro-batch. ``samples``: the names of the module's arguments that have
    an element for each sample, where its code does not tell. ``footprint``: what a run holds besides
    weights and gradients.
    """

    stages: int
    devices: tuple[torch.device, ...]
    microbatches: int = 4
    schedule: str = "1f1b"
    checkpointing: Checkpointing = "never"
    balance: str = "time"
    cuts: tuple[str, ...] = ()
    deferred_batchnorm: bool = True
    samples: tuple[str, ...] = ()
    footprint: Footprint = field(default_factory=Footprint)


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
    """

    options: Options
    capture: Capture
    costs: tuple[Cost, ...]
    ends: tuple[int, ...]
    sizes: Mapping[str, TensorSize] = field(default_factory=dict)
    groups: tuple[tuple[torch.device, ...], ...] = ()
    room: Sequence[float] = ()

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
        """For a whole batch."""
        options = self.options
        return make_schedule(options.schedule, options.stages, len(options.devices), options.microbatches)

    def seconds(self, task: Task) -> float:
        """What a task is expected to take. A backward pass in two parts takes half of its time for each; one
        that computes the forward pass again takes that, too.
        """
        layers = self.stages[task.stage]
        forward, backward = sum(cost.forward for cost in layers), sum(cost.backward for cost in layers)
        last = task.microbatch == self.options.microbatches - 1
        again = keeps_little(self.options.checkpointing, last) and task.kind in (Kind.BACKWARD, Kind.INPUTS)
        share = {Kind.FORWARD: 0.0, Kind.BACKWARD: 1.0, Kind.INPUTS: 0.5, Kind.WEIGHTS: 0.5}[task.kind]
        return forward * (task.kind == Kind.FORWARD or again) + backward * share

    @cached_property
    def timeline(self) -> Timeline:
        """The step as it is expected."""
        return timeline(self.schedule, self.seconds)

    @property
    def step_seconds(self) -> float:
        """What a batch is expected to take."""
        return max(end for _, end in self.timeline.values())

    @property
    def bubble(self) -> float:
        """The share of the step in which devices wait."""
        return bubble(self.timeline, len(self.options.devices))

    def otherwise(self) -> Mapping[str, float]:
        """What a batch would take with the same layers cut into equal numbers, or anywhere."""
        layers, stages, random = len(self.costs), self.options.stages, Random(0)
        equal = tuple(round(layers * stage / stages) for stage in range(1, stages + 1))
        anywhere = [(*sorted(random.sample(range(1, layers), stages - 1)), layers) for _ in range(_CUTS)]
        seconds = [replace(self, ends=ends).step_seconds for ends in (equal, *anywhere)]
        return {"equal numbers of layers": seconds[0], "cuts at random (mean)": mean(seconds[1:])}

    def memory(self, stage: int) -> int:
        """Return the peak bytes of a stage over all of its shards."""
        return self._peak([_Place(stage)])

    @property
    def unsharded_share(self) -> float:
        """The share of the weights' bytes that tensor parallelism leaves on the first device of a stage."""
        sizes = self.sizes.values()
        return sum(one.nbytes for one in sizes if not one.sharded) / sum(one.nbytes for one in sizes)

    def device_memory(self, evaluation: Sequence[float] = ()) -> dict[tuple[int, torch.device], int]:
        """Return the peak bytes by rank in the party and device, with devices named as on this rank.

        Args:
            evaluation: The bytes of activations in each stage during an evaluation.
        """
        peaks = {key: self._peak(places, evaluation) for key, places in self._places().items()}
        first, planning = self.groups[0][0], self._planning()
        return {key: max(peak, planning * (key[1] == first)) for key, peak in peaks.items()}

    def _planning(self) -> int:
        """Return the peak bytes of a rank's first device, which runs every layer while the plan is made."""
        traced_here = self.capture.device == self.groups[0][0]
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
            device: Demand(bound(self._tensors(places)[0]), self._peak(places), allocated_on(module, device))
            for (owner, device), places in self._places().items()
            if owner == rank
        }
        require_fit(demands, sum(size.nbytes for size in self.sizes.values()), world)

    def _places(self) -> dict[tuple[int, torch.device], list[_Place]]:
        places: dict[tuple[int, torch.device], list[_Place]] = {}
        for stage in range(self.options.stages):
            rank, group = divmod(stage % len(self.options.devices), len(self.groups))
            for shard, device in enumerate(self.groups[group]):
                places.setdefault((rank, device), []).append(_Place(stage, shard, len(self.groups[group])))
        return places

    def _tensors(self, places: Sequence[_Place]) -> tuple[list[TensorSize], list[TensorSize]]:
        """Return the tensors that ``places`` store, and their copies of tied weights of earlier stages."""
        used = self.tensors
        stored, tied = list[TensorSize](), list[TensorSize]()
        for stage, shard, shards in places:
            for name in used[stage]:
                earlier = any(name in names for names in used[:stage])
                (tied if earlier else stored).append(self.sizes[name].on_shard(shard, shards))
        return stored, tied

    def _peak(self, places: Sequence[_Place], evaluation: Sequence[float] = ()) -> int:
        stored, tied = self._tensors(places)
        gradients = [size.gradient for size in (*stored, *tied)]
        backward = sum(gradients) + sum(size.nbytes for size in tied)
        # A new gradient exists briefly next to the accumulated one.
        accumulating = max(gradients, default=0) * (self.options.microbatches > 1)
        backward += accumulating + max(map(self._reused, places))
        for place in places:
            costs = [_on_shard(cost, place) for cost in self.stages[place.stage]]
            backward += sum(_activations(self.options, place.stage, costs)) - self._handover(place, costs)
        backward += max(self._temporaries(place.stage) * (place.shard == 0) for place in places)
        evaluating = (evaluation[s] / (shards if shard else 1) for s, shard, shards in places if evaluation)
        return self.options.footprint.peak(stored, backward, max(evaluating, default=0))

    def _reused(self, place: _Place) -> float:
        """Return the bytes in which autograd adds up the gradients of a weight that several layers use."""
        uses = Counter(name for cost in self.stages[place.stage] for name in cost.tensors)
        sizes = (self.sizes[name] for name, count in uses.items() if count > 1)
        # Only plain tensors are added in place.
        return max(((1 + one.sharded) * one.on_shard(*place[1:]).gradient for one in sizes), default=0)

    def _handover(self, place: _Place, costs: Sequence[Cost]) -> float:
        """Return the bytes saved if no forward pass follows the first backward pass of a stage.

        That pass frees each layer's activations while it creates the layer's gradients.
        """
        options = self.options
        frees = options.checkpointing == "never" and options.schedule != "zero_bubble"
        if not frees or _in_flight(options, place.stage) < options.microbatches:
            return 0
        seen, gradients = set[str](), []
        for cost in reversed(costs):
            sizes = (self.sizes[name].on_shard(place.shard, place.shards) for name in cost.tensors - seen)
            gradients.append(sum(size.gradient for size in sizes))
            seen |= cost.tensors
        freed = accumulate((cost.kept for cost in reversed(costs)), initial=0)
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
    return replace(cost, kept=kept, given=cost.given * (place.shard == 0))


def keeps_little(checkpointing: Checkpointing, last: bool) -> bool:
    """Whether a micro-batch, the ``last`` of its batch or not, is computed again for its backward pass."""
    return checkpointing == "always" or (checkpointing == "except_last" and not last)


def _in_flight(options: Options, stage: int) -> int:
    """Return the most micro-batches that are between their forward and backward pass in this stage."""
    devices = len(options.devices)
    tasks = make_schedule(options.schedule, options.stages, devices, options.microbatches)[stage % devices]
    finish = max(task.kind for task in tasks)
    steps = [(task.kind == Kind.FORWARD) - (task.kind == finish) for task in tasks if task.stage == stage]
    return max(accumulate(steps))


def _activations(options: Options, stage: int, costs: Sequence[Cost]) -> list[float]:
    """Return the bytes that each layer would save for the backward passes in this stage."""
    in_flight = _in_flight(options, stage)
    if options.checkpointing == "never":
        return [cost.kept * in_flight for cost in costs]
    return [cost.kept + cost.given * in_flight for cost in costs]


def make_plan(
    module: nn.Module,
    example: Arguments,
    options: Options,
    workers: Workers,
    groups: Sequence[Transport] = (),
    *,
    free: Sequence[float] | None = None,
) -> Plan:
    """Trace and measure a module, and choose the cuts that balance its stages within the free memory.

    Args:
        module: The module, which may be deferred.
        example: The arguments of a whole batch.
        options: The settings of the pipeline.
        workers: This rank's devices.
        groups: Ranks that must agree on the cuts. All of them must call this, and each rank 0 decides.
        free: The bytes available at each of ``options.devices``. A caller that passes them also calls
            :meth:`Plan.require_fit`. By default, every rank is taken to have this rank's free memory.

    Returns:
        The plan. If no cuts are expected to fit, it has those that exceed the memory least.

    Raises:
        ModelError: If the module cannot be divided, or if it cannot fit and ``free`` is not given.
        ConfigError: If the options contradict each other.
    """
    make_schedule(options.schedule, options.stages, len(options.devices), options.microbatches)
    if options.balance not in BALANCES:
        raise ConfigError(f"parallel.balance: got {options.balance!r}, expected one of {', '.join(BALANCES)}")
    if options.cuts and len(options.cuts) != options.stages - 1:
        raise ConfigError(f"parallel.cuts: {len(options.cuts)} cuts make {len(options.cuts) + 1} stages")
    with TRACING:
        found = capture(module, example, options.samples)
        layers = layers_by_hand(found, options.cuts) if options.cuts else layers_of(found)
        microbatch = found.divide(example, options.microbatches)[1][0]
        require_same(found, module, microbatch)
        costs = _costs(found, layers, module, microbatch, workers)
    sizes = tensor_sizes(module, shardable(found, module, workers.shards) if workers.sharded else ())
    places, ranks = len(options.devices), len(options.devices) // len(workers.groups)
    available = free or free_per_group(module, workers, solo()) * ranks
    room = [
        available[s % places] / len(range(s % places, options.stages, places)) for s in range(options.stages)
    ]
    plan = Plan(
        options, found, tuple(costs[0]), tuple(range(1, options.stages + 1)), sizes, workers.groups, room
    )
    if not options.cuts:
        speeds = [_total(costs[0]) / _total(costs[stage % len(costs)]) for stage in range(options.stages)]
        plan = _balanced(plan, speeds)
    for group in groups:
        agreed = np.array(plan.ends)  # ranks have measured different times
        group.broadcast(agreed)
        plan = replace(plan, ends=tuple(agreed.tolist()))
    if free is None:
        for rank in range(ranks):
            plan.require_fit(module, rank, solo())
    return plan


def _balanced(plan: Plan, speeds: Sequence[float]) -> Plan:
    """Return ``plan`` with the cuts that balance its stages within their room, or that exceed it least.

    The search adds up bytes by layer, which misses copies of tied weights and temporaries. If these make a
    stage too large, they are taken from its room and the search is repeated.
    """
    options, stages = plan.options, range(plan.options.stages)
    stored = _stored_bytes(plan.costs, plan.sizes, options.footprint)
    memory = [np.add(stored, _activations(options, stage, plan.costs)).tolist() for stage in stages]
    work, limits = list(map(BALANCES[options.balance], plan.costs)), list(plan.room)
    tried: list[tuple[float, Plan]] = []
    for _ in range(_ATTEMPTS):
        ends = balance(
            work, options.stages, speeds=speeds, memory=memory, limits=relaxed_limits(memory, limits)
        )
        plan = replace(plan, ends=ends)
        peaks = [plan.memory(stage) for stage in stages]
        excess = max(peak - room for peak, room in zip(peaks, plan.room, strict=True))
        if excess <= 0:
            return plan
        tried.append((excess, plan))
        counted = [sum(memory[stage][(0, *ends)[stage] : ends[stage]]) for stage in stages]
        limits = [plan.room[stage] - peaks[stage] + counted[stage] for stage in stages]
    return min(tried, key=lambda attempt: attempt[0])[1]


def free_per_group(module: nn.Module, workers: Workers, world: Transport) -> list[float]:
    """Return the bytes that each group of ``workers`` may use for the module. Every rank must call this."""
    devices = [device for group in workers.groups for device in group]
    shares = zip(devices, fair_shares(devices, world), strict=True)
    free = {device: share + allocated_on(module, device) / devices.count(device) for device, share in shares}
    return [len(group) * min(free[device] for device in group) for group in workers.groups]


def _stored_bytes(costs: Sequence[Cost], sizes: Mapping[str, TensorSize], footprint: Footprint) -> list[int]:
    """Return each layer's peak bytes for the tensors that no earlier layer uses."""
    seen, stored, additive = set[str](), [], replace(footprint, scratch=0)
    for cost in costs:
        stored.append(additive.peak([sizes[name] for name in cost.tensors - seen], 0))
        seen |= cost.tensors
    return stored


def _costs(
    found: Capture, layers: Sequence[Layer], module: nn.Module, example: Arguments, workers: Workers
) -> list[list[Cost]]:
    """By device, the costs of the layers; those of devices of one kind are measured once, with a device's
    threads.
    """
    kinds = [torch.cuda.get_device_name(d) if d.type == "cuda" else d.type for d in workers.devices]
    measured: dict[int, list[Cost]] = {}

    def measure(number: int) -> None:
        if kinds.index(kinds[number]) == number:
            devices = workers.groups[number][: None if workers.sharded else 1]
            measured[number] = measure_layers(found, layers, module, example, *devices)

    workers.run(measure)
    return [measured[kinds.index(kind)] for kind in kinds]


def _total(costs: Sequence[Cost]) -> float:
    return sum(cost.forward + cost.backward for cost in costs)
