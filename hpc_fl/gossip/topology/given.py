"""User-defined topologies from a matrix, an edge list or a networkx graph."""

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import replace
from math import inf
from typing import Any

import numpy as np
from numpy.typing import NDArray

from hpc_fl.errors import TopologyError, listed
from hpc_fl.gossip.topology.graph import Graph, require_edges_fit
from hpc_fl.gossip.topology.matrix import MixingMatrix
from hpc_fl.gossip.topology.topology import Topology, fixed


def from_matrix(matrix: Sequence[Sequence[float]] | NDArray[Any], name: str = "matrix") -> Topology:
    """Build a static topology from a mixing matrix. :class:`Schedule` validates the weights later.

    Args:
        matrix: A square matrix whose row i holds the weights w_ij that node i gives to each node j.
        name: The name used in messages and reports.

    Returns:
        A topology with these weights, and an edge from j to i for each non-zero off-diagonal w_ij.

    Raises:
        TopologyError: If the matrix is empty, not square or not numeric.
    """
    try:
        dense = np.asarray(matrix, np.float64)
    except (TypeError, ValueError, OverflowError) as error:
        raise TopologyError(
            f"{name}: not a numeric matrix ({error}); rows of equal length expected"
        ) from None
    if dense.ndim != 2 or dense.shape[0] != dense.shape[1] or not dense.size:
        raise TopologyError(f"{name}: a matrix of shape {dense.shape}; a square one expected")
    require_edges_fit(name, len(dense), int(np.count_nonzero(dense)))
    given = MixingMatrix.from_dense(dense)
    return fixed(name, given.graph(), given)


def from_edges(
    edges: Iterable[Sequence[float]],
    size: int | None = None,
    *,
    undirected: bool = False,
    name: str = "edges",
) -> Topology:
    """Build a static topology from an edge list.

    Args:
        edges: Pairs (j, i), meaning that node j sends to node i, or triples (j, i, w_ij). The two forms
            cannot be mixed. If there are weights but no triple (i, i, w_ii), each self-weight is chosen so
            that its row sums to one.
        size: The number of nodes, by default the largest node number plus one.
        undirected: Whether to add the reverse of each edge.
        name: The name used in messages and reports.

    Returns:
        The topology. If the edges have no weights, :class:`Schedule` computes them by a rule.

    Raises:
        TopologyError: If the list is empty, or has invalid or duplicate edges, which the error names.

    Example:
        >>> line = from_edges([(0, 1), (1, 2)], undirected=True)
    """
    # Each row is (source, target) or (source, target, weight), all as floats.
    rows = _rows(edges, name)
    all_rows = list(rows)
    if undirected:
        all_rows += [(target, source, *weight) for source, target, *weight in rows if source != target]

    # Nodes must be whole numbers in range. A self-loop makes sense only as a self-weight.
    end = inf if size is None else size
    invalid = [row for row in rows if not all(0 <= node < end and node.is_integer() for node in row[:2])]
    invalid += [row for row in rows if len(row) == 2 and row[0] == row[1]]
    if invalid:
        raise TopologyError(
            f"{name}: edges {listed(invalid)}; nodes of 0, 1, ... below {end} expected, and self-loops "
            "only with weights"
        )

    # Each edge (source, target) maps to (weight,), or to () in a list without weights.
    weights = {(int(row[0]), int(row[1])): row[2:] for row in all_rows}
    if len(weights) < len(all_rows):
        counts = Counter((int(row[0]), int(row[1])) for row in all_rows)
        duplicates = [edge for edge, count in counts.items() if count > 1]
        raise TopologyError(f"{name}: edges {listed(duplicates)} are listed more than once")

    largest_node = max(max(edge) for edge in weights)
    nodes = largest_node + 1 if size is None else size
    require_edges_fit(name, nodes, len(weights))
    has_weights = len(rows[0]) == 3
    if not has_weights:
        return fixed(name, Graph(nodes, frozenset(weights)))

    # Row i of the mixing matrix holds the weights of the nodes j that send to i.
    weight_rows: list[dict[int, float]] = [{} for _ in range(nodes)]
    for (j, i), (weight,) in weights.items():
        weight_rows[i][j] = weight
    has_self_weights = any(i in row for i, row in enumerate(weight_rows))
    # from_others adds the self-weights that make each row sum to one.
    given = MixingMatrix(tuple(weight_rows)) if has_self_weights else MixingMatrix.from_others(weight_rows)

    # Self-loops belong only to the matrix. A Graph has none.
    return fixed(name, Graph(nodes, frozenset((j, i) for j, i in weights if j != i)), given)


def from_networkx(graph: Any, *, weight: str | None = "weight", name: str = "networkx") -> Topology:
    """Build a static topology from a networkx graph, numbering its nodes 0, 1, ... in sorted order.

    Args:
        graph: A ``Graph``, or a ``DiGraph`` in which the edge (a, b) means that a sends to b.
        weight: The edge attribute that holds the mixing weight, used as in :func:`from_edges` if all edges
            have it. None ignores all attributes.
        name: The name used in messages and reports.

    Returns:
        The topology.

    Raises:
        TopologyError: If only some edges have a weight, the graph is a multigraph, or its nodes cannot be
            sorted.
    """
    if graph.is_multigraph():
        raise TopologyError(f"{name}: a multigraph; Graph or DiGraph expected")
    try:
        number = {node: i for i, node in enumerate(sorted(graph.nodes))}
    except TypeError as error:
        raise TopologyError(f"{name}: nodes that cannot be sorted ({error}); relabel them") from None
    edges = list(graph.edges(data=True))
    unweighted = [(a, b) for a, b, attributes in edges if weight is None or attributes.get(weight) is None]
    if unweighted and len(unweighted) < len(edges):
        raise TopologyError(
            f"{name}: edges {listed(unweighted)} have no {weight!r} but others have; all or none"
        )
    if not edges:
        return fixed(name, Graph(len(number), frozenset()))

    rows: list[tuple[float, ...]]
    if unweighted:
        rows = [(number[a], number[b]) for a, b, _ in edges]
    else:
        rows = [(number[a], number[b], attributes[weight]) for a, b, attributes in edges]
    topology = from_edges(rows, len(number), undirected=not graph.is_directed(), name=name)
    return replace(topology, namings=(tuple(map(str, number)),))


def _rows(edges: Iterable[Sequence[float]], name: str) -> list[tuple[float, ...]]:
    """Convert the edges to tuples of floats, checking that they are all pairs or all triples."""
    try:
        rows = [tuple(map(float, edge)) for edge in edges]
    except (TypeError, ValueError, OverflowError) as error:
        raise TopologyError(f"{name}: invalid edge list: {error}; j i or j i weight expected") from None
    malformed = [row for row in rows if len(row) not in (2, 3) or len(row) != len(rows[0])]
    if malformed or not rows:
        raise TopologyError(
            f"{name}: edges {listed(malformed) or 'none'}; expected all j i, or all j i weight"
        )
    return rows
