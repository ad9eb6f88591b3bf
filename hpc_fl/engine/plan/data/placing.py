"""Decides which rank hosts which party."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from hpc_fl import data
from hpc_fl.collectives.intranode import host_names
from hpc_fl.comm.transport import Transport
from hpc_fl.config import Config
from hpc_fl.data.source import Int64Array
from hpc_fl.engine.addons import gossip_addon
from hpc_fl.engine.plan.components import Components
from hpc_fl.engine.plan.data.resume_info import ResumeInfo
from hpc_fl.engine.plan.resolve import with_parties
from hpc_fl.errors import ConfigError


def place_parties(
    config: Config,
    components: Components,
    sizes: Sequence[int] | Int64Array,
    names: Sequence[str],
    transport: Transport,
    before: ResumeInfo,
) -> tuple[Sequence[int], ...]:
    """Balance the parties over the ranks that are not servers, and follow any gossip graph (collective).

    Raises:
        ConfigError: If there are too many servers, or the topology does not suit the parties.
    """
    servers = config.comm.servers
    ranks = transport.size
    topology = config.exchange.topology
    if 2 * servers > ranks:
        raise ConfigError(f"comm.servers: got {servers}, expected at most half of {ranks} ranks")
    balanced = data.place(sizes, ranks - servers) + ((),) * servers
    # The groups of a hierarchical topology follow from the placement.
    if ranks == 1 or topology is None or "group" in topology.options():
        return balanced

    names = () if before.unnamed_nodes else names
    counted = with_parties(config, len(sizes))
    edges = list(gossip_addon.graph_edges(counted, components.decentralised, names, resumed=before.resumed))
    # The ranks that share a party's layers each decide with other peers, and must come to one result.
    machines = host_names(transport) if config.parallel.party_ranks == 1 else [""] * ranks
    return gossip_addon.with_neighbours_together(balanced, round_loads(config, sizes), edges, machines)


def round_loads(config: Config, sizes: Sequence[int] | Int64Array) -> Int64Array:
    """Return each party's work in a round: its samples, unless all take the same steps on batches."""
    samples = np.asarray(sizes, np.int64)
    training = config.training
    if training.steps is None or training.step_size is None or training.local is not None:
        return samples
    return np.minimum(samples, training.step_size)
