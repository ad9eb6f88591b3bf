"""Random topologies, which are functions of a seed so that every rank draws the same graph.

Erdos, Renyi: On Random Graphs, 1959 (the form of Gilbert, 1959). Watts, Strogatz: Collective Dynamics of
Small-World Networks, Nature 1998. Random regular graphs by switching edges: McKay, Wormald, 1990; that nearly
all are nearly the best expanders: Friedman: A Proof of Alon's Second Eigenvalue Conjecture, 2008. Matchings:
Boyd, Ghosh, Prabhakar, Shah: Randomized Gossip Algorithms, IEEE Transactions on Information Theory 2006.
"""

from collections.abc import Callable
from math import log
from typing import Final

import numpy as np
from numpy.typing import NDArray

from hpc_fl.core.memory_limit import require_memory
from hpc_fl.core.rng import Words, key, words
from hpc_fl.errors import TopologyError
from hpc_fl.gossip.topology.graph import Edge, Graph, require_edges_fit
from hpc_fl.gossip.topology.spectrum import contraction_of
from hpc_fl.gossip.topology.topology import Topology, circulant, fixed, varying
from hpc_fl.gossip.topology.weights import uniform

TRIES: Final = 100
"""Graphs drawn before giving up on a connected one."""
_CANDIDATES: Final = 8
_SWITCHES: Final = 10
"""Edge switches tried per edge, well beyond the mixing time for graphs of this size."""
_REGULAR, _RANDOM, _SMALL, _EXPANDER, _MATCHING = 1, 2, 3, 4, 0x6D617463
"""Keys of their random streams."""


def random_regular(size: int, degree: int = 4, seed: int = 0) -> Topology:
    """Draw a connected, undirected random regular graph.

    Args:
        size: The number of nodes.
        degree: The number of neighbours of every node. It must be below ``size``, and one of the two must be
            even.
        seed: The random seed, equal on all ranks.

    Returns:
        A static topology.

    Raises:
        TopologyError: If ``degree`` is invalid, or none of 100 draws is connected, as happens with very low
            degrees.
    """
    name = "random_regular"
    _check(name, size, degree)
    return _first_connected(
        name, f"degree {degree}", lambda t: _draw_regular(size, degree, seed, _REGULAR, t)
    )


def expander(size: int, degree: int = 4, seed: int = 0) -> Topology:
    """Draw 8 random regular graphs and return the one with the largest spectral gap.

    The second eigenvalue of such a graph's normalised adjacency matrix is close to the optimum, 2 sqrt(degree
    - 1) / degree.

    Args:
        size: The number of nodes.
        degree: The number of neighbours of every node, as in :func:`random_regular`.
        seed: The random seed, equal on all ranks.

    Returns:
        A static topology.

    Raises:
        TopologyError: If ``degree`` is invalid, or none of 100 attempts is connected.
    """
    name = "expander"
    _check(name, size, degree)
    even = np.full(size, 1 / size)

    def draw(attempt: int) -> Graph:
        drawn = [
            _draw_regular(size, degree, seed, _EXPANDER, _CANDIDATES * attempt + t)
            for t in range(_CANDIDATES)
        ]
        return min(drawn, key=lambda graph: contraction_of([uniform(graph)], even))

    return _first_connected(name, f"degree {degree}", draw)


def erdos_renyi(size: int, p: float | None = None, seed: int = 0) -> Topology:
    """Draw an Erdős-Rényi graph, repeating until it is connected.

    Args:
        size: The number of nodes.
        p: The probability of each undirected edge. The default, 2 ln(size) / size, is twice the connectivity
            threshold.
        seed: The random seed, equal on all ranks.

    Returns:
        A static topology.

    Raises:
        TopologyError: If ``p`` is not in [0, 1], or none of 100 draws is connected.
    """
    name = "erdos_renyi"
    probability = min(1.0, 2 * log(size) / size) if p is None else p
    _check(name, size, p=probability)
    require_edges_fit(name, size, probability * size * (size - 1))
    # Each pair of nodes has two indices, a random word and its float.
    pairs = f"{name}: a random number for each pair of {size:,} nodes"
    require_memory(pairs, 32 * size * (size - 1) / 2, "use random_regular or expander", TopologyError)
    lower = np.tril_indices(size, -1)

    def draw(attempt: int) -> Graph:
        joined = _uniform(_random_words(len(lower[0]), seed, _RANDOM, attempt)) < probability
        return Graph.undirected(size, zip(*(side[joined].tolist() for side in lower), strict=True))

    return _first_connected(
        name, f"p = {probability:.4g}; above {log(size) / size:.4g} most are connected", draw
    )


def small_world(size: int, degree: int = 4, p: float = 0.1, seed: int = 0) -> Topology:
    """Draw a connected Watts-Strogatz graph, a ring lattice with randomly rewired edges.

    Args:
        size: The number of nodes.
        degree: The number of nearest neighbours before rewiring. It must be even and below ``size``.
        p: The probability that one end of an edge is moved to a random node.
        seed: The random seed, equal on all ranks.

    Returns:
        A static topology.

    Raises:
        TopologyError: If ``degree`` or ``p`` is invalid, or none of 100 draws is connected.
    """
    name = "small_world"
    _check(name, size, degree, p)
    if degree % 2:
        raise TopologyError(f"{name}: degree {degree}; an even number expected, half on each side")

    def draw(attempt: int) -> Graph:
        lattice = [(i, (i + step) % size) for step in range(1, degree // 2 + 1) for i in range(size)]
        near = [set[int]() for _ in range(size)]
        for a, b in lattice:
            near[a].add(b)
            near[b].add(a)

        # With probability p, the edge a-b becomes a-c, where c is not yet a neighbour of a.
        coins, picks = _random_words(2 * len(lattice), seed, _SMALL, attempt).reshape(2, -1)
        for (a, b), moved, pick in zip(lattice, _uniform(coins) < p, picks.tolist(), strict=True):
            free = [c for c in range(size) if c != a and c not in near[a]] if moved else []
            if free:
                c = free[pick % len(free)]
                near[a].remove(b)
                near[b].remove(a)
                near[a].add(c)
                near[c].add(a)
        return Graph.undirected(size, ((a, b) for a in range(size) for b in near[a]))

    return _first_connected(name, f"degree {degree}, p = {p:.4g}", draw)


def random_matching(size: int, seed: int = 0) -> Topology:
    """Pair the nodes at random in each round, so that each pair averages its values.

    Args:
        size: The number of nodes. If it is odd, one node has no partner in each round.
        seed: The random seed, equal on all ranks.

    Returns:
        A time-varying topology of degree 1 that never repeats.
    """

    def pairs(round_: int) -> Graph:
        order = np.argsort(_random_words(size, seed, _MATCHING, round_), kind="stable").tolist()
        return Graph.undirected(size, zip(order[0::2], order[1::2], strict=False))

    topology = varying(size, pairs, name="random_matching")
    require_edges_fit(topology.name, size, edges=size, period=topology.window)
    return topology


def _draw_regular(size: int, degree: int, seed: int, stream: int, attempt: int) -> Graph:
    """Draw a regular graph by switching the ends of random edge pairs in a circulant graph."""
    steps = list(range(1, degree // 2 + 1))
    if degree % 2:  # An odd degree also joins each node to the opposite one.
        steps.append(size // 2)
    edges: list[Edge] = sorted({(min(edge), max(edge)) for edge in circulant(size, steps).edges})
    taken = set(edges)

    # A switch turns a-b and c-d into a-d and c-b, which keeps every degree.
    count = _SWITCHES * len(edges)
    draws = _random_words(2 * count, seed, stream, attempt).reshape(count, 2) >> np.uint64(1)
    for first_draw, second_draw in draws.tolist():
        first = first_draw % len(edges)
        second = second_draw % len(edges)
        # Another bit of the draw decides which end of the second edge is c.
        direction = 1 if second_draw // len(edges) % 2 else -1
        a, b = edges[first]
        c, d = edges[second][::direction]
        new = [(min(a, d), max(a, d)), (min(c, b), max(c, b))]
        # Skip a switch whose edges share a node, or that would duplicate an edge.
        if len({a, b, c, d}) == 4 and taken.isdisjoint(new):
            taken -= {edges[first], edges[second]}
            taken.update(new)
            edges[first], edges[second] = new
    return Graph.undirected(size, edges)


def _first_connected(name: str, hint: str, draw: Callable[[int], Graph]) -> Topology:
    """Return the first connected graph among ``draw(0)``, ``draw(1)``, ... as a static topology."""
    for attempt in range(TRIES):
        graph = draw(attempt)
        if graph.strongly_connected():
            return fixed(name, graph)
    raise TopologyError(f"{name}: none of {TRIES} graphs drawn is connected ({hint}); use more edges")


def _check(name: str, size: int, degree: int = 0, p: float = 0.0) -> None:
    if not 0 <= degree < size or size * degree % 2:
        raise TopologyError(
            f"{name}: degree {degree} for {size} nodes; a degree below the number of nodes expected, and one "
            "of the two even"
        )
    if not 0 <= p <= 1:
        raise TopologyError(f"{name}: p = {p}; a probability of 0 to 1 expected")
    require_edges_fit(name, size, size * degree)


def _random_words(count: int, seed: int, stream: int, attempt: int) -> Words:
    """Return ``count`` random 64-bit words."""
    result: Words = words(key(seed, stream, attempt), np.zeros(1, np.int64), count)[0]
    return result


def _uniform(drawn: Words) -> NDArray[np.float64]:
    """Convert random words to floats in [0, 1)."""
    # The top 53 bits of a word are exact in a float64.
    return (drawn >> np.uint64(11)).astype(np.float64) * 2.0**-53
