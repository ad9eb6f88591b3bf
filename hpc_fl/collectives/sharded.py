"""Every rank owns a shard: encoded pieces go to their owners, who add them up, encode the sums and send them.

::

    phase 1   a rank encodes its buffer piece by piece, and sends each to the owner of the shard; meanwhile
              it adds up those pieces of its own that have arrived: its own, as it is, + the others' decoded
    check     whose buffers were not finite? The owners leave these out, of sums already made too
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

from hpc_fl.collectives.compressed import CollectiveCall, too_large
from hpc_fl.collectives.messages import Arrival, others, progress, send_payload, sent_by, wait_for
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
"""A piece as encoded by each rank; None where it was not finite, or is taken as it is."""


def sharded_bytes(codec: Codec, n: int, ranks: int, rank: int, servers: int = 0) -> int:
    """Payload bytes that ``rank`` sends: the pieces of the others' shards once, each of its own P-1 times.

    Exact where the codec's ``nbytes`` is, else a bound. For the 1-bit codec at most 2 (P-1) (ceil(n / 8P) +
    4 m) with m pieces a shard.
    """
    pieces = ShardOwnership.cut(n, ranks, servers, codec.grain).turns(0)
    return sum(codec.nbytes(len(piece)) * (ranks - 1 if owner == rank else 1) for owner, piece in pieces)


def add_up(
    codec: Codec, came: Sequence[tuple[int, float, Payload]], out: Tensor, *, begun: bool = False
) -> None:
    """Adds what has come, each from a rank, decoded and times its share, to ``out``, or, unless that is
    ``begun``, puts it in place of what is there: the first one that counts whole costs no more than a copy.
    """
    for source, share, payload in came:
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

    Args:
        servers: If positive, the last ``servers`` ranks (at most half of all) own the shards and contribute
            no buffer. With 0, every rank does both.
    """

    name = "sharded"

    @classmethod
    def carries(cls, codec: Codec) -> bool:
        # Parts of a buffer can be encoded by codecs for which there is something better as well.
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
        arrivals = {source: [self._expect(source, piece) for piece in own] for source in others(transport)}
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
        transport, shards, peers = self._transport, self._shards.of, others(self._transport)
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
            raise too_large()
        SignBatch.decode(result, x)
        self._commit_sums()

    def _reduce_piecewise(self, x: Tensor, call: CollectiveCall) -> tuple[int, ...]:
        """Run both phases one piece at a time, so that encoding and decoding overlap with sending."""
        transport, rank = self._transport, self._transport.rank
        own, sums = self._shards.of[rank], self._allocate_sums(x)
        expected = deque((piece, [self._expect(one, piece) for one in others(transport)]) for piece in own)
        found: dict[Piece, Found] = {}

        def add_up(piece: Piece, shares: Sequence[float]) -> None:
            self._add_up(self.codec, piece.of(x), found[piece], shares, self._within(piece).of(sums))

        def take(wait: bool) -> None:
            """Adds up, in order, the pieces that all ranks have sent; all of them with ``wait``."""
            while expected:
                piece, arrivals = expected[0]
                if not (wait or (piece in found and all(arrival.done() for arrival in arrivals))):
                    return
                found[piece] |= {arrival.source: arrival.payload() for arrival in arrivals}
                add_up(piece, call.shares())
                expected.popleft()

        sends, sound = self._scatter(x, call, found, lambda: take(False))
        take(True)
        wait_for(sends)
        left_out = self._not_finite(sound, commit=call.shares()[rank] > 0)
        for piece in own if left_out else ():
            add_up(piece, call.shares(left_out))
        self._spread(x, sums, call)
        return left_out

    def _within(self, piece: Piece) -> Piece:
        """A piece of the own shard as one of the sums."""
        start = self._shards.start(self._transport.rank)
        return Piece(piece.start - start, piece.stop - start)

    def _expect(self, source: int, piece: Piece) -> Arrival:
        return Arrival.expect(self._transport, source, len(piece), self.codec.nbytes(len(piece)))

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
        sound = not takes_part or self.encodes_own or all(all_finite(one.of(x)) for one in own)
        # A rank begins with its neighbour, or all would send to rank 0 first.
        for owner, piece in self._shards.turns(rank + 1):
            encodes = takes_part and sound and (owner != rank or self.encodes_own)
            payload = self._encoded(self._residual, x, piece, call, 0) if encodes else None
            sound = sound and (payload is not None or not encodes)
            if owner != rank:
                sends += send_payload(self._transport, self.ledger, payload, [owner], "allreduce")
            else:
                found[piece] = {rank: payload}
            progress(sends)
            take()
        return sends, sound

    def _encoded(
        self, residual: Residual | None, x: Tensor, piece: Piece, call: CollectiveCall, phase: int
    ) -> Payload | None:
        """The payload of a piece of ``x``; None where it is not finite."""
        # What is drawn at random must not be the same for two ranks, phases or pieces.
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
        came = [(source, payload) for source, payload in sorted(found.items()) if payload is not None]
        add_up(codec, [(one, shares[one], payload) for one, payload in came], out, begun=begun)

    def _spread(self, x: Tensor, sums: Tensor, call: CollectiveCall) -> None:
        """Encode and send the own sums, and decode the sums of all owners into ``x``."""
        rank, peers = self._transport.rank, others(self._transport)
        turns = [(owner, piece) for owner, piece in self._shards.turns(rank + 1) if owner != rank]
        arrivals = deque((self._expect(owner, piece), piece) for owner, piece in turns)
        if self._server is not None:
            self._server.begin(sums, over=True)
        sends, sound = [], True

        def take(wait: bool) -> bool:
            """Decodes the sums that have arrived, all of them with ``wait``; whether they were finite."""
            finite = True
            while arrivals and (wait or arrivals[0][0].done()):
                arrival, piece = arrivals.popleft()
                payload = arrival.payload()
                finite = finite and payload is not None
                if payload is not None:
                    with sent_by(arrival.source):
                        self.codec.decode(payload, piece.of(x))
            return finite

        for piece in self._shards.of[rank]:
            payload = self._encoded(self._server, sums, self._within(piece), call, 1)
            sends += send_payload(self._transport, self.ledger, payload, peers, "allreduce")
            progress(sends)
            if payload is not None:
                self.codec.decode(payload, piece.of(x))
            sound = take(False) and payload is not None and sound
        sound = take(True) and sound
        wait_for(sends)
        if not sound:
            raise too_large()
        self._commit_sums()
