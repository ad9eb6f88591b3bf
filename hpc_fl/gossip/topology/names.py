"""Matches the named nodes of a graph to the parties that have those names."""

from collections.abc import Sequence
from dataclasses import replace

from hpc_fl.errors import listed
from hpc_fl.gossip.topology.edge_list import is_number
from hpc_fl.gossip.topology.graph import Graph
from hpc_fl.gossip.topology.matrix import MixingMatrix
from hpc_fl.gossip.topology.topology import Topology, fixed


def matched_by_name(topology: Topology, parties: Sequence[str]) -> Topology:
    """Renumber a static graph so that node i has the name of party i, if all names match and are no numbers.

    The result's ``notes`` say if that has changed the wiring, and warn if only some names match.
    """
    if not topology.static or topology.groups or len(parties) != topology.size:
        return topology
    party_of = {name: party for party, name in enumerate(parties)}
    # A naming lists the nodes' names in one way, such as by id or by label. It counts only if it shares a
    # name with the parties that is not a number.
    words = {name.casefold() for name in parties if not is_number(name)}
    namings = [names for names in topology.namings if not words.isdisjoint(map(str.casefold, names))]
    if not namings:
        return topology

    # Take the naming that matches the most parties.
    nodes = max(namings, key=lambda names: len(party_of.keys() & set(names)))
    if len(party_of.keys() & set(nodes)) < topology.size:
        return replace(topology, notes=(_partial_match(topology.name, nodes, parties),))

    matched = _renumbered(topology, [party_of[name] for name in nodes])
    if (matched.graph(0), matched.given) == (topology.graph(0), topology.given):  # The wiring is the same.
        return topology
    order = listed(f"{name} is party {party}" for party, name in enumerate(parties))
    note = f"the nodes of {topology.name} are matched to the parties by name, not by their order: {order}"
    return replace(matched, notes=(note,), decimals=topology.decimals)


def _partial_match(graph: str, nodes: Sequence[str], parties: Sequence[str]) -> str:
    problems = [
        f"no {kind} is named {listed(sorted(names))}"
        for kind, names in (("node", set(parties) - set(nodes)), ("party", set(nodes) - set(parties)))
        if names
    ]
    pairs = listed(f"{party} is node {node}" for party, node in zip(parties, nodes, strict=True))
    return (
        f"warning: the names in {graph} match the parties only in part "
        f"({'; '.join(problems) or 'some names repeat'}), so the nodes are taken in order: {pairs}. To match "
        "them by name, give each node the name of one party."
    )


def _renumbered(topology: Topology, new: Sequence[int]) -> Topology:
    """Return the static topology in which node j has become node ``new[j]``."""
    graph = Graph(topology.size, frozenset((new[j], new[i]) for j, i in topology.graph(0).edges))
    if topology.given is None:
        return fixed(topology.name, graph)
    given = topology.given if isinstance(topology.given, MixingMatrix) else topology.given[0]
    rows = {new[i]: {new[j]: weight for j, weight in row.items()} for i, row in enumerate(given.rows)}
    return fixed(topology.name, graph, MixingMatrix(tuple(rows[i] for i in range(topology.size))))
