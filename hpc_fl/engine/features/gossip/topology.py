"""Constructs the gossip topology that a configuration names, and its mixing matrices."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import Final

from hpc_fl import strategies
from hpc_fl.collectives.intranode import host_names
from hpc_fl.comm.threads.transport import solo
from hpc_fl.comm.transport import Transport
from hpc_fl.config import Config
from hpc_fl.config.exchange import FromFile
from hpc_fl.config.section import Named
from hpc_fl.data.source import Int64Array
from hpc_fl.engine.plan.components import component
from hpc_fl.errors import ConfigError, TopologyError
from hpc_fl.gossip import Placement, topology
from hpc_fl.gossip.blocks import period_edges
from hpc_fl.gossip.topology.finite import base_edges
from hpc_fl.gossip.topology.names import matched_by_name
from hpc_fl.gossip.topology.topology import one_peer_exponential_edges, one_peer_hypercube_edges

_PERIODIC: Final[dict[str, Callable[..., list[Int64Array]]]] = {
    "base": base_edges,
    "one_peer_exponential": one_peer_exponential_edges,
    "one_peer_hypercube": one_peer_hypercube_edges,
}
"""The functions that return the edges of each round of a periodic topology."""


def make_schedule(
    config: Config,
    strategy: strategies.Decentralised,
    transport: Transport,
    placement: Placement,
    names: Sequence[str] = (),
    *,
    resumed: bool = False,
) -> topology.Schedule:
    """Build the gossip mixing matrices. Every rank must call this.

    Args:
        config: The run's configuration.
        strategy: The gossip strategy, which decides the kind of weights.
        transport: The ranks that host parties.
        placement: Each rank's party ids.
        names: The parties' names by id, if a graph's named nodes are to be matched to them.
        resumed: Whether the run has begun, perhaps before graph files had a limit on their size.

    Raises:
        ConfigError: If the topology does not suit the parties or the strategy.
    """
    section = config.exchange.topology
    assert section is not None
    try:
        graphs = _topology(section, config, transport, placement, resumed=resumed)
        return _schedule(config, strategy, graphs, names)
    except TopologyError as error:
        if isinstance(section, FromFile) and section.directed is None:
            # A file is directed by default only if the run can use it that way.
            with suppress(TopologyError):
                undirected = topology.from_file(
                    section.path, directed=False, size=config.parties, limited=not resumed
                )
                return _schedule(config, strategy, undirected, names)
        raise ConfigError(f"exchange.topology: {error}") from error


def graph_edges(
    config: Config, strategy: strategies.Decentralised, names: Sequence[str], *, resumed: bool = False
) -> Iterator[Int64Array]:
    """Yield the edges of each round of a topology without groups. See :func:`make_schedule` for the errors.

    This avoids the mixing matrices, which take minutes on a large graph that may then not fit into memory.
    """
    section = config.exchange.topology
    assert section is not None
    try:
        if section.name in _PERIODIC:
            yield from _PERIODIC[section.name](config.parties, **section.options())
        elif not isinstance(section, FromFile):
            yield from period_edges(_for_parties(config, _topology(section, config, solo(), ()), names))
        else:  # The weights decide a file's direction.
            yield from period_edges(make_schedule(config, strategy, solo(), (), names, resumed=resumed))
    except TopologyError as error:
        raise ConfigError(f"exchange.topology: {error}") from error


def graph_period(config: Config) -> int | None:
    """Return the period of a topology without groups, but build no mixing matrix. May raise TopologyError."""
    section = config.exchange.topology
    assert section is not None
    if section.name in _PERIODIC:
        return len(_PERIODIC[section.name](config.parties, **section.options()))
    return _topology(section, config, solo(), ()).period


def _for_parties(config: Config, graphs: topology.Topology, names: Sequence[str]) -> topology.Topology:
    if graphs.size != config.parties:
        raise TopologyError(f"{graphs.name} has {graphs.size} nodes, parties are {config.parties}")
    return matched_by_name(graphs, names)


def _schedule(
    config: Config, strategy: strategies.Decentralised, graphs: topology.Topology, names: Sequence[str]
) -> topology.Schedule:
    graphs = _for_parties(config, graphs, names)
    weights = config.exchange.gossip.weights
    try:
        schedule = strategies.schedule_of(
            strategy, graphs, None if weights == "auto" else getattr(topology, weights)
        )
    except TopologyError as error:
        if graphs.given is None or weights != "auto" or not isinstance(config.exchange.topology, FromFile):
            raise
        raise TopologyError(
            f"{error}. To ignore the file's weights, set exchange.gossip.weights=metropolis"
        ) from None
    if strategy.pairwise and (schedule.directed or not schedule.static):
        raise TopologyError(f"{graphs.name}: strategy adpsgd needs an undirected one that does not change")
    return schedule


def _topology(
    section: Named, config: Config, transport: Transport, placement: Placement, *, resumed: bool = False
) -> topology.Topology:
    options = section.options()
    # Only a graph from a file has a path, and only a hierarchical one has a group.
    if "path" in options:
        return topology.from_file(
            options["path"], directed=options["directed"], size=config.parties, limited=not resumed
        )
    if "group" in options:
        groups = GROUPS[options["group"]](transport, placement)
        between = getattr(topology, options["between"])
        return topology.hierarchical([group for group in groups if group], between)
    make = component(section, "exchange.topology", topology, seed=config.seed)
    graphs: topology.Topology = make(config.parties)
    return graphs


def _by_machine(transport: Transport, placement: Placement) -> list[list[int]]:
    names = host_names(transport)
    parties_by_host: dict[str, list[int]] = {name: [] for name in names}
    for name, parties in zip(names, placement, strict=True):
        parties_by_host[name] += parties
    return list(parties_by_host.values())


GROUPS: Final[dict[str, Callable[[Transport, Placement], Sequence[Sequence[int]]]]] = {
    "machine": _by_machine,
    "rank": lambda _, placement: placement,
}
"""The ways to group parties in a hierarchical topology. Every rank must call the chosen function."""
