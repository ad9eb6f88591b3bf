"""What the ways to add up sparse buffers have in common: what they know, what they cost, how they send."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

import numpy as np
from numpy.typing import NDArray

from hpc_fl.backends import Array
from hpc_fl.collectives.allgather import allgather_bytes_sent
from hpc_fl.collectives.compressed import too_large
from hpc_fl.collectives.dense.algorithm import cut, dense_bytes
from hpc_fl.collectives.messages import Arrival, Link, others, send_payload, sent_by
from hpc_fl.collectives.residual import Piece
from hpc_fl.collectives.sparse.vector import SparseVector, sparse_size
from hpc_fl.comm.control import allgather_integers
from hpc_fl.comm.transport import Request, Transport
from hpc_fl.telemetry.ledger import Ledger

TOUCH: Final = 8e-9
"""Seconds to merge or scatter an element on a core: what counts where the network is fast."""
PIECE: Final = 1 << 18
"""Bytes that are worth a message of their own."""
_PIECES: Final = 4


@dataclass(frozen=True)
class Load:
    """A call as every rank knows it: ``n`` elements, of which rank r brings ``counts[r]``.

    ``growth``: how their union grows with the ranks, see :func:`hpc_fl.collectives.sparse.vector.growth_of`.
    ``number``: of the call. ``keep``: of the sum, the k largest are the result; None where it is all of it.
    """

    n: int
    counts: tuple[int, ...]
    number: int = 0
    growth: float = 1.0
    keep: int | None = None

    @property
    def ranks(self) -> int:
        return len(self.counts)

    @property
    def most(self) -> int:
        """What the rank that brings the most brings."""
        return max(self.counts)

    def union(self, ranks: int) -> int:
        """How many elements the sum of so many ranks has, as far as can be told before."""
        return min(self.n, int(self.most * float(ranks) ** self.growth))


Put = Callable[[Piece, Sequence[SparseVector]], None]
"""Takes a piece of the result: what is to be added up there."""


class Peers:
    """The ranks, which exchange sparse vectors and small numbers.

    The ledger is charged payloads as "allreduce", and what is around them and the numbers as "headers".
    """

    def __init__(self, transport: Transport, ledger: Ledger) -> None:
        self._transport, self._ledger = transport, ledger
        self.rank, self.size, self.others = transport.rank, transport.size, others(transport)

    def send(self, vector: SparseVector | None, ranks: Sequence[int]) -> list[Request]:
        """Starts to send it to each of ``ranks``; None says that a sum is not finite."""
        payload = vector.payload() if vector is not None and ranks else None
        return send_payload(self._transport, self._ledger, payload, ranks, "allreduce")

    def expect(self, source: int, n: int, most: int) -> Arrival:
        """Starts to receive a vector of ``n`` elements, of which it brings ``most`` at most."""
        return Arrival.expect(self._transport, source, n, sparse_size(min(n, most), n))

    @staticmethod
    def receive(arrival: Arrival, like: Array) -> SparseVector | None:
        """Waits for it. Raises :class:`WireError`, naming the sender, for anything else."""
        payload = arrival.payload()
        if payload is None:
            return None
        with sent_by(arrival.source):
            return SparseVector.read(payload, like)

    def allgather(self, *numbers: int) -> NDArray[np.int64]:
        """Everybody's numbers: a row for each rank (collective)."""
        everyone = allgather_integers(self._transport, *numbers)
        self._ledger.add("headers", allgather_bytes_sent(8 * len(numbers), self.size))
        return everyone

    def allreduce(self, numbers: NDArray[np.int64] | NDArray[np.float64]) -> None:
        """Sums a few numbers over the ranks, in place (collective); charged as the ring would send them."""
        self._transport.allreduce(numbers)
        self._ledger.add("headers", dense_bytes(numbers.size, self.size, numbers.itemsize))


class SparseScheme(ABC):
    """A way to add up what the ranks bring; all of them end with identical bits."""

    name: str

    def __init__(self, peers: Peers) -> None:
        self._peers = peers

    @staticmethod
    @abstractmethod
    def seconds(load: Load, link: Link) -> float:
        """What a call costs about, by the formula."""

    @abstractmethod
    def reduce(self, mine: SparseVector, load: Load, put: Put) -> int | None:
        """Puts the sum of what the ranks bring, all pieces of 0..n; returns the size of the union, the same
        on all, or None where nobody counted (collective). Raises :class:`NotFiniteError` on all alike.
        """


def equal_parts(start: int, stop: int, count: int) -> list[Piece]:
    """``start`` to ``stop`` in so many pieces of equal length, or one more."""
    return [Piece(start + part.start, start + part.stop) for part in cut(stop - start, count)]


def pieces_for(nbytes: int) -> int:
    """How many messages to make of one of so many bytes: while one is used, the next ones travel."""
    return max(1, min(_PIECES, nbytes // PIECE))


def sound(parts: Sequence[SparseVector | None]) -> list[SparseVector]:
    """Parts that must be finite. Raises :class:`NotFiniteError` for an empty message among them."""
    found = [part for part in parts if part is not None]
    if len(found) < len(parts):
        raise too_large()
    return found
