"""Finite-time topologies, which reach exact consensus after a few rounds for any number of nodes.

Takezawa, Sato, Bao, Niwa, Yamada: Beyond Exponential Graph: Communication-Efficient Topologies for
Decentralized Learning via Finite-time Convergence, NeurIPS 2023.
"""

from collections.abc import Iterable, Iterator
from dataclasses import replace
from functools import cache
from itertools import chain, zip_longest
from math import ceil, factorial, gcd, log

import numpy as np
from numpy.typing import NDArray

from hpc_fl.errors import TopologyError
from hpc_fl.gossip.topology.graph import EdgeArray, require_edges_fit
from hpc_fl.gossip.topology.matrix import MixingMatrix
from hpc_fl.gossip.topology.topology import Topology, periodic
from hpc_fl.gossip.topology.weights import rounded

Round = list[tuple[EdgeArray, float]]
"""The undirected edges of one round, in sets that have one symmetric weight each."""
NodeSets = NDArray[np.int64]
"""Disjoint sets of nodes (sets, nodes), which all follow the same schedule at the same time."""


def base(size: int, degree: int = 1) -> Topology:
    """Build the Base-(k+1) graph, a time-varying topology that reaches the exact mean for any size.

    Its weights are symmetric, and its period is at most 2 log_(k+1)(size) + 2 rounds.

    Args:
        size: The number of nodes.
        degree: The maximum number of neighbours per round, k.

    Returns:
        A periodic topology with its own weights.

    Raises:
        TopologyError: If ``size`` or ``degree`` is below 1.
    """
    weights = tuple(_matrix(size, round_) for round_ in _rounds(size, degree))
    return replace(periodic("base", size, [matrix.graph() for matrix in weights]), given=weights)


def base_edges(size: int, degree: int = 1) -> list[EdgeArray]:
    """Return the edges of each round of :func:`base`, in both directions."""
    no_edges = np.empty((2, 0), np.int64)
    return [
        np.hstack([no_edges, *(edges for pairs, _ in round_ for edges in (pairs, pairs[::-1]))])
        for round_ in _rounds(size, degree)
    ]


def _rounds(size: int, degree: int) -> list[Round]:
    if size < 1 or degree < 1:
        raise TopologyError(f"base: {size} nodes of degree {degree}; 1 or more of both expected")
    radix = min(degree + 1, max(size, 2))
    require_edges_fit("base", size, size * (radix - 1), ceil(log(size, radix)))  # the shortest period

    # size = smooth * rest, where ``smooth`` holds all prime factors up to ``radix``. A high power of radix!
    # contains each of those primes often enough, and taking it modulo ``size`` does not change the gcd.
    smooth = gcd(size, pow(factorial(radix), size.bit_length(), size))
    blocks = np.arange(size).reshape(smooth, -1)  # (smooth, rest)

    # Average within each block and then across the blocks, or all nodes at once if that takes no longer.
    in_two_phases = _simple_base(blocks, radix) + _hyper_hypercube(blocks.T, radix)
    in_one_phase = _simple_base(blocks.reshape(1, size), radix)
    return min(in_one_phase, in_two_phases, key=len) or [[]]  # A single node has one round without edges.


def _pairs(first: NDArray[np.int64], second: NDArray[np.int64]) -> EdgeArray:
    return np.stack(np.broadcast_arrays(first, second)).reshape(2, -1)


def _hyper_hypercube(nodes: NodeSets, radix: int) -> list[Round]:
    """Arrange the nodes in a box with sides of at most ``radix``, and average along one axis per round."""
    rounds = []
    step = 1
    for side in _sides(nodes.shape[1], radix):
        # Nodes that differ only along axis 1 form a line of the box, in which all pairs are joined.
        lines = nodes.reshape(-1, side, step)
        lower, upper = np.triu_indices(side, 1)
        rounds.append([(_pairs(lines[:, lower], lines[:, upper]), 1 / side)])
        step *= side
    return rounds


def _simple_base(nodes: NodeSets, radix: int) -> list[Round]:
    """Return the rounds of the simple Base graph.

    The digits of the node count in base ``radix`` divide the nodes into parts of ``digit * width`` nodes,
    where ``width`` is a power of the base. Each part first averages internally. Then each part, largest
    first, exchanges with all smaller ones: every node of those pairs with one node in each block of
    ``width``. The weight makes the mean of each block, and of the smaller parts together, equal the global
    mean. The blocks average internally while the next part exchanges.
    """
    parts = list(_parts(nodes, radix))
    # A track is a list of rounds. All tracks start in round 0, and run at the same time.
    tracks = [_hyper_hypercube(part, radix) for part, _, _ in parts]
    start = max(map(len, tracks), default=0)
    for order, (part, width, smaller) in enumerate(parts[:-1]):
        share = width / (part.shape[1] + smaller.shape[1])
        blocks = part.reshape(len(part), -1, width)  # (sets, digit, width)
        meeting = [(_pairs(blocks[:, :, : smaller.shape[1]], smaller[:, None]), share)]
        waiting = [Round() for _ in range(start + order)]
        tracks.append([*waiting, meeting, *_hyper_hypercube(blocks.reshape(-1, width), radix)])
    return _merge_rounds(tracks)


def _parts(nodes: NodeSets, radix: int) -> Iterator[tuple[NodeSets, int, NodeSets]]:
    """Yield (nodes, power of the base, remaining nodes) for each non-zero digit, highest first."""
    while size := nodes.shape[1]:
        width = 1
        while width * radix <= size:
            width *= radix
        count = size // width * width
        yield nodes[:, :count], width, nodes[:, count:]
        nodes = nodes[:, count:]


@cache
def _sides(count: int, radix: int) -> tuple[int, ...]:
    """Return the fewest factors from 2 to ``radix`` whose product is ``count``. Such factors must exist."""
    factorisations = (
        (side, *_sides(count // side, radix)) for side in range(2, radix + 1) if count % side == 0
    )
    return min(factorisations, key=len) if count > 1 else ()


def _merge_rounds(tracks: Iterable[list[Round]]) -> list[Round]:
    """Merge the schedules of disjoint sets of nodes so that they run concurrently."""
    return [list(chain.from_iterable(concurrent)) for concurrent in zip_longest(*tracks, fillvalue=Round())]


def _matrix(size: int, round_: Round) -> MixingMatrix:
    rows: list[dict[int, float]] = [{} for _ in range(size)]
    for pairs, share in round_:
        weight = rounded(share)
        for a, b in pairs.T.tolist():
            rows[a][b] = rows[b][a] = weight
    return MixingMatrix.from_others(rows)
