"""Hierarchical topologies: nodes average within their group, and the groups gossip with each other.

As matrices: with G the weights between groups, ``w_ij = G[g(i), g(j)] / size(g(j))``. That is doubly
stochastic where G preserves the mean weighted by the sizes of the groups.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from itertools import product

from hpc_fl.errors import TopologyError, listed
from hpc_fl.gossip.topology.graph import Graph, require_edges_fit
from hpc_fl.gossip.topology.matrix import MixingMatrix
from hpc_fl.gossip.topology.topology import Groups, Topology


def hierarchical(groups: Iterable[Sequence[int]], between: Callable[[int], Topology]) -> Topology:
    """Build a two-level topology in which nodes average within groups and the groups gossip.

    Args:
        groups: The nodes of each group, such as the ranks of each machine.
        between: Builds the topology between groups from their number, for example :func:`ring`. If the
            groups differ in size, its edges go both ways.

    Returns:
        A topology over all nodes.

    Raises:
        TopologyError: If a group is empty, or the nodes 0, 1, ... are not each in exactly one group.

    Example:
        >>> topology = hierarchical([[0, 1], [2, 3], [4, 5]], ring)
    """
    parts = tuple(tuple(sorted(group)) for group in groups)
    nodes = sorted(node for group in parts for node in group)
    if not all(parts) or nodes != list(range(len(nodes))) or not nodes:
        wrong = sorted(set(nodes) ^ set(range(len(nodes))))
        raise TopologyError(
            f"hierarchical: groups of {len(nodes)} nodes, {sum(not group for group in parts)} groups empty, "
            f"missing or too large: {listed(wrong) or 'none'}; each of 0, 1, ... in one group expected"
        )
    outer = between(len(parts))

    def graph(round_: int) -> Graph:
        edges = outer.graph(round_).edges
        if len(set(map(len, parts))) > 1:  # Only undirected edges can keep the mean of unequal groups.
            edges |= {(h, g) for g, h in edges}
        # All nodes of a group are joined to each other, and to all nodes of the neighbouring groups.
        blocks = [(g, g) for g in range(len(parts))] + sorted(edges)
        require_edges_fit("hierarchical", len(nodes), sum(len(parts[g]) * len(parts[h]) for g, h in blocks))
        pairs = (pair for g, h in blocks for pair in product(parts[g], parts[h]))
        return Graph(len(nodes), frozenset((j, i) for j, i in pairs if j != i))

    return replace(
        outer, name=f"hierarchical {outer.name}", size=len(nodes), graph=graph, given=None, groups=parts
    )


def restrict_groups(groups: Groups, present: frozenset[int]) -> Groups:
    """Return the groups with only the nodes in ``present``. Some may be empty."""
    return tuple(tuple(node for node in group if node in present) for group in groups)


def group_graph(graph: Graph, groups: Groups) -> Graph:
    """Return the graph between groups, with an edge wherever ``graph`` has one between their nodes."""
    group_of = {node: g for g, group in enumerate(groups) for node in group}
    pairs = ((group_of[j], group_of[i]) for j, i in graph.edges if j in group_of and i in group_of)
    return Graph(len(groups), frozenset((g, h) for g, h in pairs if g != h))


def expand_to_nodes(between: MixingMatrix, groups: Groups, size: int) -> MixingMatrix:
    """Expand a mixing matrix between groups to one between nodes. Ungrouped nodes get identity rows."""
    rows: list[dict[int, float]] = [{i: 1.0} for i in range(size)]
    for group, weights in zip(groups, between.rows, strict=True):
        row = {j: w / len(groups[h]) for h, w in weights.items() for j in groups[h]}
        for i in group:
            rows[i] = row
    return MixingMatrix(tuple(rows))


def contract_to_groups(matrix: MixingMatrix, groups: Groups) -> MixingMatrix:
    """Invert :func:`expand_to_nodes`, returning the matrix between groups. Empty groups get identity rows."""
    group_of = {node: g for g, group in enumerate(groups) for node in group}
    rows = []
    for g, group in enumerate(groups):
        sums = {} if group else {g: 1.0}
        if group:
            # The nodes of a group have equal rows, so the first one stands for all.
            for j, weight in sorted(matrix.rows[group[0]].items()):
                if j in group_of:
                    sums[group_of[j]] = sums.get(group_of[j], 0.0) + weight
        rows.append(dict(sorted(sums.items())))
    return MixingMatrix(tuple(rows))
