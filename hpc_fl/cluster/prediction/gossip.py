"""The cost of a gossip round, counted from the mixing matrices and party placement that training uses."""

from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property
from statistics import fmean
from typing import Final

import numpy as np

from hpc_fl.collectives.cluster_model import ClusterModel, Work
from hpc_fl.compression import Codec
from hpc_fl.data import place
from hpc_fl.data.source import Int64Array
from hpc_fl.gossip.topology import Schedule, one_peer_exponential, ring
from hpc_fl.training.cohort import Cohort, FixedCohort

MOST_PARTIES: Final = 4096
"""The largest graph whose matrices and spectral gap can be computed within a few seconds."""
_ROUNDS: Final = 16
"""The number of rounds to average over when the schedule is not periodic."""


@dataclass(frozen=True)
class Gossip:
    """The cost model of gossip over one topology.

    Attributes:
        schedule: The mixing matrix of each round.
        sizes: Each party's number of samples, which determines its rank.
        cohort: The parties of each round.
        buffers: The number of model-sized buffers that a party mixes.
    """

    schedule: Schedule
    sizes: Int64Array
    cohort: Cohort
    buffers: int = 1

    @cached_property
    def agreed_after(self) -> int | None:
        """The rounds until disagreement shrinks 1,000-fold, or None with absent or too many parties."""
        known = self._present == len(self.sizes) <= MOST_PARTIES
        return self.schedule.rounds_to_consensus() if known else None

    def work(self, world: ClusterModel, codec: Codec, n: int) -> Work:
        """Return the busiest rank's mean messages, bytes and kernel time per round, for ``n`` parameters."""
        host = np.empty(len(self.sizes), np.int64)
        for rank, parties in enumerate(place(self.sizes, min(world.ranks, len(host)))):
            host[list(parties)] = rank
        sent, leaving = (
            self.buffers * fmean(_most_models_sent(host, edges, together) for edges in self._edges)
            for together in (1, world.per_node)
        )
        kernel, hosted = world.kernels[codec.name], -(-self._present // world.ranks)
        degree = fmean(edges.shape[1] for edges in self._edges) / self._present
        computing = self.buffers * hosted * (kernel.encode + degree * kernel.decode) * n
        return Work(
            min(sent, 1),
            sent * codec.nbytes(n),
            computing,
            handled=sent,
            sharing=leaving / sent if sent else 0.0,
        )

    @property
    def _present(self) -> int:
        return len(self.cohort(0))

    @cached_property
    def _edges(self) -> list[Int64Array]:
        """The (source, target) pairs of each round, as arrays of shape (2, edges)."""
        repeats = self.schedule.period if self._present == len(self.sizes) else None
        graphs = (
            self.schedule.matrix(round_, frozenset(self.cohort(round_))).graph()
            for round_ in range(repeats or _ROUNDS)
        )
        return [np.array(list(graph.edges), np.int64).reshape(-1, 2).T for graph in graphs]


def _most_models_sent(host: Int64Array, edges: Int64Array, together: int) -> int:
    """Return the most models that leave ``together`` consecutive ranks, once for each receiving rank."""
    sources, targets = edges
    model, receiver = np.divmod(np.unique(sources * len(host) + host[targets]), len(host))
    sender = host[model] // together
    return int(np.bincount(sender[sender != receiver // together], minlength=1).max())


def compared(sizes: Int64Array) -> Iterator[Gossip]:
    """Yield ring and one-peer exponential gossip as alternatives, if there are 3 to 4,096 parties."""
    if 2 < len(sizes) <= MOST_PARTIES:
        everybody = FixedCohort([range(len(sizes))])
        for make in (ring, one_peer_exponential):
            yield Gossip(Schedule(make(len(sizes))), sizes, everybody)
