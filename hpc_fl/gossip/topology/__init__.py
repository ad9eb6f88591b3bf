"""Communication graphs for gossip, static or time-varying, and their mixing matrices.

A builder such as :func:`ring` returns a :class:`Topology`. A :class:`Schedule` adds weights, validates them
and returns each round's :class:`MixingMatrix`. The weight w_ij multiplies the value that node i receives from
node j.
"""

from hpc_fl.gossip.topology.files import from_file
from hpc_fl.gossip.topology.finite import base
from hpc_fl.gossip.topology.given import from_edges, from_matrix, from_networkx
from hpc_fl.gossip.topology.graph import Graph
from hpc_fl.gossip.topology.hierarchy import hierarchical
from hpc_fl.gossip.topology.matrix import MixingMatrix
from hpc_fl.gossip.topology.sampled import erdos_renyi, expander, random_matching, random_regular, small_world
from hpc_fl.gossip.topology.schedule import Schedule
from hpc_fl.gossip.topology.topology import (
    Groups,
    Topology,
    complete,
    directed_ring,
    exponential,
    fixed,
    grid,
    hypercube,
    one_peer_exponential,
    one_peer_hypercube,
    ring,
    star,
    torus,
    varying,
)
from hpc_fl.gossip.topology.weights import Rule, auto, lazy, metropolis, push_sum, uniform

__all__ = [
    "Graph", "Groups", "MixingMatrix", "Rule", "Schedule", "Topology", "auto", "base", "complete",
    "directed_ring", "erdos_renyi", "expander", "exponential", "fixed", "from_edges", "from_file",
    "from_matrix", "from_networkx", "grid", "hierarchical", "hypercube", "lazy", "metropolis",
    "one_peer_exponential", "one_peer_hypercube", "push_sum", "random_matching", "random_regular", "ring",
    "small_world", "star", "torus", "uniform", "varying",
]  # fmt: skip
