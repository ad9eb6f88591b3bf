"""The messages that a rank sends and receives in one gossip step, derived from the mixing matrix."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Final, Self

import numpy as np
from numpy.typing import NDArray

from hpc_fl.comm.control import allgather_json
from hpc_fl.comm.transport import Transport
from hpc_fl.errors import TransportError
from hpc_fl.gossip.topology import MixingMatrix

Placement = tuple[Sequence[int], ...]
"""The nodes that each rank hosts, in ascending order. Every node appears once, and a rank may host none."""

MAX_CACHED_MATRICES: Final = 64
"""The number of matrices whose routes are cached. It exceeds the period of the usual schedules."""

_SPARSE: Final = 8
"""A matrix counts as sparse if fewer than one in this many of its entries are non-zero."""


@dataclass(frozen=True)
class Sent:
    """An outgoing row: hosted row ``row`` is sent once to each of ``ranks``."""

    row: int
    ranks: tuple[int, ...]


@dataclass(frozen=True)
class Received:
    """An incoming row from ``rank``, with the (row, weight) pairs of the hosted rows that use it.

    ``node`` is the node whose row it is, or -1 where rows are sent between ranks and not between nodes.
    """

    rank: int
    targets: tuple[tuple[int, float], ...]
    node: int = -1


@dataclass(frozen=True)
class Routes:
    """One rank's communication plan for a gossip step. Messages between two ranks are ordered by node.

    Attributes:
        matrix: The mixing matrix.
        sent: The outgoing rows.
        received: The incoming rows.
        self_weights: The self-weight of each hosted row.
        inside: For each hosted row, the (row, weight) pairs of the other hosted rows that use it.
    """

    matrix: MixingMatrix
    sent: tuple[Sent, ...]
    received: tuple[Received, ...]
    self_weights: tuple[float, ...]
    inside: tuple[tuple[tuple[int, float], ...], ...]

    @property
    def leaving(self) -> int:
        """The number of messages that leave this rank."""
        return sum(len(sent.ranks) for sent in self.sent)

    def among_hosted(self, finite: Sequence[bool]) -> "HostedWeights":
        """Return the weights among the hosted rows.

        A row that receives from a non-finite row adds that row's weight to its self-weight.
        """
        return self._among_finite if all(finite) else self._among(finite)

    @cached_property
    def _among_finite(self) -> "HostedWeights":
        return self._among([True] * len(self.self_weights))

    def _among(self, finite: Sequence[bool]) -> "HostedWeights":
        rows = [{row: self_weight} for row, self_weight in enumerate(self.self_weights)]
        for source, receivers in enumerate(self.inside):
            for receiver, weight in receivers:
                column = source if finite[source] else receiver
                rows[receiver][column] = rows[receiver].get(column, 0.0) + weight
        return HostedWeights(MixingMatrix(tuple(rows)))

    @classmethod
    def of(cls, matrix: MixingMatrix, placement: Placement, rank: int) -> Self:
        """Compute the routes of ``rank``. Raise :class:`TransportError` if the matrix has the wrong size."""
        nodes = placement[rank]
        host = {node: host_rank for host_rank, hosted in enumerate(placement) for node in hosted}
        if matrix.size != len(host):
            raise TransportError(
                f"mixing matrix of {matrix.size} nodes, the ranks host {len(host)}; these must be the same"
            )

        # For each node on another rank, the (row, weight) pairs of the hosted rows that use it.
        row_of = {node: row for row, node in enumerate(nodes)}
        receivers_of: dict[int, list[tuple[int, float]]] = {}
        for node, row in row_of.items():
            for source, weight in matrix.sources(node):
                if source not in row_of:
                    receivers_of.setdefault(source, []).append((row, weight))

        # Each rank starts with the next rank, so that they do not all send to rank 0 first.
        size = len(placement)
        sources = sorted(receivers_of, key=lambda node: ((rank - host[node]) % size, node))
        sent = []
        for node, row in row_of.items():
            ranks = {host[target] for target, _ in matrix.targets(node)} - {rank}
            if ranks:
                sent.append(Sent(row, tuple(sorted(ranks, key=lambda other: (other - rank) % size))))

        return cls(
            matrix,
            sent=tuple(sent),
            received=tuple(Received(host[node], tuple(receivers_of[node]), node) for node in sources),
            self_weights=tuple(map(matrix.self_weight, nodes)),
            inside=tuple(
                tuple((row_of[target], weight) for target, weight in matrix.targets(node) if target in row_of)
                for node in nodes
            ),
        )


class HostedWeights:
    """The weights among the B rows that a rank hosts, in the forms that the products take.

    Attributes:
        sources: Each row's sources, ascending, and their weights.
        is_sparse: Whether multiplying only the non-zero weights is faster than a dense product.
    """

    def __init__(self, matrix: MixingMatrix) -> None:
        self._matrix = matrix
        self.sources = [
            (np.array(sorted(row), np.int64), np.array([row[j] for j in sorted(row)])) for row in matrix.rows
        ]
        self.is_sparse = sum(map(len, matrix.rows)) * _SPARSE < matrix.size**2

    @cached_property
    def dense(self) -> NDArray[np.float64]:
        """The weights as (B, B)."""
        return self._matrix.dense()


class PerMatrix[T]:
    """A bounded cache of ``make(matrix)``, keyed by the identity of the matrix."""

    def __init__(self, make: Callable[[MixingMatrix], T]) -> None:
        self._make = make
        self._known: dict[int, tuple[MixingMatrix, T]] = {}

    def __call__(self, matrix: MixingMatrix) -> T:
        known = self._known.get(id(matrix))  # no other matrix can have this id while this one is held here
        if known is None:
            if len(self._known) >= MAX_CACHED_MATRICES:
                self._known.clear()
            known = self._known[id(matrix)] = (matrix, self._make(matrix))
        return known[1]


def gossip_bytes(matrix: MixingMatrix, placement: Placement, rank: int, nbytes: int) -> int:
    """Return the bytes that one rank sends in a gossip step, without headers.

    Args:
        matrix: The mixing matrix.
        placement: The nodes that each rank hosts.
        rank: The sending rank.
        nbytes: The size of one encoded row, which is sent once to each rank that needs it.
    """
    return nbytes * Routes.of(matrix, placement, rank).leaving


def check_placement(placement: Sequence[Sequence[int]], size: int) -> None:
    """Raise :class:`TransportError` unless ``size`` ranks host the nodes 0, 1, ... once each, ascending."""
    nodes = [node for hosted in placement for node in hosted]
    if len(placement) != size:
        raise TransportError(f"placement: nodes of {len(placement)} ranks given, there are {size}")
    if sorted(nodes) != list(range(len(nodes))):
        raise TransportError(f"placement: nodes 0 to {len(nodes) - 1} expected once each, given {nodes[:16]}")
    if any(list(hosted) != sorted(hosted) for hosted in placement):
        raise TransportError("placement: the nodes of a rank must ascend; sort them")


def check_neighbours(what: str, ranks: Iterable[int], rank: int, size: int) -> None:
    """Raise :class:`TransportError` unless ``ranks`` are distinct, below ``size`` and other than ``rank``."""
    given = list(ranks)
    if len(set(given)) < len(given) or rank in given or not all(0 <= other < size for other in given):
        raise TransportError(
            f"{what}: ranks {given[:16]} given on rank {rank}; other ranks of 0 to {size - 1} expected, "
            "once each"
        )


def gather_neighbours(transport: Transport, what: str, ranks: Sequence[int]) -> list[list[int]]:
    """Allgather every rank's neighbour list. Every rank must call this.

    If any list fails :func:`check_neighbours`, every rank raises its :class:`TransportError`.
    """
    neighbours_of = allgather_json(transport, list(ranks))
    for rank, neighbours in enumerate(neighbours_of):
        check_neighbours(what, neighbours, rank, transport.size)
    return neighbours_of
