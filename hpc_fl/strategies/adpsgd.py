"""Asynchronous decentralised parallel SGD, in rounds: train, then average with one neighbour at a time.

Lian, Zhang, Zhang, Liu: Asynchronous Decentralized Parallel Stochastic Gradient Descent, ICML 2018. Ranks
synchronise only at the end of a round, to record metrics. The pairs and their order depend on timing. For a
version without rounds, see :class:`hpc_fl.optimizers.AsynchronousOptimizer`.
"""

from dataclasses import dataclass

from hpc_fl.strategies.decentralised import Decentralised
from hpc_fl.strategies.specs import AdpsgdSpec


@dataclass(frozen=True)
class ADPSGD(AdpsgdSpec, Decentralised):
    """AD-PSGD: pairwise averaging with neighbours in an undirected topology, with one party per rank."""
