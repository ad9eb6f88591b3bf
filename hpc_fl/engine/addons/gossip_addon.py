"""Gossip, for a run with ``exchange.topology``."""

from typing import TYPE_CHECKING

from hpc_fl.engine.addons.loader import on_first_use

if TYPE_CHECKING:
    from hpc_fl.engine.assemble.exchanges.gossip import make_gossip_exchange
    from hpc_fl.engine.meetings import Meetings, barrier_fact, why_barrier
    from hpc_fl.engine.plan.gossip import choose_gossip, recorded_choice, recorded_momentum
    from hpc_fl.engine.plan.topology import graph_edges, graph_period, make_schedule
    from hpc_fl.engine.rounds.gossip import GossipRounds, LocalRound
    from hpc_fl.engine.rounds.mean_model import EstimatedMeanModel
    from hpc_fl.exchange.mixing_probe import MixingProbe
    from hpc_fl.gossip import topology
    from hpc_fl.gossip.blocks import with_neighbours_together
    from hpc_fl.gossip.topology.schedule import Schedule
    from hpc_fl.gossip.training import LEAST_MIXING, warnings_of

__getattr__ = on_first_use(__name__)
