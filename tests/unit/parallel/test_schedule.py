"""Pipeline schedules run each task once, after its dependencies, with the published bubble sizes."""

import pytest

from hpc_fl.errors import ConfigError
from hpc_fl.parallel.traced.schedule import (
    SCHEDULES,
    TICKS,
    Schedule,
    TaskKind,
    bubble,
    make_schedule,
    timeline,
)

SHAPES = [
    (1, 1, 3),
    (2, 2, 1),
    (2, 2, 8),
    (3, 3, 4),
    (4, 4, 5),
    (4, 4, 2),
    (8, 8, 16),
    (4, 2, 4),
    (8, 4, 8),
    (12, 4, 8),
    (6, 3, 5),
]
"""Stages, devices, micro-batches."""


def _length(schedule: Schedule) -> float:
    """Ticks from the first task to the end of the last."""
    return max(end for _, end in timeline(schedule, lambda task: TICKS[task.kind]).values())


def _most_kept(schedule: Schedule) -> list[int]:
    """Return, for each device, the most micro-batches whose activations it holds at once."""
    found = []
    for tasks in schedule:
        finish = max(task.kind for task in tasks)
        kept = 0
        most = 0
        for task in tasks:
            kept += (task.kind == TaskKind.FORWARD) - (task.kind == finish)
            most = max(most, kept)
        found.append(most)
    return found


@pytest.mark.parametrize("name", SCHEDULES)
@pytest.mark.parametrize(("stages", "devices", "microbatches"), SHAPES)
def test_every_task_is_done_once_on_its_device(
    name: str, stages: int, devices: int, microbatches: int
) -> None:
    schedule = make_schedule(name, stages, devices, microbatches)
    tasks = [task for tasks in schedule for task in tasks]
    kinds = 3 if name == "zero_bubble" else 2
    assert len(set(tasks)) == len(tasks) == kinds * stages * microbatches
    assert all(task.stage % devices == device for device, tasks in enumerate(schedule) for task in tasks)
    assert len(timeline(schedule, lambda _: 1.0)) == len(tasks)  # nobody waits for ever


@pytest.mark.parametrize(
    ("stages", "devices", "microbatches"), [shape for shape in SHAPES if shape[2] % shape[1] == 0]
)
def test_bubbles_are_those_of_the_papers(stages: int, devices: int, microbatches: int) -> None:
    work = 3 * microbatches * stages // devices
    forward = TICKS[TaskKind.FORWARD]
    backward = TICKS[TaskKind.BACKWARD]
    weights = TICKS[TaskKind.WEIGHTS]
    for name in ("fill_drain", "1f1b"):
        length = _length(make_schedule(name, stages, devices, microbatches))
        assert length == work + (devices - 1) * (forward + backward)
    split = _length(make_schedule("zero_bubble", stages, devices, microbatches))
    assert split == work + (devices - 1) * (forward + backward - 2 * weights)


def test_one_forward_one_backward_keeps_as_many_micro_batches_as_there_are_stages_behind() -> None:
    assert _most_kept(make_schedule("fill_drain", 4, 4, 8)) == [8, 8, 8, 8]
    assert _most_kept(make_schedule("1f1b", 4, 4, 8)) == [4, 3, 2, 1]
    assert max(_most_kept(make_schedule("zero_bubble", 4, 4, 8))) == 4


def test_bubble_is_the_idle_fraction_of_a_step() -> None:
    when = timeline(make_schedule("fill_drain", 2, 2, 3), lambda task: float(TICKS[task.kind]))
    assert bubble(when, 2) == pytest.approx(1 / 4)


def test_unknown_schedule_and_uneven_stages_are_rejected() -> None:
    with pytest.raises(ConfigError, match=r"parallel\.schedule: got 'gpipe', expected one of fill_drain"):
        make_schedule("gpipe", 2, 2, 2)
    with pytest.raises(ConfigError, match=r"parallel\.stages: got 3, which 2 devices"):
        make_schedule("1f1b", 3, 2, 2)
