"""Compressed reduce-scatter and allgather, in which each rank owns one shard of the buffer.

::

    phase 1   a rank encodes its buffer piece by piece, and sends each to the owner of the shard; meanwhile
              it sums the pieces of its own shard as they arrive: its own uncompressed, the others decoded
    check     ranks with non-finite buffers are excluded, and the owners recompute their sums without them
    phase 2   an owner encodes its sums and sends them to all; all decode them, the owner as well

Both encodings have error feedback; that of the second one is kept by the owner. A rank sends 2 (P-1) encoded
shards of n/P elements, whatever P is. Where some ranks are ``servers``, these own all shards: any other sends
its buffer once, encoded, and gets the sums once.

On a GPU the sign codecs process all pieces of a phase together: see :mod:`hpc_fl.collectives.sign_batch`.

With 1 bit: Tang et al.: 1-bit Adam, ICML 2021; Zheng, Huang, Kwok: Communication-Efficient Distributed
Blockwise Momentum SGD with Error-Feedback, NeurIPS 2019.
"""

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from hpc_fl.collectives.compressed import CollectiveCall, sum_overflow_error
from hpc_fl.collectives.messages import PendingPayload, other_ranks, progress, send_payload, sent_by, wait_for
from hpc_fl.collectives.ownership import ShardOwnership
from hpc_fl.collectives.residual import Piece, Residual
from hpc_fl.collectives.sharded_state import ShardedState
from hpc_fl.collectives.sign_batch import SignBatch, can_batch, encode_pieces, join, receive
from hpc_fl.comm.transport import Request
from hpc_fl.compression import Codec, Payload
from hpc_fl.compression.arrays import all_finite
from hpc_fl.compression.signs import Signed
from hpc_fl.errors import NotFiniteError
from hpc_fl.multidevice import MultiDeviceTensor

Found = dict[int, Payload | None]
"""Each rank's payload of one piece, or None if the piece was not finite or was not encoded."""


def sharded_bytes(codec: Codec, n: int, ranks: int, rank: int, servers: int = 0) -> int:
    """Return the payload bytes that one rank sends in a :class:`Sharded` reduction.

    The rank sends the other shards once and its own P-1 times. The result is exact if ``codec.nbytes`` is,
    and an upper bound otherwise. For the 1-bit codec it is at most 2 (P-1) (ceil(n / 8P) + 4 m), with m
    pieces per shard.

    Args:
        codec: The codec.
        n: The number of elements.
        ranks: The number of ranks, P.
        rank: The sender.
        servers: The number of server ranks, as in :class:`Sharded`.
    """
    pieces = ShardOwnership.cut(n, ranks, servers, codec.grain).turns(0)
    return sum(codec.nbytes(len(piece)) * (ranks - 1 if owner == rank else 1) for owner, piece in pieces)


def add_up(
    codec: Codec, received_payloads: Sequence[tuple[int, float, Payload]], out: Tensor, *, begun: bool = False
) -> None:
    """Write the weighted sum of (rank, weight, payload) triples to ``out``, or add it if ``begun`` is set.

    If the first payload has weight 1, it is decoded directly into ``out``.
    """
    for source, share, payload in received_payloads:
        with sent_by(source):
            if not begun and share == 1.0:
                codec.decode(payload, out)
            elif share > 0:
                if not begun:
                    out.zero_()
                codec.accumulate(payload, share, out)
        begun = begun or share > 0
    if not begun:
        out.zero_()


@dataclass(eq=False)
class Sharded(ShardedState):
    """A compressed reduce-scatter and allgather, for any codec that accepts buffers of any length.

    See :class:`hpc_fl.collectives.compressed.Compressed` for the other arguments and for errors.

    Attributes:
        servers: If positive, the last ``servers`` ranks (at most half of all) own the shards and contribute
            no buffer. With 0, every rank does both.
    """

    name = "sharded"

    @classmethod
    def carries(cls, codec: Codec) -> bool:
        # Any divisible codec works here, even if it prefers another collective.
        return codec.divisible if cls is Sharded else super().carries(codec)

    def _reduce(self, x: Tensor, call: CollectiveCall) -> tuple[int, ...]:
        self._shards = self._cut(x.numel())
        split = isinstance(x, MultiDeviceTensor)
        if split and self._residual is not None and not self.encodes_own:
            # The devices of the own shard hold its sums and their residual instead. Every element then costs
            # two floats on its own device, wherever the shard lies.
            self._residual.omit(self._shards.shard(self._transport.rank))
        if (split or x.is_cuda) and x.numel() and can_batch(self.codec):
            left_out, sums = self._scatter_batched(self.codec, x, call)
            self._spread_batched(self.codec, x, sums)
            return left_out
        return self._reduce_piecewise(x, call)

    def _scatter_batched(
        self, codec: Signed, x: Tensor, call: CollectiveCall
    ) -> tuple[tuple[int, ...], Tensor]:
        """Run phase 1 on all pieces at once. Return the excluded ranks and the sums of the own shard."""
        transport, rank = self._transport, self._transport.rank
        own, shard = self._shards.of[rank], self._shards.shard(rank).of(x)
        arrivals = {
            source: [self._expect(source, piece) for piece in own] for source in other_ranks(transport)
        }
        pieces = [
            piece for owned in self._shards.of for piece in owned if self.encodes_own or piece not in own
        ]
        takes_part = call.shares()[rank] > 0
        encodes = takes_part and (self.encodes_own or all_finite(shard))
        encoded = encode_pieces(codec, x, pieces, self._residual) if encodes else None
        payloads, sends = encoded or {}, []
        for owner, piece in self._shards.turns(rank + 1):
            if owner != rank:
                sends += send_payload(transport, self.ledger, payloads.get(piece), [owner], "allreduce")
                progress(sends)
        received = {source: [receive(codec, one) for one in coming] for source, coming in arrivals.items()}
        received[rank] = [payloads.get(piece) for piece in own]
        wait_for(sends)
        left_out = self._not_finite(encoded is not None or not takes_part, commit=takes_part)
        # The shares are final, so sums that do not become a residual can overwrite the input.
        sums = shard if self._server is None else self._allocate_sums(x)
        if own:
            found = {source: join(messages) for source, messages in received.items()}
            self._add_up(SignBatch(codec, own), shard, found, call.shares(left_out), sums)
        return left_out, sums

    def _spread_batched(self, codec: Signed, x: Tensor, sums: Tensor) -> None:
        """Run phase 2 on all pieces at once."""
        transport, shards, peers = self._transport, self._shards.of, other_ranks(self._transport)
        arrivals = {piece: self._expect(owner, piece) for owner in peers for piece in shards[owner]}
        own = {piece: self._within(piece) for piece in shards[transport.rank]}
        if self._server is not None:
            self._server.begin(sums, over=True)
        encoded = encode_pieces(codec, sums, list(own.values()), self._server) or {}
        payloads, sends = {piece: encoded.get(local) for piece, local in own.items()}, []
        for payload in payloads.values():
            sends += send_payload(transport, self.ledger, payload, peers, "allreduce")
            progress(sends)
        payloads |= {piece: receive(codec, arrival) for piece, arrival in arrivals.items()}
        wait_for(sends)
        result = join([payloads[piece] for owned in shards for piece in owned])
        if result is None:
            raise sum_overflow_error()
        SignBatch.decode(result, x)
        self._commit_sums()

    def _reduce_piecewise(self, x: Tensor, call: CollectiveCall) -> tuple[int, ...]:
        """Run both phases one piece at a time, so that encoding and decoding overlap with sending."""
        transport, rank = self._transport, self._transport.rank
        own, sums = self._shards.of[rank], self._allocate_sums(x)
        expected = deque(
            (piece, [self._expect(one, piece) for one in other_ranks(transport)]) for piece in own
        )
        found: dict[Piece, Found] = {}

        def add_up(piece: Piece, shares: Sequence[float]) -> None:
            self._add_up(self.codec, piece.of(x), found[piece], shares, self._within(piece).of(sums))

        def take(wait: bool) -> None:
            """Sum, in order, the pieces that have arrived from all ranks, or all pieces if ``wait``."""
            while expected:
                piece, arrivals = expected[0]
                if not (wait or (piece in found and all(arrival.done() for arrival in arrivals))):
                    return
                found[piece] |= {arrival.source: arrival.payload() for arrival in arrivals}
                add_up(piece, call.shares())
                expected.popleft()

        sends, finite = self._scatter(x, call, found, lambda: take(False))
        take(True)
        wait_for(sends)
        left_out = self._not_finite(finite, commit=call.shares()[rank] > 0)
        for piece in own if left_out else ():
            add_up(piece, call.shares(left_out))
        self._spread(x, sums, call)
        return left_out

    def _within(self, piece: Piece) -> Piece:
        """Convert a piece of this rank's shard to its position in the buffer of sums."""
        start = self._shards.start(self._transport.rank)
        return Piece(piece.start - start, piece.stop - start)

    def _expect(self, source: int, piece: Piece) -> PendingPayload:
        return PendingPayload.expect(self._transport, source, len(piece), self.codec.nbytes(len(piece)))

    def _scatter(
        self, x: Tensor, call: CollectiveCall, found: dict[Piece, Found], take: Callable[[], None]
    ) -> tuple[list[Request], bool]:
        """Encode and send each piece, calling ``take`` in between to add the pieces that have arrived.

        Return the sends in flight and whether the buffer was finite. Messages are empty from the first
        non-finite piece on, and on a rank whose weight is 0.
        """
        rank = self._transport.rank
        sends: list[Request] = []
        takes_part = call.shares()[rank] > 0
        own = self._shards.of[rank]
        finite = not takes_part or self.encodes_own or all(all_finite(one.of(x)) for one in own)
        # A rank begins with its neighbour, or all would send to rank 0 first.
        for owner, piece in self._shards.turns(rank + 1):
            encodes = takes_part and finite and (owner != rank or self.encodes_own)
            payload = self._try_encode(self._residual, x, piece, call, 0) if encodes else None
            finite = finite and (payload is not None or not encodes)
            if owner != rank:
                sends += send_payload(self._transport, self.ledger, payload, [owner], "allreduce")
            else:
                found[piece] = {rank: payload}
            progress(sends)
            take()
        return sends, finite

    def _try_encode(
        self, residual: Residual | None, x: Tensor, piece: Piece, call: CollectiveCall, phase: int
    ) -> Payload | None:
        """Return the payload of a piece of ``x``, or None if the piece is not finite."""
        # Each rank, phase and piece needs its own random stream.
        stream = (2 * self._transport.rank + phase) * x.numel() + piece.start
        codec = self.codec.at(call.number, stream)
        try:
            return codec.encode(piece.of(x)) if residual is None else residual.encode(codec, x, piece)
        except NotFiniteError:
            return None

    def _add_up(self, codec: Codec, own: Tensor, found: Found, shares: Sequence[float], out: Tensor) -> None:
        """Write the weighted sum of the ranks' pieces to ``out``: ``own`` first, then the others by rank."""
        rank = self._transport.rank
        begun = shares[rank] > 0 and not self.encodes_own
        if begun:
            torch.mul(own, shares[rank], out=out)
        received_payloads = [
            (source, payload) for source, payload in sorted(found.items()) if payload is not None
        ]
        add_up(codec, [(one, shares[one], payload) for one, payload in received_payloads], out, begun=begun)

    def _spread(self, x: Tensor, sums: Tensor, call: CollectiveCall) -> None:
        """Encode and send the own sums, and decode the sums of all owners into ``x``."""
        rank, peers = self._transport.rank, other_ranks(self._transport)
        turns = [(owner, piece) for owner, piece in self._shards.turns(rank + 1) if owner != rank]
        arrivals = deque((self._expect(owner, piece), piece) for owner, piece in turns)
        if self._server is not None:
            self._server.begin(sums, over=True)
        sends, finite = [], True

        def take(wait: bool) -> bool:
            """Decode the sums that have arrived, or all if ``wait``. Return whether they were finite."""
            received_finite = True
            while arrivals and (wait or arrivals[0][0].done()):
                arrival, piece = arrivals.popleft()
                payload = arrival.payload()
                received_finite = received_finite and payload is not None
                if payload is not None:
                    with sent_by(arrival.source):
                        self.codec.decode(payload, piece.of(x))
            return received_finite

        for piece in self._shards.of[rank]:
            payload = self._try_encode(self._server, sums, self._within(piece), call, 1)
            sends += send_payload(self._transport, self.ledger, payload, peers, "allreduce")
            progress(sends)
            if payload is not None:
                self.codec.decode(payload, piece.of(x))
            finite = take(False) and payload is not None and finite
        finite = take(True) and finite
        wait_for(sends)
        if not finite:
            raise sum_overflow_error()
        self._commit_sums()
