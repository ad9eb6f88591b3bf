"""The Topology class, and the builders of the standard deterministic topologies.

Exponential: Ying, Yuan, Chen, Hu, Pan, Yin: Exponential Graph is Provably Efficient for Decentralized Deep
Training, NeurIPS 2021. One peer a round: Assran, Loizou, Ballas, Rabbat: Stochastic Gradient Push, ICML 2019.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import islice

import numpy as np

from hpc_fl.errors import TopologyError
from hpc_fl.gossip.topology.graph import EdgeArray, Graph, require_edges_fit
from hpc_fl.gossip.topology.matrix import MixingMatrix

Groups = tuple[tuple[int, ...], ...]
"""The nodes of each group; together they hold every node once."""


@dataclass(frozen=True)
class Topology:
    """The communication graph of every round. Pass it to :class:`Schedule` to get mixing matrices.

    Attributes:
        name: The name used in messages and reports.
        size: The number of nodes.
        graph: Maps a round t = 0, 1, ... to its graph, identically on every rank.
        period: The number of rounds after which the graphs repeat: 1 if static, None if they never do.
        window: The number of rounds within which all nodes must be connected.
        given: The topology's own weights, if any: one matrix, or one for each round of the period.
        groups: The groups of a hierarchical topology, within which nodes average first.
        namings: The nodes' names by number, once for each way in which a file names them, such as ids and
            labels. A run matches its parties to the nodes by these names.
        notes: What a run tells its user about that matching.
        decimals: The fewest decimals to which the given weights may have been rounded.
    """

    name: str
    size: int
    graph: Callable[[int], Graph]
    period: int | None = 1
    window: int = 1
    given: MixingMatrix | tuple[MixingMatrix, ...] | None = None
    groups: Groups = ()
    namings: tuple[tuple[str, ...], ...] = ()
    notes: tuple[str, ...] = ()
    decimals: int = 4

    @property
    def static(self) -> bool:
        """Whether every round has the same graph."""
        return self.period == 1


def fixed(name: str, graph: Graph, given: MixingMatrix | None = None, groups: Groups = ()) -> Topology:
    """Build a static topology from one graph.

    Args:
        name: The name used in messages and reports.
        graph: The graph of every round.
        given: The mixing weights. By default :class:`Schedule` computes them by a rule.
        groups: The groups of a hierarchical topology.

    Returns:
        A topology with period 1.
    """
    return Topology(name, graph.size, lambda _: graph, given=given, groups=groups)


def periodic(name: str, size: int, graphs: Sequence[Graph]) -> Topology:
    """Build a topology that cycles through ``graphs``, one per round."""
    steps = tuple(graphs)
    return Topology(name, size, lambda t: steps[t % len(steps)], period=len(steps), window=len(steps))


def varying(
    size: int,
    graphs: Callable[[int], Graph] | Iterable[Graph],
    *,
    name: str = "varying",
    window: int | None = None,
) -> Topology:
    """Build a time-varying topology. All ranks must pass the same graphs.

    Args:
        size: The number of nodes.
        graphs: A function of the round, a sequence that repeats, or an endless iterator. An iterator's graphs
            are stored, so that earlier rounds can be requested again.
        name: The name used in messages and reports.
        window: The number of initial rounds that must connect all nodes, and from which the spectral gap is
            computed. The default is 8 + 4 ceil(log2 size). A sequence always uses its length.

    Returns:
        The topology.

    Raises:
        TopologyError: If the sequence is empty, a graph has another size, or the iterator ends. A function or
            an iterator is checked when a round is requested.

    Example:
        >>> topology = varying(4, lambda t: Graph.undirected(4, [(0, 1 + t % 3)]))
    """
    if isinstance(graphs, Sequence):
        if not graphs:
            raise TopologyError(f"{name}: no graphs; a sequence of at least one expected")
        return periodic(name, size, [_sized(graph, size, name, t) for t, graph in enumerate(graphs)])
    read = graphs if callable(graphs) else _by_round(iter(graphs), name)
    rounds = 8 + 4 * _doublings(size) if window is None else window
    return Topology(name, size, lambda t: _sized(read(t), size, name, t), period=None, window=rounds)


def ring(size: int) -> Topology:
    """Build an undirected ring of ``size`` nodes, in which node i is joined to i - 1 and i + 1."""
    require_edges_fit("ring", size, 2 * size)
    return fixed("ring", Graph.undirected(size, circulant(size, [1]).edges))


def directed_ring(size: int) -> Topology:
    """Build a directed ring of ``size`` nodes, in which node i sends to node i + 1 (mod size)."""
    return fixed("directed_ring", circulant(size, [1]))


def complete(size: int) -> Topology:
    """Build the complete graph of ``size`` nodes, on which one round of gossip gives the exact mean."""
    require_edges_fit("complete", size, size * (size - 1))
    return fixed("complete", Graph.undirected(size, ((a, b) for b in range(size) for a in range(b))))


def star(size: int) -> Topology:
    """Build an undirected star of ``size`` nodes, with node 0 at the centre."""
    require_edges_fit("star", size, 2 * size)
    return fixed("star", Graph.undirected(size, ((0, b) for b in range(size))))


def grid(size: int, rows: int | None = None) -> Topology:
    """Build an undirected rectangular grid, with nodes numbered row by row and up to 4 neighbours each.

    Args:
        size: The number of nodes.
        rows: The number of rows, which must divide ``size``. The default is the most nearly square shape.

    Returns:
        A static topology.

    Raises:
        TopologyError: If ``rows`` does not divide ``size``, or is None and ``size`` is a prime above 3. Pass
            ``rows=1`` for a line.
    """
    require_edges_fit("grid", size, 4 * size)
    rows, columns = _rectangle("grid", size, rows)
    pairs = [(i, i + 1) for i in range(size) if (i + 1) % columns]
    pairs += [(i, i + columns) for i in range(size - columns)]
    return fixed("grid", Graph.undirected(size, pairs))


def torus(size: int, rows: int | None = None) -> Topology:
    """Build a grid whose opposite sides are joined. The degree is 4, or less if a side has under 3 nodes.

    Args:
        size: The number of nodes.
        rows: The number of rows, which must divide ``size``. The default is the most nearly square shape.

    Returns:
        A static topology.

    Raises:
        TopologyError: If ``rows`` does not divide ``size``, or is None and ``size`` is a prime above 3. Pass
            ``rows=1`` for a ring.
    """
    require_edges_fit("torus", size, 4 * size)
    rows, columns = _rectangle("torus", size, rows)
    right = [(i, i - i % columns + (i + 1) % columns) for i in range(size)]
    below = [(i, (i + columns) % size) for i in range(size)]
    return fixed("torus", Graph.undirected(size, right + below))


def hypercube(size: int) -> Topology:
    """Build a hypercube, which joins nodes whose numbers differ in one bit. The degree is log2(size).

    Raises:
        TopologyError: If ``size`` is not a power of two.
    """
    require_edges_fit("hypercube", size, size * _doublings(size))
    first, *others = _graphs(size, _dimensions("hypercube", size))
    return fixed("hypercube", first.union(others))


def exponential(size: int) -> Topology:
    """Build the directed exponential graph, in which node i sends to i + 1, i + 2, i + 4, ... (mod size).

    The degree is ceil(log2 size).
    """
    return fixed("exponential", circulant(size, [2**k for k in range(_doublings(size))]))


def one_peer_exponential(size: int) -> Topology:
    """Build the one-peer exponential graph, in which each node sends one message per round.

    In round t, node i sends to i + 2^(t mod ceil(log2 size)) (mod size), with weights 1/2. If ``size`` is a
    power of two, one period gives the exact mean.
    """
    return periodic("one_peer_exponential", size, _graphs(size, one_peer_exponential_edges(size)))


def one_peer_exponential_edges(size: int) -> list[EdgeArray]:
    """Return the edges of each round of :func:`one_peer_exponential`. A single node has a self-loop."""
    steps = [2**k for k in range(_doublings(size))] or [1]
    require_edges_fit("one_peer_exponential", size, size, len(steps))
    nodes = np.arange(size)
    return [np.stack([nodes, (nodes + step) % size]) for step in steps]


def one_peer_hypercube(size: int) -> Topology:
    """Build the one-peer hypercube, in which each node exchanges with one partner per round.

    Round t pairs the nodes whose numbers differ only in bit t mod log2(size). One period gives the exact
    mean.

    Raises:
        TopologyError: If ``size`` is not a power of two.
    """
    return periodic("one_peer_hypercube", size, _graphs(size, one_peer_hypercube_edges(size)))


def one_peer_hypercube_edges(size: int) -> list[EdgeArray]:
    """Return the edges of each round of :func:`one_peer_hypercube`. A single node has a self-loop."""
    require_edges_fit("one_peer_hypercube", size, size, _doublings(size))
    return _dimensions("one_peer_hypercube", size)


def circulant(size: int, steps: list[int]) -> Graph:
    """Return the graph in which node j sends to j + step (mod size) for each of ``steps``."""
    require_edges_fit("the graph", size, size * len(steps))
    edges = ((j, (j + step) % size) for step in steps for j in range(size))
    return Graph(size, frozenset((j, i) for j, i in edges if j != i))


def _doublings(size: int) -> int:
    """Return ceil(log2 size)."""
    return (size - 1).bit_length()


def _by_round(graphs: Iterator[Graph], name: str) -> Callable[[int], Graph]:
    """Turn an iterator of graphs into a function of the round, storing the graphs already read."""
    seen: list[Graph] = []

    def graph(round_: int) -> Graph:
        seen.extend(islice(graphs, max(0, round_ + 1 - len(seen))))
        if len(seen) <= round_:
            raise TopologyError(
                f"{name}: the iterator ended before round {len(seen)}; give a sequence where graphs are to "
                "repeat"
            )
        return seen[round_]

    return graph


def _sized(graph: Graph, size: int, name: str, round_: int) -> Graph:
    """Return ``graph`` after checking that it has ``size`` nodes."""
    if graph.size != size:
        raise TopologyError(f"{name}: round {round_} has a graph of {graph.size} nodes; {size} expected")
    return graph


def _graphs(size: int, rounds: Iterable[EdgeArray]) -> list[Graph]:
    """Return the graph of each round, without self-loops."""
    return [Graph(size, frozenset((j, i) for j, i in edges.T.tolist() if j != i)) for edges in rounds]


def _dimensions(name: str, size: int) -> list[EdgeArray]:
    """Return, for each bit, the edges between the nodes whose numbers differ only in that bit."""
    if size < 1 or size & (size - 1):
        raise TopologyError(f"{name}: {size} nodes; a power of two expected, or use the exponential graph")
    nodes = np.arange(size)
    return [np.stack([nodes, (nodes ^ (1 << bit)) % size]) for bit in range(max(_doublings(size), 1))]


def _rectangle(name: str, size: int, rows: int | None) -> tuple[int, int]:
    """Return (rows, columns) for ``size`` nodes, as nearly square as possible if ``rows`` is None."""
    if rows is None:
        rows = max(
            (side for side in range(1, size + 1) if side * side <= size and size % side == 0), default=1
        )
        if rows == 1 and size > 3:
            raise TopologyError(
                f"{name}: {size} nodes make no rectangle; use rows=1 for a line of them, or a size that is "
                "not prime"
            )
    if rows < 1 or size % rows:
        raise TopologyError(f"{name}: {size} nodes in {rows} rows; a number of rows that divides it expected")
    return rows, size // rows
