"""The directed communication graph of one round."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Final, Self

import numpy as np
from numpy.typing import NDArray

from hpc_fl.core.memory_limit import require_memory
from hpc_fl.errors import TopologyError, listed

Edge = tuple[int, int]
"""(source j, target i): node j sends to node i."""
EdgeArray = NDArray[np.int64]
"""The sources and the targets (2, edges), which are far cheaper to build than a :class:`Graph`."""
_EDGE_BYTES: Final = 350
_NODE_BYTES: Final = 500
"""The measured peak bytes for each edge and each node while a graph and its mixing matrix are built."""


def require_edges_fit(name: str, size: int, edges: float, period: int = 1) -> None:
    """Raise TopologyError if ``period`` graphs of ``size`` nodes and that many edges cannot fit."""
    require_memory(
        f"{name}: {size:,} nodes with {period * edges:,.0f} edges",
        period * (_EDGE_BYTES * edges + _NODE_BYTES * size),
        "use fewer parties, a sparser graph such as exponential, or allreduce for the exact mean",
        TopologyError,
    )


@dataclass(frozen=True)
class Graph:
    """A directed graph without self-loops.

    Attributes:
        size: The number of nodes, which are numbered from 0.
        edges: Pairs (j, i), meaning that node j sends to node i.

    Raises:
        TopologyError: If ``size`` is below 1, or an edge is a self-loop or has a node out of range.
    """

    size: int
    edges: frozenset[Edge]

    def __post_init__(self) -> None:
        if self.size < 1:
            raise TopologyError(f"a graph of {self.size} nodes; at least 1 expected")
        wrong = [(j, i) for j, i in self.edges if j == i or not (0 <= j < self.size and 0 <= i < self.size)]
        if wrong:
            raise TopologyError(
                f"edges {listed(sorted(wrong))}: expected pairs of different nodes of 0..{self.size - 1}"
            )

    @classmethod
    def undirected(cls, size: int, pairs: Iterable[Edge]) -> Self:
        """Build a graph of ``size`` nodes with both directions of each pair. Self-loops are dropped."""
        return cls(size, frozenset(edge for a, b in pairs if a != b for edge in ((a, b), (b, a))))

    @classmethod
    def of(cls, matrix: Any) -> "Graph":
        """Return the graph of a :class:`MixingMatrix`, with an edge for each non-zero off-diagonal weight."""
        graph: Graph = matrix.graph()
        return graph

    @cached_property
    def _sources(self) -> Mapping[int, tuple[int, ...]]:
        return _grouped((i, j) for j, i in self.edges)

    @cached_property
    def _targets(self) -> Mapping[int, tuple[int, ...]]:
        return _grouped(self.edges)

    def sources(self, node: int) -> tuple[int, ...]:
        """Return the in-neighbours of ``node``, which send to it, in ascending order."""
        return self._sources.get(node, ())

    def targets(self, node: int) -> tuple[int, ...]:
        """Return the out-neighbours of ``node``, which receive from it, in ascending order."""
        return self._targets.get(node, ())

    @cached_property
    def symmetric(self) -> bool:
        """Whether every edge has its opposite: the graph is undirected."""
        return all((i, j) in self.edges for j, i in self.edges)

    @cached_property
    def regular(self) -> bool:
        """Whether all in-degrees and out-degrees are the same number."""
        nodes = range(self.size)
        return len({len(side(node)) for side in (self.sources, self.targets) for node in nodes}) == 1

    def restricted(self, present: frozenset[int]) -> "Graph":
        """Return a graph of the same size with only the edges between the nodes in ``present``."""
        return Graph(self.size, frozenset((j, i) for j, i in self.edges if j in present and i in present))

    def union(self, others: Iterable["Graph"]) -> "Graph":
        """Return a graph with the edges of this graph and of ``others``, which have the same size."""
        return Graph(self.size, self.edges.union(*(other.edges for other in others)))

    def components(self) -> tuple[tuple[int, ...], ...]:
        """Return the strongly connected components, each sorted, ordered by their smallest nodes."""
        unassigned = set(range(self.size))
        components = []
        for node in range(self.size):
            if node in unassigned:
                component = _reached(node, self._targets) & _reached(node, self._sources)
                unassigned -= component
                components.append(tuple(sorted(component)))
        return tuple(components)

    def strongly_connected(self) -> bool:
        """Return whether every node has a path to every other node."""
        return all(len(_reached(0, side)) == self.size for side in (self._targets, self._sources))


def _grouped(pairs: Iterable[Edge]) -> Mapping[int, tuple[int, ...]]:
    lists: dict[int, list[int]] = {}
    for key, value in pairs:
        lists.setdefault(key, []).append(value)
    return {key: tuple(sorted(values)) for key, values in lists.items()}


def _reached(node: int, neighbours: Mapping[int, tuple[int, ...]]) -> set[int]:
    """Return all nodes that are reachable from ``node``, including itself."""
    seen = {node}
    frontier = [node]
    while frontier:
        new = [other for other in neighbours.get(frontier.pop(), ()) if other not in seen]
        seen.update(new)
        frontier.extend(new)
    return seen
