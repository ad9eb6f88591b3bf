"""Pipeline schedules: the order in which each device runs its forward and backward passes.

A step takes M micro-batches through S stages. Stage s is on device s mod D: with more stages than devices a
device holds several, which are far apart in the model (interleaved). Each device runs a list of tasks in order,
and waits until a task's inputs have arrived. With D = S = 3 and M = 4, where a backward pass takes
twice as long as a forward pass::

                 fill_drain                             1f1b                                   zero_bubble
    device 0     0 1 2 3 . . . . . . 0 0 1 1 2 2 3 3    0 1 2 . . . . 0 0 3 1 1 . 2 2 . 3 3    0 1 2 . . 0 0 3 1 1 2 2 3 3
    device 1     . 0 1 2 3 . . . 0 0 1 1 2 2 3 3 . .    . 0 1 . . 0 0 2 1 1 3 2 2 . 3 3 . .    . 0 1 . 0 2 1 0 3 2 1 3 2 3
    device 2     . . 0 1 2 3 0 0 1 1 2 2 3 3 . . . .    . . 0 0 0 1 1 1 2 2 2 3 3 3 . . . .    . . 0 0 1 1 2 2 0 3 3 1 2 3

The lists come from simulating a step with these task lengths. An idle device prefers a forward pass, unless it
is too far ahead of its backward passes. Next it prefers input gradients, which the previous stage waits for,
and last weight gradients, which no stage waits for.

Let F and B be the times of a forward and a backward pass, and W the part of B for the weight gradients. A
device idles for (S - 1)(F + B) under fill_drain and 1f1b, and for (S - 1)(F + B - 2W) under zero_bubble.
With k stages on each device, the idle time is divided by k.

Huang et al., GPipe, NeurIPS 2019 (fill_drain). Narayanan et al., PipeDream, SOSP 2019 (1f1b), and Efficient
large-scale language model training on GPU clusters, SC 2021 (interleaved). Qi et al., Zero bubble pipeline
parallelism, ICLR 2024 (zero_bubble: their ZB-H1).
"""  # noqa: E501 - three schedules side by side

from collections.abc import Callable, Iterator, Mapping
from enum import IntEnum
from functools import lru_cache
from typing import Final, NamedTuple

from hpc_fl.errors import ConfigError


class TaskKind(IntEnum):
    """The kind of a task. A device that has a choice runs the kind with the lowest value."""

    FORWARD = 0
    BACKWARD = 1
    """The gradients of a stage's inputs and of its weights."""
    INPUTS = 2
    """The gradients of its inputs alone."""
    WEIGHTS = 3
    """The gradients of its weights alone, after INPUTS."""


class Task(NamedTuple):
    """One forward or backward pass of one micro-batch in one stage."""

    kind: TaskKind
    stage: int
    microbatch: int


Schedule = tuple[tuple[Task, ...], ...]
"""The tasks of each device, in execution order."""

Timeline = Mapping[Task, tuple[float, float]]
"""When each task begins and ends, in seconds from the start of the step."""

TICKS: Final[Mapping[TaskKind, int]] = {
    TaskKind.FORWARD: 1,
    TaskKind.BACKWARD: 2,
    TaskKind.INPUTS: 1,
    TaskKind.WEIGHTS: 1,
}
"""The relative task lengths that schedules assume; they are exact for matrix products."""

ALL: Final = 1 << 62


class _Rule(NamedTuple):
    """The parameters of a schedule.

    Attributes:
        split: Whether input gradients and weight gradients are separate tasks.
        ahead: A function from (device, devices, stages per device) to the most micro-batches in flight.
    """

    split: bool
    ahead: Callable[[int, int, int], int]


def _warmup_passes(device: int, devices: int, stages_per_device: int) -> int:
    """Return the number of forward passes that a device runs before its first gradient arrives."""
    # A micro-batch has D - device stages left before it turns back, so that many can start meanwhile.
    if stages_per_device == 1:
        return devices - device
    # With several stages on a device, it first laps all devices again for each further stage.
    return 2 * (devices - device - 1) + (stages_per_device - 1) * devices + 1


SCHEDULES: Final[Mapping[str, _Rule]] = {
    # All forward passes come first, so each stage keeps the activations of all M micro-batches.
    "fill_drain": _Rule(split=False, ahead=lambda *_: ALL),
    # The same idle share, (S - 1) / (M + S - 1), but at most S micro-batches are kept.
    "1f1b": _Rule(split=False, ahead=_warmup_passes),
    # No stage waits for weight gradients, so they are put off into the time that would be idle.
    "zero_bubble": _Rule(split=True, ahead=_warmup_passes),
}


@lru_cache(maxsize=256)
def make_schedule(name: str, stages: int, devices: int, microbatches: int) -> Schedule:
    """Build the named schedule for one step.

    Raises:
        ConfigError: If the name is unknown, or ``stages`` is not a multiple of ``devices``.
    """
    if name not in SCHEDULES:
        raise ConfigError(f"parallel.schedule: got {name!r}, expected one of {', '.join(SCHEDULES)}")
    if stages % devices:
        raise ConfigError(
            f"parallel.stages: got {stages}, which {devices} devices cannot share evenly: use a multiple"
        )
    rule = SCHEDULES[name]
    stages_per_device = stages // devices
    ahead = [rule.ahead(device, devices, stages_per_device) for device in range(devices)]
    return _Simulation(stages, microbatches, ahead, split=rule.split).lists()


class _Simulation:
    """A tick-by-tick simulation of one step, which produces the task order of each device.

    ``ahead`` limits, for each device, the micro-batches that wait for their input gradients. Those that wait
    for their weight gradients are limited to ``ahead[0]``.
    """

    def __init__(self, stages: int, microbatches: int, ahead: list[int], *, split: bool) -> None:
        self._stages = stages
        self._microbatches = microbatches
        self._max_in_flight = ahead
        self._kinds = (
            (TaskKind.FORWARD, TaskKind.INPUTS, TaskKind.WEIGHTS)
            if split
            else (TaskKind.FORWARD, TaskKind.BACKWARD)
        )
        self._next = dict.fromkeys(((kind, stage) for kind in self._kinds for stage in range(stages)), 0)
        self._ends: dict[Task, int] = {}

    def lists(self) -> Schedule:
        """Run the simulation, and return the tasks of each device in the order in which they started."""
        devices = len(self._max_in_flight)
        now = 0
        lists: list[list[Task]] = [[] for _ in range(devices)]
        free = [0] * devices
        # Each pair of a kind and a stage runs once for each micro-batch, in ascending order.
        while len(self._ends) < len(self._next) * self._microbatches:
            for device in range(devices):
                ready = self._ready(device, now) if free[device] <= now else ()
                task = min(ready, key=self._preference, default=None)
                if task is not None:
                    lists[device].append(task)
                    self._next[task.kind, task.stage] += 1
                    free[device] = self._ends[task] = now + TICKS[task.kind]
            now += 1
        return tuple(map(tuple, lists))

    def _ready(self, device: int, now: int) -> Iterator[Task]:
        """Yield the tasks that the device could start now: at most one for each kind and stage."""
        stages = range(device, self._stages, len(self._max_in_flight))
        # Count the device's forward passes, its passes for input gradients, and those for weight gradients.
        begun, returned, done = (
            sum(self._next[kind, stage] for stage in stages)
            for kind in (TaskKind.FORWARD, self._kinds[1], self._kinds[-1])
        )
        # A forward pass keeps its activations until the backward pass, so these two limits bound the memory.
        may_run_forward = (
            begun - returned < self._max_in_flight[device] and begun - done < self._max_in_flight[0]
        )
        kinds = self._kinds if may_run_forward else self._kinds[1:]
        for kind in kinds:
            for stage in stages:
                task = Task(kind, stage, self._next[kind, stage])
                needed = needs(task, self._stages, self._kinds[1])
                # A task that has not started counts as ending at ALL, which is never.
                if task.microbatch < self._microbatches and all(
                    self._ends.get(before, ALL) <= now for before in needed
                ):
                    yield task

    def _preference(self, task: Task) -> tuple[int, ...]:
        """Return a sort key: by kind, then by group of D micro-batches, then by stage in pass order."""
        chunk = task.stage // len(self._max_in_flight)
        group = task.microbatch // len(self._max_in_flight)
        # Taking D micro-batches through one stage before the next keeps the other devices supplied. Gradients
        # flow the other way, so backward passes prefer the later stage.
        return task.kind, group, chunk if task.kind == TaskKind.FORWARD else -chunk, task.microbatch


def needs(task: Task, stages: int, backward: TaskKind) -> list[Task]:
    """Return the tasks that must finish before ``task``; ``backward`` is the kind with input gradients."""
    kind, stage, microbatch = task
    if kind == TaskKind.FORWARD:
        return [Task(kind, stage - 1, microbatch)] if stage else []
    if kind == TaskKind.WEIGHTS:
        return [Task(TaskKind.INPUTS, stage, microbatch)]
    # A backward pass needs its own activations, and the gradient of its outputs from the next stage.
    later = [Task(backward, stage + 1, microbatch)] if stage < stages - 1 else []
    return [Task(TaskKind.FORWARD, stage, microbatch), *later]


def timeline(schedule: Schedule, seconds: Callable[[Task], float]) -> Timeline:
    """Return the start and end time of every task if each takes ``seconds(task)``."""
    stages = 1 + max(task.stage for tasks in schedule for task in tasks)
    has_whole_backward = any(task.kind == TaskKind.BACKWARD for task in schedule[0])
    backward = TaskKind.BACKWARD if has_whole_backward else TaskKind.INPUTS

    when: dict[Task, tuple[float, float]] = {}
    left = [list(reversed(tasks)) for tasks in schedule]
    free = [0.0] * len(schedule)
    while any(left):
        before = len(when)
        for device, tasks in enumerate(left):
            while tasks and all(needed in when for needed in needs(tasks[-1], stages, backward)):
                task = tasks.pop()
                # A task starts when its device is free and its inputs exist. Transfers count as free.
                inputs = (when[needed] for needed in needs(task, stages, backward))
                begin = max([free[device], *(end for _, end in inputs)])
                free[device] = begin + seconds(task)
                when[task] = begin, free[device]
        assert len(when) > before, "the devices of this schedule wait for each other"
    return when


def bubble(when: Timeline, devices: int) -> float:
    """Return the pipeline bubble: the fraction of a step during which the devices are idle."""
    busy = sum(end - begin for begin, end in when.values())
    return 1 - busy / (devices * max(end for _, end in when.values()))
