"""Finite-time topologies, which reach exact consensus after a few rounds for any number of nodes.

Takezawa, Sato, Bao, Niwa, Yamada: Beyond Exponential Graph: Communication-Efficient Topologies for
Decentralized Learning via Finite-time Convergence, NeurIPS 2023.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from functools import cache
from itertools import chain, combinations, zip_longest
from math import ceil, factorial, gcd, log

from hpc_fl.errors import TopologyError
from hpc_fl.gossip.topology.graph import Edge, require_edges_fit
from hpc_fl.gossip.topology.matrix import MixingMatrix
from hpc_fl.gossip.topology.topology import Topology, periodic
from hpc_fl.gossip.topology.weights import rounded

Round = dict[Edge, float]
"""The undirected edges of one round, with their symmetric weights."""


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
    if size < 1 or degree < 1:
        raise TopologyError(f"base: {size} nodes of degree {degree}; 1 or more of both expected")
    radix, nodes = min(degree + 1, max(size, 2)), range(size)
    require_edges_fit("base", size, size * (radix - 1), ceil(log(size, radix)))  # the shortest period
    # size = smooth * rest, where ``smooth`` holds all prime factors up to ``radix``.
    smooth = gcd(size, pow(factorial(radix), size.bit_length(), size))
    rest = size // smooth
    blocks = _merge_rounds(_simple_base(nodes[first : first + rest], radix) for first in range(0, size, rest))
    across = _merge_rounds(_hyper_hypercube(nodes[first::rest], radix) for first in range(rest))
    rounds = min(_simple_base(nodes, radix), blocks + across, key=len) or [{}]
    weights = tuple(_matrix(size, round_) for round_ in rounds)
    return replace(periodic("base", size, [matrix.graph() for matrix in weights]), given=weights)


def _hyper_hypercube(nodes: Sequence[int], radix: int) -> list[Round]:
    """Arrange the nodes in a box with sides of at most ``radix``, and average along one axis per round."""
    rounds, step = [], 1
    for side in _sides(len(nodes), radix):
        corners = (i for i in range(len(nodes)) if i // step % side == 0)
        lines = (nodes[i : i + step * side : step] for i in corners)
        rounds.append({pair: 1 / side for line in lines for pair in combinations(line, 2)})
        step *= side
    return rounds


def _simple_base(nodes: Sequence[int], radix: int) -> list[Round]:
    """Return the rounds of the simple Base graph.

    The digits of the node count in base ``radix`` divide the nodes into parts of ``digit * width`` nodes,
    where ``width`` is a power of the base. Each part first averages internally. Then each part, largest
    first, exchanges with all smaller ones: every node of those pairs with one node in each block of
    ``width``. The weight makes the mean of each block, and of the smaller parts together, equal the global
    mean. The blocks average internally while the next part exchanges.
    """
    parts = list(_parts(nodes, radix))
    tracks = [_hyper_hypercube(part, radix) for part, _, _ in parts]
    start = max(map(len, tracks), default=0)
    for order, (part, width, smaller) in enumerate(parts[:-1]):
        share = width / (len(part) + len(smaller))
        blocks = [part[first : first + width] for first in range(0, len(part), width)]
        meeting = {pair: share for block in blocks for pair in zip(block, smaller, strict=False)}
        waiting = [Round() for _ in range(start + order)]
        tracks.append([*waiting, meeting, *_merge_rounds(_hyper_hypercube(block, radix) for block in blocks)])
    return _merge_rounds(tracks)


def _parts(nodes: Sequence[int], radix: int) -> Iterator[tuple[Sequence[int], int, Sequence[int]]]:
    """Yield (nodes, power of the base, remaining nodes) for each non-zero digit, highest first."""
    while nodes:
        width = 1
        while width * radix <= len(nodes):
            width *= radix
        count = len(nodes) // width * width
        yield nodes[:count], width, nodes[count:]
        nodes = nodes[count:]


@cache
def _sides(count: int, radix: int) -> tuple[int, ...]:
    """Return the fewest factors from 2 to ``radix`` whose product is ``count``. Such factors must exist."""
    found = ((side, *_sides(count // side, radix)) for side in range(2, radix + 1) if count % side == 0)
    return min(found, key=len) if count > 1 else ()


def _merge_rounds(tracks: Iterable[list[Round]]) -> list[Round]:
    """Merge the schedules of disjoint sets of nodes so that they run concurrently."""
    return [
        dict(chain.from_iterable(round_.items() for round_ in at))
        for at in zip_longest(*tracks, fillvalue={})
    ]


def _matrix(size: int, round_: Round) -> MixingMatrix:
    rows: list[dict[int, float]] = [{} for _ in range(size)]
    for (a, b), weight in round_.items():
        rows[a][b] = rows[b][a] = rounded(weight)
    return MixingMatrix.from_others(rows)
