"""Collectives of host memory whose messages pass through other ranks.

The trees and the allgather take about log2 P messages per rank. Bruck, Ho, Kipnis, Upfal, Weathersby:
Efficient Algorithms for All-to-All Communications in Multiport Message-Passing Systems, IEEE TPDS 1997.

Each collective is a generator that yields the future of a receive, and is resumed when that has completed.
"""

from collections.abc import Sequence
from concurrent.futures import Future
from itertools import accumulate
from typing import Any, Final, Protocol, TypeAlias

import numpy as np
from numpy.typing import NDArray

from hpc_fl.comm.torch.steps import Steps

Array: TypeAlias = NDArray[Any]

_SEGMENT_BYTES: Final = 1 << 20
_IN_FLIGHT: Final = 2
"""The segments that a rank sends ahead, as in gloo. More would leave the cache before they are read."""


class Relay(Protocol):
    """The messages of one collective. A peer's number is taken modulo ``size``."""

    rank: int
    size: int

    def send(self, data: Array, dest: int) -> None:
        """Start a send. ``data`` must not change before the peer has read it, or the collective ends."""

    def receive(self, target: Array, source: int) -> Future[Any]:
        """Start receiving exactly ``target``."""


def allgather(relay: Relay, mine: Array, counts: Sequence[int], out: Array) -> Steps:
    """Write the ranks' arrays of ``counts`` elements to ``out``. Each step doubles what a rank holds."""
    rank = relay.rank
    size = relay.size

    # `rotated` holds the arrays of ranks rank, rank + 1, ..., of which the first `held` have arrived.
    held = 1
    ends = list(accumulate([*counts[rank:], *counts[:rank]], initial=0))
    rotated = np.empty_like(out)
    rotated[: mine.size] = mine
    while held < size:
        incoming = min(held, size - held)
        arrival = relay.receive(rotated[ends[held] : ends[held + incoming]], rank + held)
        relay.send(rotated[: ends[incoming]], rank - held)
        yield arrival
        held += incoming

    wrap = ends[size - rank]  # where rank 0's array begins
    out[out.size - wrap :] = rotated[:wrap]
    out[: out.size - wrap] = rotated[wrap:]


def _children(place: int, size: int) -> list[int]:
    """Return the distances to a place's children in a binomial tree. Each child's subtree follows it."""
    # place & -place is the lowest set bit, which is the distance to the parent. The root has none.
    subtree_size = min(place & -place or size, size - place)
    return [1 << level for level in range((subtree_size - 1).bit_length())]


def gather(relay: Relay, mine: Array, out: Array | None, root: int) -> Steps:
    """Write the ranks' arrays of one length to ``out`` of ``root``, along a binomial tree."""
    place = (relay.rank - root) % relay.size  # this rank's number in a tree whose root is 0
    parent_distance = place & -place  # the lowest set bit, and 0 for the root
    subtree_size = min(parent_distance or relay.size, relay.size - place)

    # Row i is the array of place + i. The child at distance `step` brings at most `step` rows.
    rows = np.empty((subtree_size, mine.size), mine.dtype)
    rows[0] = mine
    for step in _children(place, relay.size):
        yield relay.receive(rows[step : 2 * step], relay.rank + step)
    if out is None:
        relay.send(rows, relay.rank - parent_distance)
    else:
        out[:] = np.roll(rows, root, 0).reshape(-1)  # from the order of places to that of ranks


def tree_allreduce(relay: Relay, array: Array, combine: np.ufunc) -> Steps:
    """Reduce a short array in place, towards rank 0 along a binomial tree and back."""
    rank = relay.rank
    term = np.empty_like(array)
    children = _children(rank, relay.size)
    for step in children:
        yield relay.receive(term, rank + step)
        _combine(combine, array, term)
    if rank:
        parent = rank - (rank & -rank)  # the rank without its lowest set bit
        relay.send(array, parent)
        yield relay.receive(array, parent)
    for step in reversed(children):
        relay.send(array, rank + step)


def ring_allreduce(relay: Relay, array: Array, combine: np.ufunc) -> Steps:
    """Reduce a long array in place, in segments of at most 1 MB.

    The chunks and the direction are those of gloo's ring, so that a sum is bitwise that of plain DDP.
    """
    rank = relay.rank
    size = relay.size
    # The array has `per_rank` segments of `length` elements for each rank. -(-a // b) rounds a / b up.
    per_rank = max(_IN_FLIGHT, -(-array.nbytes // (_SEGMENT_BYTES * size)))
    length = -(-array.size // (per_rank * size))

    # The first half of the steps is a reduce-scatter, and the second half an allgather.
    total_steps = 2 * (size - 1) * per_rank
    term = np.empty(length, array.dtype)

    def segment(number: int) -> Array:
        """Return the segment of send ``number``, which is that of receive ``number - per_rank``."""
        start = ((rank + 1) * per_rank + number) % (size * per_rank) * length
        return array[start : start + length]

    # Segments move towards the lower ranks. A rank passes on each segment after it has received it.
    for number in range(_IN_FLIGHT):
        relay.send(segment(number), rank - 1)
    for number in range(total_steps):
        arriving = segment(number + per_rank)
        if number < total_steps // 2:
            yield relay.receive(term[: arriving.size], rank + 1)
            _combine(combine, arriving, term[: arriving.size])
        else:
            yield relay.receive(arriving, rank + 1)
        if number + _IN_FLIGHT < total_steps:
            relay.send(segment(number + _IN_FLIGHT), rank - 1)


def _combine(combine: np.ufunc, total: Array, term: Array) -> None:
    with np.errstate(all="ignore"):  # Infinities and NaNs are ordinary values here.
        combine(total, term, out=total)
