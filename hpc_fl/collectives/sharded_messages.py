"""The sharded reduction with a message for each piece, so that encoding and decoding overlap with sending."""

from collections.abc import Callable, Sequence
from functools import partial

from hpc_fl.collectives.call import sum_overflow_error
from hpc_fl.collectives.messages import (
    PendingPayload,
    fence,
    other_ranks,
    progress,
    send_payload,
    sent_by,
    wait_for,
)
from hpc_fl.collectives.piece_coder import PieceCoder
from hpc_fl.collectives.residual import Piece
from hpc_fl.collectives.rows import rows_device
from hpc_fl.collectives.sharded_path import ShardedCall, ShardedPath
from hpc_fl.comm.phases import Phases
from hpc_fl.comm.transport import Request
from hpc_fl.compression import Payload
from hpc_fl.compression.arrays import all_finite


class MessagePath(ShardedPath):
    """Sends each piece as soon as it is encoded. An empty message stands for a piece that does not count.

    Args:
        sharded_call: The call.
        coder: Encodes, sums and decodes single pieces.
        turns: All pieces with their owners, in the order in which this rank sends them.
        compare: Returns the ranks that are not finite, given whether this one is (collective).
    """

    def __init__(
        self,
        sharded_call: ShardedCall,
        coder: PieceCoder,
        turns: Sequence[tuple[int, Piece]],
        compare: Callable[[bool], tuple[int, ...]],
    ) -> None:
        self._sharded_call = sharded_call
        self._coder = coder
        self._turns = turns
        self._compare = compare
        self._rank = sharded_call.transport.rank
        self._peers = other_ranks(sharded_call.transport)
        self._own_pieces = sharded_call.shards.of[self._rank]
        self._is_finite = True
        self._sends: list[Request] = []
        self._arrivals: dict[Piece, list[PendingPayload]] = {}
        self._terms: dict[Piece, dict[int, Payload | None]] = {piece: {} for piece in self._own_pieces}
        self._sums: list[Payload | None] = []

    def scatter(self) -> Phases[None]:
        sharded_call = self._sharded_call
        # The receives are posted first, so that no early message needs a copy inside MPI.
        for piece in self._own_pieces:
            self._arrivals[piece] = [self._coder.expect(source, piece) for source in self._peers]
        for owner, piece in self._turns:
            if owner != self._rank:
                self._send(self._encode(piece), [owner])
            elif sharded_call.encodes_own:
                self._terms[piece][owner] = self._encode(piece)
        yield from fence(sharded_call.transport, sharded_call.ledger)

    def sum_own_shard(self, shares: list[float]) -> Phases[None]:
        self._sums = []
        for piece, terms in self._terms.items():
            # A repeated sum finds no arrivals, and reuses the terms that the first one has received.
            for arrival in self._arrivals.pop(piece, ()):
                terms[arrival.source] = arrival.payload(rows_device(self._sharded_call.x))
            self._sums.append(self._coder.encode_sum(piece, terms, shares))
            progress(self._sends)
        self._finish_sends()
        yield from ()  # Nothing is sent, so there is no phase to wait for.

    def non_finite_ranks(self) -> tuple[int, ...]:
        sharded_call = self._sharded_call
        # A finite sum shows that the own term was finite, so that term rarely needs a pass of its own.
        if self._is_finite and sharded_call.takes_part and None in self._sums:
            self._is_finite = all_finite(sharded_call.shards.shard(self._rank).of(sharded_call.x))
        if sharded_call.call.checks is None:
            return self._compare(self._is_finite)
        # The caller of an optimistic call compares the ranks' findings once for all its buffers.
        return () if self._is_finite else (self._rank,)

    def gather(self) -> Phases[None]:
        sharded_call = self._sharded_call
        foreign = [(owner, piece) for owner, piece in self._turns if owner != self._rank]
        arrivals = [(self._coder.expect(owner, piece), piece) for owner, piece in foreign]
        for payload in self._sums:
            self._send(payload, self._peers)
        yield from fence(sharded_call.transport, sharded_call.ledger)

        # Decode the own sums while the others are in flight. A missing sum was not finite.
        overflowed = None in self._sums
        for piece, payload in zip(self._own_pieces, self._sums, strict=True):
            if payload is not None:
                sharded_call.write(partial(self._coder.decode, payload, piece))
            progress(self._sends)
        for arrival, piece in arrivals:
            payload = arrival.payload(rows_device(sharded_call.x))
            if payload is None:
                overflowed = True
            else:
                sharded_call.write(partial(_decode, self._coder, arrival.source, payload, piece))
        self._finish_sends()
        if overflowed:
            raise sum_overflow_error()

    def _encode(self, piece: Piece) -> Payload | None:
        """Return a piece's payload, or None with a weight of 0 and from the first non-finite piece on."""
        if not (self._sharded_call.takes_part and self._is_finite):
            return None
        payload = self._coder.encode(piece)
        self._is_finite = payload is not None
        return payload

    def _send(self, payload: Payload | None, ranks: Sequence[int]) -> None:
        self._sends += send_payload(
            self._sharded_call.transport, self._sharded_call.ledger, payload, ranks, "allreduce"
        )
        progress(self._sends)

    def _finish_sends(self) -> None:
        wait_for(self._sends)
        self._sends = []


def _decode(coder: PieceCoder, source: int, payload: Payload, piece: Piece) -> None:
    with sent_by(source):
        coder.decode(payload, piece)
