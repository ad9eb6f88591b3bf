"""Places neighbouring parties on one rank, where that saves traffic and keeps the load balanced."""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Iterator, Sequence
from itertools import pairwise
from typing import Final

import numpy as np
from numpy.typing import NDArray

from hpc_fl.gossip.routes import Placement
from hpc_fl.gossip.topology import Graph, Schedule, Topology

Integers = NDArray[np.int64]

_IMBALANCE: Final = 1.05
"""The busiest rank may have this many times the load that it has without blocks."""
_ROUNDS: Final = 16
"""The number of rounds to compare when the graphs never repeat."""


def with_neighbours_together(
    balanced: Placement, loads: Integers, period: Iterable[Integers], machines: Sequence[Hashable]
) -> Placement:
    """Return contiguous blocks if they send fewer models between machines, or else between ranks.

    Args:
        balanced: The placement that only balances the load. It is the result if blocks are no better.
        loads: Each party's work in a round.
        period: The edges of each round, as from :func:`period_edges`.
        machines: The machine of each rank.
    """
    # A machine is numbered by its first rank.
    first_ranks: dict[Hashable, int] = {}
    machine = np.array([first_ranks.setdefault(name, rank) for rank, name in enumerate(machines)])
    blocks = _blocks(loads, machine)
    if _most_load(blocks, loads) > _IMBALANCE * _most_load(balanced, loads):
        return balanced
    rounds = list(period)

    def traffic(placement: Placement) -> tuple[int, int]:
        """Return the models sent between machines, and between ranks. The first number counts more."""
        sent = [models_sent(placement, edges) for edges in rounds]
        senders, receivers = np.concatenate(sent, axis=1)
        return int(np.count_nonzero(machine[senders] != machine[receivers])), len(senders)

    return blocks if traffic(blocks) < traffic(balanced) else balanced


def period_edges(graphs: Schedule | Topology) -> Iterator[Integers]:
    """Yield the edges (2, edges) of each round of a period, or of the first rounds if there is no period."""
    for round_ in range(graphs.period or _ROUNDS):
        yield edges_of(graphs, round_) if isinstance(graphs, Schedule) else _as_array(graphs.graph(round_))


def edges_of(schedule: Schedule, round_: int, present: frozenset[int] | None = None) -> Integers:
    """Return the sources and the targets (2, edges) of a round."""
    return _as_array(schedule.matrix(round_, present).graph())


def _as_array(graph: Graph) -> Integers:
    return np.array(list(graph.edges), np.int64).reshape(-1, 2).T


def models_sent(placement: Placement, edges: Integers) -> Integers:
    """Return the sending and the receiving rank (2, messages) of each model, which a rank receives once."""
    host = np.empty(sum(map(len, placement)), np.int64)
    for rank, parties in enumerate(placement):
        host[list(parties)] = rank
    sources, targets = edges[:, host[edges[0]] != host[edges[1]]]

    # Each pair of a model and a receiving rank is packed into one integer, to remove the duplicates.
    pairs = np.unique(sources * len(placement) + host[targets])
    model, receiver = np.divmod(pairs, len(placement))
    return np.stack([host[model], receiver])


def _blocks(loads: Integers, machine: Integers) -> Placement:
    """Cut the parties into a run for each rank, of about equal load. A machine's runs are adjacent."""
    parties = len(loads)
    ranks = len(machine)
    if parties <= ranks:  # The same ranks stay idle as without blocks.
        machine = machine[:parties]
        cuts = list(range(parties + 1))
    else:
        # Lay the loads end to end, and divide that line evenly. A party goes where its middle lies.
        middles = np.cumsum(loads) - loads / 2
        even_cuts = np.searchsorted(middles, np.arange(1, ranks) * loads.sum() / ranks)
        cuts = [0]
        for rank, cut in enumerate(even_cuts, 1):
            # No run may be empty: neither the one before this cut, nor those of the remaining ranks.
            earliest = cuts[-1] + 1
            latest = parties - ranks + rank
            cuts.append(min(max(int(cut), earliest), latest))
        cuts.append(parties)

    ranks_by_machine = np.argsort(machine, kind="stable").tolist()
    runs = dict(zip(ranks_by_machine, pairwise(cuts), strict=True))
    return tuple(range(*runs.get(rank, (0, 0))) for rank in range(ranks))


def _most_load(placement: Placement, loads: Integers) -> int:
    return max(int(loads[list(parties)].sum()) for parties in placement)
