"""What a round of gossip costs: counted from the matrices, and the placement of parties, of training."""

from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property
from statistics import fmean
from typing import Final

import numpy as np

from hpc_fl.collectives.world import ClusterModel, Work
from hpc_fl.compression import Codec
from hpc_fl.data import place
from hpc_fl.data.source import Int64Array
from hpc_fl.topology import Schedule, one_peer_exponential, ring
from hpc_fl.training.cohort import Cohort, Listed

MOST_PARTIES: Final = 1000
"""Eigenvalues of the matrices of more parties take longer than a few seconds."""
_ROUNDS: Final = 16
"""So many are counted where rounds do not repeat."""


@dataclass(frozen=True)
class Gossip:
    """``schedule``: who mixes with whom; ``sizes`` (parties,): samples, by which parties are placed on ranks;
    ``cohort``: the parties of a round; ``buffers``: how many as long as the model a party mixes.
    """

    schedule: Schedule
    sizes: Int64Array
    cohort: Cohort
    buffers: int = 1

    @cached_property
    def agreed_after(self) -> int | None:
        """Rounds until a thousandth of the distance is left; None where not known, as with absent parties."""
        known = self._present == len(self.sizes) <= MOST_PARTIES
        return self.schedule.rounds_to_consensus() if known else None

    def work(self, world: ClusterModel, codec: Codec, n: int) -> Work:
        """What the busiest rank does, in the mean of the rounds."""
        host = np.empty(len(self.sizes), np.int64)
        for rank, parties in enumerate(place(self.sizes, min(world.ranks, len(host)))):
            host[list(parties)] = rank
        sent = self.buffers * fmean(_leaving(host, *edges) for edges in self._edges)
        kernel, hosted = world.kernels[codec.name], -(-self._present // world.ranks)
        degree = fmean(edges.shape[1] for edges in self._edges) / self._present
        computing = self.buffers * hosted * (kernel.encode + degree * kernel.decode) * n
        return Work(sent, sent * codec.nbytes(n), computing, "pairs")

    @property
    def _present(self) -> int:
        return len(self.cohort(0))

    @cached_property
    def _edges(self) -> list[Int64Array]:
        """By round, the sources and the targets, (2, edges)."""
        repeats = self.schedule.period if self._present == len(self.sizes) else None
        graphs = (
            self.schedule.matrix(round_, frozenset(self.cohort(round_))).graph()
            for round_ in range(repeats or _ROUNDS)
        )
        return [np.array(list(graph.edges), np.int64).reshape(-1, 2).T for graph in graphs]


def _leaving(host: Int64Array, sources: Int64Array, targets: Int64Array) -> int:
    """Models that the busiest rank sends: each goes once to every other rank that hosts a taker of it."""
    model, taker = np.divmod(np.unique(sources * len(host) + host[targets]), len(host))
    return int(np.bincount(host[model[host[model] != taker]], minlength=1).max())


def compared(sizes: Int64Array) -> Iterator[Gossip]:
    """Sparse topologies to put beside what is configured; none where they would be complete, or too large."""
    if 2 < len(sizes) <= MOST_PARTIES:
        everybody = Listed([range(len(sizes))])
        for make in (ring, one_peer_exponential):
            yield Gossip(Schedule(make(len(sizes))), sizes, everybody)
