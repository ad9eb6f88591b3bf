"""Rules that compute a mixing matrix from a graph.

Metropolis, Rosenbluth, Rosenbluth, Teller, Teller: Equation of State Calculations by Fast Computing Machines,
1953; Hastings, 1970; for averaging: Xiao, Boyd: Fast Linear Iterations for Distributed Averaging, Systems and
Control Letters 2004. Push-sum: Kempe, Dobra, Gehrke: Gossip-Based Computation of Aggregate Information, FOCS
2003; Assran, Loizou, Ballas, Rabbat: Stochastic Gradient Push, ICML 2019.
"""

from collections.abc import Callable, Sequence
from math import floor, frexp, isclose
from typing import Final

from hpc_fl.errors import TopologyError, listed
from hpc_fl.gossip.topology.graph import Graph
from hpc_fl.gossip.topology.matrix import MixingMatrix

Rule = Callable[[Graph], MixingMatrix]
"""A function that computes a graph's edge weights and self-weights. An isolated node gets w_ii = 1.

The built-in rules round weights to values that are exact in float32, so that their sums are exactly one. A
model that was mixed 100,000 times with thirds rounded up would grow by 0.3%.
"""

_BITS: Final = 24
"""Binary digits of a weight after the point."""
_LAZY_BITS: Final = 5
"""Significant bits of the smallest lazy weight."""


def metropolis(graph: Graph, target: Sequence[float] | None = None) -> MixingMatrix:
    """Compute Metropolis-Hastings weights for an undirected graph.

    For neighbours with degrees d, ``w_ij = min(1 / (d_i + 1), (target_j / target_i) / (d_j + 1))``, and w_ii
    makes the row sum to one. Without a target this is 1 / (max(d_i, d_j) + 1), which is symmetric and doubly
    stochastic.

    Args:
        graph: An undirected graph.
        target: Each node's weight in the mean to preserve. The weights need not sum to one, and must be
            positive for nodes with neighbours.

    Returns:
        A matrix that preserves the ``target``-weighted mean.

    Raises:
        TopologyError: If the graph is directed.
    """
    if not graph.symmetric:
        one_way = sorted((j, i) for j, i in graph.edges if (i, j) not in graph.edges)
        raise TopologyError(
            f"Metropolis weights need an undirected graph; one way only: {listed(one_way)}; use push-sum "
            "(strategy sgp) or send both ways"
        )
    shares = [rounded(1.0 / (len(graph.sources(i)) + 1)) for i in range(graph.size)]
    counts = [1.0] * graph.size if target is None else target
    return MixingMatrix.from_others(
        {j: min(shares[i], shares[j] * counts[j] / counts[i]) for j in graph.sources(i)}
        for i in range(graph.size)
    )


def uniform(graph: Graph) -> MixingMatrix:
    """Compute weights with which each node averages itself and its in-neighbours equally.

    ``w_ij = 1 / (in-degree of i + 1)``. Rows sum to one, and so do columns if the graph is regular.
    """
    sources_by_node = map(graph.sources, range(graph.size))
    return MixingMatrix.from_others(
        dict.fromkeys(sources, rounded(1.0 / (len(sources) + 1))) for sources in sources_by_node
    )


def push_sum(graph: Graph) -> MixingMatrix:
    """Compute column-stochastic weights, which split each node's value equally with its out-neighbours.

    ``w_ij = 1 / (out-degree of j + 1)``. Rows need not sum to one, because push-sum divides by a scalar
    weight that is mixed along with the values.
    """
    out_degrees = [len(graph.targets(j)) for j in range(graph.size)]
    share = [rounded(1.0 / (degree + 1)) for degree in out_degrees]
    return MixingMatrix(
        tuple(
            {i: 1.0 - out_degrees[i] * share[i], **{j: share[j] for j in graph.sources(i)}}
            for i in range(graph.size)
        )
    )


def auto(graph: Graph) -> MixingMatrix:
    """Compute doubly stochastic weights: :func:`metropolis` if undirected, :func:`uniform` if regular.

    Raises:
        TopologyError: If the graph is directed and not regular. The error names the nodes.
    """
    if graph.symmetric:
        return metropolis(graph)
    if graph.regular:
        return uniform(graph)
    degrees = [(i, len(graph.sources(i)), len(graph.targets(i))) for i in range(graph.size)]
    uneven = [
        f"{i} ({in_degree} in, {out_degree} out)"
        for i, in_degree, out_degree in degrees
        if (in_degree, out_degree) != degrees[0][1:]
    ]
    raise TopologyError(
        f"a directed graph whose degrees differ: node {degrees[0][0]} ({degrees[0][1]} in, {degrees[0][2]} "
        f"out), but {listed(uneven)}; use push-sum (strategy sgp)"
    )


def lazy(matrix: MixingMatrix) -> MixingMatrix:
    """Return the lazy matrix (I + W) / 2, which mixes about half as fast.

    For a symmetric W it has no negative eigenvalues, as exact diffusion requires. Symmetric weights are also
    rounded down to a few bits, by at most 1/16, so that row sums and products with low-precision values are
    exact.
    """
    rows = [{j: w / 2 for j, w in row.items() if j != i} for i, row in enumerate(matrix.rows)]
    # Each pair is (w_ij, w_ji). A matrix that is not symmetric is only halved.
    pairs = [(w, rows[j].get(i, 0.0)) for i, row in enumerate(rows) for j, w in row.items()]
    if not all(isclose(there, back, abs_tol=1e-12) for there, back in pairs):
        return MixingMatrix(tuple({**row, i: matrix.self_weight(i) / 2 + 0.5} for i, row in enumerate(rows)))

    # Round all weights to one grid, on which the smallest keeps _LAZY_BITS significant bits.
    smallest_weight = min((min(pair) for pair in pairs), default=1.0)
    _, exponent = frexp(smallest_weight)
    bits = _LAZY_BITS - exponent
    return MixingMatrix.from_others(
        {j: rounded(min(w, rows[j][i]), bits) for j, w in row.items()} for i, row in enumerate(rows)
    )


def rounded(weight: float, bits: int = _BITS) -> float:
    """Round ``weight`` down to ``bits`` binary digits after the point."""
    return floor(weight * 2.0**bits) / 2.0**bits
