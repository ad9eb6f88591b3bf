"""Partition a chain of layers into pipeline stages so that the slowest stage is as fast as possible."""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence
from itertools import accumulate
from math import inf
from typing import Final

from torch import nn

from hpc_fl.errors import ModelError, TraceError, few

_TOLERANCE: Final = 1e-9
"""The relative precision to which the slowest stage's time is minimised."""


def too_few_layers(module: nn.Module, names: Sequence[str], stages: int) -> tuple[str, str]:
    """Return the cause and the advice of the error for a model with fewer layers than ``stages``.

    Args:
        module: The model.
        names: The names of its layers, which cannot be divided any further. The model's own is "".
        stages: The number of stages.
    """
    if not names:
        return f"there are {stages} stages for a model without layers", "Use 1 stage."
    classes = {name: type(part).__name__ for name, part in module.named_modules()}
    labels = []
    for name in names:
        label = repr(name) if name else "the model's own forward()"
        if name in classes:
            label += f" ({classes[name]})"
        labels.append(label)

    if len(names) == 1:
        cause = f"there are {stages} stages for 1 layer, and {labels[0]} cannot be divided"
        return cause, "Use 1 stage, or build the model from several smaller modules."
    cause = f"there are {stages} stages for {len(names)} layers, which cannot be divided: {few(labels)}"
    return cause, f"Use {len(names)} stages at most, or build the model from more modules."


def balance(
    seconds: Sequence[float],
    stages: int,
    *,
    speeds: Sequence[float] | None = None,
    memory: Sequence[Sequence[float]] | None = None,
    limits: Sequence[float] | None = None,
) -> tuple[int, ...]:
    """Choose the stage boundaries that minimise the time of the slowest stage within memory limits.

    Among the optimal partitions, the result has the most even stages. A stage is empty only if it must be.

    Args:
        seconds: The time of each of the n layers.
        stages: The number of stages.
        speeds: The relative speed of each stage's device.
        memory: The bytes that each layer would take in each stage, of shape (stages, n).
        limits: The bytes available to each stage.

    Returns:
        For each stage, the index after its last layer.

    Raises:
        ModelError: If the layers do not fit.
        TraceError: If there are fewer layers than stages.
    """
    n = len(seconds)
    if n < stages:
        raise TraceError(f"there are more stages ({stages}) than layers ({n})", "Use fewer stages.")

    speeds = speeds or [1.0] * stages
    times = _prefix_sums(seconds)
    limits = limits or [inf] * stages
    # Without ``memory``, the times stand in for it: any numbers fit infinite limits.
    memory_sums = [_prefix_sums(row) for row in memory or [seconds] * stages]

    def greedy_ends(slowest: float) -> list[int]:
        """Return how many layers the first 0, 1, 2, ... stages can hold if none exceeds ``slowest``."""
        ends = [0]
        for speed, limit, sums in zip(speeds, limits, memory_sums, strict=True):
            in_time = bisect_right(times, times[ends[-1]] + slowest * speed)
            ends.append(min(in_time, bisect_right(sums, sums[ends[-1]] + limit)) - 1)
        return ends

    if greedy_ends(inf)[-1] < n:
        raise ModelError(_does_not_fit_message(memory or (), limits))

    # Bisect for the least time of the slowest stage with which all layers fit.
    low, high = 0.0, 2 * times[-1] / min(speeds)
    while high - low > _TOLERANCE * high:
        middle = (low + high) / 2
        if greedy_ends(middle)[-1] == n:
            high = middle
        else:
            low = middle

    # From the last stage back, start each at the allowed layer that is nearest to an even share of the time.
    max_ends = greedy_ends(high)
    slowest = high * (1 + _TOLERANCE)
    ends = [n]
    for stage in range(stages - 1, 0, -1):
        end = ends[0]
        sums = memory_sums[stage]
        # The stage must start at ``earliest`` or later to stay within its time and memory, and at ``last``
        # or earlier so that the stages before it can hold the other layers.
        earliest = max(
            bisect_left(times, times[end] - slowest * speeds[stage]),
            bisect_left(sums, sums[end] - limits[stage]),
        )
        even = times[end] * sum(speeds[:stage]) / sum(speeds[: stage + 1])
        last = min(max_ends[stage], end)
        places = range(min(earliest, last), last + 1)
        # Prefer a start that leaves this stage a layer, and one for each stage before it.
        ends.insert(0, min(places, key=lambda at: (not stage <= at < end, abs(times[at] - even))))
    return tuple(ends)


def relaxed_limits(memory: Sequence[Sequence[float]], limits: Sequence[float]) -> list[float]:
    """Raise ``limits`` in steps of 2% until the layers fit with no stage empty; see :func:`balance`."""
    memory_sums = [_prefix_sums(row) for row in memory]
    layers = len(memory[0])
    relaxed = [max(1.0, limit) for limit in limits]
    while layers >= len(limits):
        ends = [0]
        for stage, (sums, limit) in enumerate(zip(memory_sums, relaxed, strict=True), 1):
            # Take as many layers as fit, but leave one for each later stage.
            ends.append(min(bisect_right(sums, sums[ends[-1]] + limit) - 1, layers - len(limits) + stage))
        if ends[-1] == layers and len(set(ends)) == len(ends):
            break
        relaxed = [1.02 * limit for limit in relaxed]
    return relaxed


def _prefix_sums(values: Iterable[float]) -> list[float]:
    return list(accumulate(values, initial=0.0))


def _does_not_fit_message(memory: Sequence[Sequence[float]], limits: Sequence[float]) -> str:
    needed = sum(memory[0]) / 1e6
    available = sum(limits) / 1e6
    largest = max(max(row) for row in memory) / 1e6
    return (
        f"the model does not fit: its layers need {needed:.0f} MB in all and {largest:.0f} MB for the "
        f"largest, devices have {available:.0f} MB: use more stages, more micro-batches, or "
        "checkpointing: always"
    )
