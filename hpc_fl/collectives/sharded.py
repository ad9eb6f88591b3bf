"""Compressed reduce-scatter and allgather, in which each rank owns one shard of the buffer.

::

    phase 1   a rank encodes its buffer piece by piece, and sends each to the owner of the shard; an owner
              sums each of its pieces, its own uncompressed and the others decoded, and encodes the sum
    check     ranks with non-finite buffers are excluded, and the owners recompute their sums without them
    phase 2   an owner sends its encoded sums to all; all decode them, the owner as well

Both encodings have error feedback; that of the second one is kept by the owner. A rank sends 2 (P-1) encoded
shards of n/P elements, whatever P is. Where some ranks are ``servers``, these own all shards: any other sends
its buffer once, encoded, and gets the sums once.

On a GPU the sign codecs process all pieces of a phase together: see :mod:`hpc_fl.collectives.sign_batch`. On
the CPU the 1-bit codec has fused kernels: see :mod:`hpc_fl.collectives.sign_coder`.

With 1 bit: Tang et al.: 1-bit Adam, ICML 2021; Zheng, Huang, Kwok: Communication-Efficient Distributed
Blockwise Momentum SGD with Error-Feedback, NeurIPS 2019.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial

import torch
from torch import Tensor

from hpc_fl.collectives.compressed import CollectiveCall, sum_overflow_error
from hpc_fl.collectives.messages import PendingPayload, other_ranks, progress, send_payload, sent_by, wait_for
from hpc_fl.collectives.ownership import ShardOwnership
from hpc_fl.collectives.piece_coder import Found, PieceCoder
from hpc_fl.collectives.residual import Piece
from hpc_fl.collectives.sharded_state import ShardedState
from hpc_fl.collectives.sign_batch import SignBatch, can_batch, encode_pieces, join, receive
from hpc_fl.collectives.sign_coder import SignCoder, SignMessages
from hpc_fl.comm.transport import Request
from hpc_fl.compression import Codec, OneBit, Payload
from hpc_fl.compression.arrays import all_finite
from hpc_fl.compression.signs import Signed
from hpc_fl.core.multidevice import MultiDeviceTensor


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


def _decode(coder: PieceCoder, source: int, payload: Payload, piece: Piece) -> None:
    with sent_by(source):
        coder.decode(payload, piece)


@dataclass(eq=False)
class Sharded(ShardedState):
    """A compressed reduce-scatter and allgather, for any codec that accepts buffers of any length.

    See :class:`hpc_fl.collectives.compressed.Compressed` for the other arguments and for errors.

    Attributes:
        servers: If positive, the last ``servers`` ranks (at most half of all) own the shards and contribute
            no buffer. With 0, every rank does both.
    """

    name = "sharded"
    defers = True

    def __post_init__(self) -> None:
        super().__post_init__()
        self._messages = SignMessages(self.codec) if type(self.codec) is OneBit else None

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
        own = {piece: piece.shifted(-self._shards.start(transport.rank)) for piece in shards[transport.rank]}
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
        self._write(partial(SignBatch.decode, result, x))
        self._commit_sums()

    def _expect(self, source: int, piece: Piece) -> PendingPayload:
        return PendingPayload.expect(self._transport, source, len(piece), self.codec.nbytes(len(piece)))

    def _reduce_piecewise(self, x: Tensor, call: CollectiveCall) -> tuple[int, ...]:
        """Run both phases one piece at a time, so that encoding and decoding overlap with sending."""
        rank, peers, shares = self._transport.rank, other_ranks(self._transport), call.shares()
        coder, own, takes_part = self._coder(x, call), self._shards.of[rank], shares[rank] > 0
        arrivals = [[coder.expect(source, piece) for source in peers] for piece in own]
        kept, sends, finite = self._scatter(coder, takes_part=takes_part)
        found, sums = [], []
        for piece, coming in zip(own, arrivals, strict=True):
            found.append({rank: kept.get(piece), **{arrival.source: arrival.payload() for arrival in coming}})
            sums.append(coder.encode_sum(piece, found[-1], shares))
            progress(sends)
        wait_for(sends)
        # A finite sum shows that the own term was finite, so that term rarely needs a pass of its own.
        if finite and takes_part and None in sums:
            finite = all_finite(self._shards.shard(rank).of(x))
        left_out = self._not_finite(finite, commit=takes_part)
        if left_out:
            shares = call.shares(left_out)
            sums = [coder.encode_sum(piece, terms, shares) for piece, terms in zip(own, found, strict=True)]
        self._spread(coder, sums)
        return left_out

    def _coder(self, x: Tensor, call: CollectiveCall) -> PieceCoder:
        """Prepare the memory for the sums, and return the fastest coder for the codec and the device."""
        sums, first = self._allocate_sums(x), self._shards.start(self._transport.rank)
        if self._server is not None:
            self._server.begin(sums, over=True)
        fields = self._transport, self.codec, call.number, x, self._residual, sums, self._server, first
        if self._messages is not None and x.is_cpu and not isinstance(x, MultiDeviceTensor):
            return SignCoder(*fields, self._add_up, self._messages)
        return PieceCoder(*fields, self._add_up)

    def _scatter(
        self, coder: PieceCoder, *, takes_part: bool
    ) -> tuple[dict[Piece, Payload | None], list[Request], bool]:
        """Encode each piece, and send those that other ranks own.

        Return the payloads of own pieces if those are encoded, the sends in flight, and whether all encoded
        pieces were finite. Messages are empty from the first non-finite piece on, and with a weight of 0.
        """
        rank, kept, finite = self._transport.rank, {}, True
        sends: list[Request] = []
        # A rank begins with its neighbour, or all would send to rank 0 first.
        for owner, piece in self._shards.turns(rank + 1):
            if owner == rank and not self.encodes_own:
                continue
            payload = coder.encode(piece) if takes_part and finite else None
            finite = payload is not None or not takes_part
            if owner == rank:
                kept[piece] = payload
            else:
                sends += send_payload(self._transport, self.ledger, payload, [owner], "allreduce")
            progress(sends)
        return kept, sends, finite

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

    def _spread(self, coder: PieceCoder, sums: Sequence[Payload | None]) -> None:
        """Send the own encoded ``sums`` to all ranks, and decode the sums of all owners into the buffer."""
        rank, peers = self._transport.rank, other_ranks(self._transport)
        turns = self._shards.turns(rank + 1)
        arrivals = [(coder.expect(owner, piece), piece) for owner, piece in turns if owner != rank]
        sends: list[Request] = []
        for payload in sums:
            sends += send_payload(self._transport, self.ledger, payload, peers, "allreduce")
            progress(sends)
        for piece, payload in zip(self._shards.of[rank], sums, strict=True):
            if payload is not None:
                self._write(partial(coder.decode, payload, piece))
            progress(sends)
        finite = None not in sums
        for arrival, piece in arrivals:
            payload = arrival.payload()
            finite = finite and payload is not None
            if payload is not None:
                self._write(partial(_decode, coder, arrival.source, payload, piece))
        wait_for(sends)
        if not finite:
            raise sum_overflow_error()
        self._commit_sums()
