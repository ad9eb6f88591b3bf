"""Gives a topology the mixing weights that a decentralised strategy needs."""

from hpc_fl.errors import TopologyError
from hpc_fl.gossip.topology import Rule, Schedule, Topology, push_sum
from hpc_fl.gossip.topology.rounding import with_exact_sums
from hpc_fl.strategies.decentralised import Decentralised


def schedule_of(strategy: Decentralised, topology: Topology, weights: Rule | None = None) -> Schedule:
    """Return the mixing matrices that a strategy uses over a topology.

    Args:
        strategy: The algorithm.
        topology: The communication graph.
        weights: The rule for the mixing weights. None takes the topology's own, or else doubly stochastic
            ones. A push-sum strategy uses push-sum weights unless the topology has its own.

    Raises:
        TopologyError: If the weights are not doubly stochastic and the strategy has no push-sum, or if they
            are not symmetric and the strategy is exact diffusion.
    """
    uses_push_sum = strategy.directed and topology.given is None
    schedule = Schedule(topology, push_sum if uses_push_sum else weights, lazy=strategy.lazy)
    if not (strategy.directed or schedule.doubly_stochastic):  # Rounding may have spared only the columns.
        schedule = Schedule(with_exact_sums(topology), weights, lazy=strategy.lazy)

    name = type(strategy).__name__
    if not (strategy.directed or schedule.doubly_stochastic):
        raise TopologyError(
            f"{schedule.name}: columns of the weights sum to one but rows do not, which {name} cannot mix; "
            "take push-sum (strategy sgp), or doubly stochastic weights"
        )
    if strategy.lazy and not schedule.symmetric:
        raise TopologyError(
            f"{schedule.name}: weights are not symmetric, which {name} needs; take an undirected topology, "
            "or gradient_tracking"
        )
    return schedule
