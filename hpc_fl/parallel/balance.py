"""Where to cut a chain of layers so that the slowest stage is as fast as it can be."""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence
from itertools import accumulate
from math import inf
from typing import Final

from hpc_fl.errors import ModelError

_EXACT: Final = 1e-9
"""Relative: how near the slowest stage is to the best possible."""


def balance(
    seconds: Sequence[float],
    stages: int,
    *,
    speeds: Sequence[float] | None = None,
    memory: Sequence[Sequence[float]] | None = None,
    limits: Sequence[float] | None = None,
) -> tuple[int, ...]:
    """The ends of the stages, (stages,): stage s holds the layers from the end of the one before it to its
    own.

    ``seconds`` (n,): of each layer; ``speeds`` (stages,): how much faster each stage's device is. ``memory``
    (stages, n): the bytes that a layer takes in each stage, ``limits`` (stages,): the bytes that there are.

    The result has the smallest possible time of the slowest stage. Of all such results it is one whose stages
    are as even as they can be; a stage is empty only where it has to be. Raises :class:`ModelError` where the
    layers do not fit, or are fewer than the stages.
    """
    n = len(seconds)
    if n < stages:
        raise ModelError(f"{stages} stages for {n} layers that can be separated: use {n} stages at most")
    speeds, times = speeds or [1.0] * stages, _sums(seconds)
    limits, held = limits or [inf] * stages, [_sums(of) for of in memory or [seconds] * stages]

    def reached(slowest: float) -> list[int]:
        """The layers that the first 0, 1, 2, ... stages hold at most, if none takes longer than that."""
        ends = [0]
        for speed, limit, sums in zip(speeds, limits, held, strict=True):
            in_time = bisect_right(times, times[ends[-1]] + slowest * speed)
            ends.append(min(in_time, bisect_right(sums, sums[ends[-1]] + limit)) - 1)
        return ends

    if reached(inf)[-1] < n:
        raise ModelError(_too_large(memory or (), limits))
    low, high = 0.0, 2 * times[-1] / min(speeds)
    while high - low > _EXACT * high:
        middle = (low + high) / 2
        low, high = (low, middle) if reached(middle)[-1] == n else (middle, high)
    most, slowest = reached(high), high * (1 + _EXACT)
    ends = [n]
    for stage in range(stages - 1, 0, -1):
        end, sums = ends[0], held[stage]
        least = max(
            bisect_left(times, times[end] - slowest * speeds[stage]),
            bisect_left(sums, sums[end] - limits[stage]),
        )
        even = times[end] * sum(speeds[:stage]) / sum(speeds[: stage + 1])
        last = min(most[stage], end)
        places = range(min(least, last), last + 1)
        ends.insert(0, min(places, key=lambda at: (not stage <= at < end, abs(times[at] - even))))
    return tuple(ends)


def relaxed_limits(memory: Sequence[Sequence[float]], limits: Sequence[float]) -> list[float]:
    """Raise ``limits`` in steps of 2% until the layers fit with no stage empty; see :func:`balance`."""
    held, layers = [_sums(row) for row in memory], len(memory[0])
    relaxed = [max(1.0, limit) for limit in limits]
    while layers >= len(limits):
        ends = [0]
        for stage, (sums, limit) in enumerate(zip(held, relaxed, strict=True), 1):
            ends.append(min(bisect_right(sums, sums[ends[-1]] + limit) - 1, layers - len(limits) + stage))
        if ends[-1] == layers and len(set(ends)) == len(ends):
            break
        relaxed = [1.02 * limit for limit in relaxed]
    return relaxed


def _sums(values: Iterable[float]) -> list[float]:
    return list(accumulate(values, initial=0.0))


def _too_large(memory: Sequence[Sequence[float]], limits: Sequence[float]) -> str:
    needed, there = sum(memory[0]) / 1e6, sum(limits) / 1e6
    largest = max(max(row) for row in memory) / 1e6
    return (
        f"the model does not fit: its layers need {needed:.0f} MB in all and {largest:.0f} MB for the "
        f"largest, devices have {there:.0f} MB: use more stages, more micro-batches, or checkpointing: always"
    )
