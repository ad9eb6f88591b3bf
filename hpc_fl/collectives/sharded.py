"""Compressed reduce-scatter and allgather, in which each rank owns one shard of the buffer.

::

    phase 1   a rank encodes its buffer piece by piece, and sends each to the owner of the shard; an owner
              sums each of its pieces, its own uncompressed and the others decoded, and encodes the sum
    check     ranks with non-finite buffers are excluded, and the owners recompute their sums without them
    phase 2   an owner sends its encoded sums to all; all decode them, the owner as well

An owner sums before the check, which saves a pass, and sends no sum until after it.

Both encodings have error feedback; that of the second one is kept by the owner. A rank sends 2 (P-1) encoded
shards of n/P elements, whatever P is. Where some ranks are ``servers``, these own all shards: any other sends
its buffer once, encoded, and gets the sums once.

A few CPU ranks send each piece as a message, while they encode the next. On GPUs and on many ranks, the sign
codecs, nearest rounding and chunks process all shards together, and each phase is one collective: see
:mod:`hpc_fl.collectives.rows`. A process group has only collectives, so it uses rows whenever the codec's
size is fixed.

With 1 bit: Tang et al.: 1-bit Adam, ICML 2021; Zheng, Huang, Kwok: Communication-Efficient Distributed
Blockwise Momentum SGD with Error-Feedback, NeurIPS 2019.
"""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache, partial
from typing import Any

import torch
from torch import Tensor

from hpc_fl.collectives.call import CollectiveCall, sum_overflow_error
from hpc_fl.collectives.messages import fence, other_ranks, progress, send_payload, sent_by, wait_for
from hpc_fl.collectives.ownership import ShardOwnership
from hpc_fl.collectives.piece_coder import Found, PieceCoder
from hpc_fl.collectives.plan import Network, plan_reduction
from hpc_fl.collectives.prepared import Phase, Prepared, Workspace, prepare_phases
from hpc_fl.collectives.residual import Piece
from hpc_fl.collectives.rounded_coder import RoundedCoder
from hpc_fl.collectives.row_coders import ChunkRows, RoundedRows, RowCoder, SignRows, Terms
from hpc_fl.collectives.rows import Contributions, RowLink, Rows, attempt, not_finite, rows_device
from hpc_fl.collectives.sharded_state import ShardedState
from hpc_fl.collectives.sign_coder import SignCoder, SignMessages
from hpc_fl.comm.gate import gate_of
from hpc_fl.comm.group import GroupTransport
from hpc_fl.comm.phases import Phases
from hpc_fl.comm.transport import Request
from hpc_fl.compression import QSGD, Chunks, Codec, OneBit, Payload, RotatedOneBit
from hpc_fl.compression.arrays import all_finite
from hpc_fl.compression.backends.prepared import Launch
from hpc_fl.core.multidevice import MultiDeviceTensor
from hpc_fl.errors import NotFiniteError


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
    pieces = ShardOwnership.for_codec(codec, n, ranks, servers).turns(0)
    # Phase 1 sends each foreign piece to its owner, and phase 2 each own piece to the P-1 others.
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


def _own_and_others(rank: int, width: int, n: int) -> tuple[Piece, list[Piece]]:
    """Return a rank's shard, and the runs of shards before and after it."""
    own = Piece(min(rank * width, n), min((rank + 1) * width, n))
    return own, [Piece(0, own.start), Piece(own.stop, n)]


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
    sign_rows = SignRows

    def __post_init__(self) -> None:
        super().__post_init__()
        self._messages = SignMessages(self.codec) if type(self.codec) is OneBit else None
        self._rounds = type(self.codec) in (QSGD, RotatedOneBit) and self.codec.rounds_to_nearest
        # A rank begins with its neighbour, or all would send to rank 0 first.
        self._turns = lru_cache(1)(lambda n: self._cut(n).turns(self._transport.rank + 1))
        self._row_coder = lru_cache(1)(self._make_row_coder)
        self._contributions = Contributions()

    @classmethod
    def carries(cls, codec: Codec) -> bool:
        # Any divisible codec works here, even if it prefers another collective.
        return codec.divisible if cls is Sharded else super().carries(codec)

    def switch_rounding(self, codec: Codec) -> None:
        super().switch_rounding(codec)
        self._set_residuals_apart()

    def _reduce(self, x: Tensor, call: CollectiveCall) -> Phases[tuple[int, ...]]:
        if not self.disposable:
            return (yield from self._exchange(x, call))
        # The first sum overwrites the own term, so no rank can be excluded afterwards.
        with suppress(NotFiniteError):
            if not (yield from self._exchange(x, call)):
                return ()
        self.clear_residuals()
        raise NotFiniteError("a rank's buffer or the sum is not finite: skip this step. The residuals are 0.")

    def _exchange(self, x: Tensor, call: CollectiveCall) -> Phases[tuple[int, ...]]:
        """Prepare the residuals, and return the exchange that suits the call."""
        self._shards = self._cut(x.numel())
        split = isinstance(x, MultiDeviceTensor)
        is_lean = split or self.disposable or isinstance(self._transport, GroupTransport)
        if is_lean and self._residual is not None and not self.encodes_own:
            # The devices of the own shard hold its sums and their residual instead. Every element then costs
            # two floats on its own device, wherever the shard lies.
            self._residual.omit(self._shards.shard(self._transport.rank))
        if self._residual is not None:
            self._residual.install(x)
            if not self.encodes_own:
                self._residual.reclaim(self._shards.shard(self._transport.rank))
        if self._suits_rows(x.numel(), call):
            return self._reduce_rows(self._row_coder(self.codec.at(call.number, 0), x.numel()), x, call)
        return self._reduce_piecewise(x, call)

    def _suits_rows(self, n: int, call: CollectiveCall) -> bool:
        """Return whether the call exchanges rows instead of a message per piece, equally on all ranks."""
        if self.servers or gate_of(self._transport) is not None:  # These need a message for each piece.
            return False
        return plan_reduction(self.codec, n, Network.of(self._transport, call.placement), Sharded.name).rows

    def _make_row_coder(self, codec: Any, n: int) -> RowCoder:
        if self._rounds:
            return RoundedRows(codec.nearest, self._cut(n))
        return (ChunkRows if type(codec) is Chunks else self.sign_rows)(codec, self._cut(n))

    def _reduce_rows(self, coder: RowCoder, x: Tensor, call: CollectiveCall) -> Phases[tuple[int, ...]]:
        """Run each phase as one collective."""
        link, n, device = RowLink(self._transport, self.ledger, call), x.numel(), rows_device(x)
        # Row r holds this rank's encoded part of shard r. The own shard is not encoded, because it need not
        # be sent, and that saves its rounding error.
        own, runs = _own_and_others(link.rank, coder.width, n)
        runs = [Piece(0, n)] if self.encodes_own else runs
        # One allocation serves both phases: P rows to send, and one more for the encoded sum.
        takes_part, blank = call.weights[link.rank] > 0, coder.blank(link.size + 1, device)
        parts, spare_rows = [part[:-1] for part in blank], [[part[-1:] for part in blank]]
        failed = attempt(x, partial(coder.encode, x, runs if takes_part else [], self._residual, parts))
        # An optimistic call sees a NaN of the own shard in its sum.
        if takes_part and not self.encodes_own and call.checks is None:
            failed = failed | not_finite(own.of(x)).to(device)
        received = yield from link.exchange("alltoall", Rows(parts, failed))
        sums = own.of(x) if self.encodes_own else self._allocate_sums(x)

        # This runs again with other shares if a rank's buffer turns out not to be finite.
        def spread(shares: list[float]) -> Phases[Rows]:
            row = spare_rows.pop() if spare_rows else coder.blank(1, device)
            self._begin_sums(sums)
            others = self._contributions.of(received, shares, -1 if self.encodes_own else link.rank)
            terms = Terms(own.of(x), shares[link.rank], *others)
            overflowed = attempt(x, partial(coder.encode_sum, terms, sums, self._server, row))
            return link.exchange("allgather", Rows(row, overflowed))

        result, left_out = yield from link.conclude(received.failed, spread)
        # The residuals change only now, so that an excluded rank keeps those that it had.
        if takes_part and link.rank not in left_out and self._residual is not None:
            self._residual.commit()
        self._commit_sums()
        # The owner also decodes its own sum. With the exact one, it would differ from the other ranks.
        self._write(partial(coder.decode, result, x))
        return left_out

    def prepare(self, x: Tensor, call: CollectiveCall, workspace: Workspace) -> Prepared | None:
        transport, n = self._transport, x.numel()
        is_plain = min(call.weights) > 0 and transport.size > 1 and self._suits_rows(n, call)
        if not is_plain or not isinstance(transport, GroupTransport) or not (self._residual and self._server):
            return None
        coder = self._row_coder(self.codec, n)
        if self.codec.rotates_by_round or not isinstance(coder, RoundedRows | SignRows):  # A launch is fixed.
            return None
        own, runs = _own_and_others(transport.rank, coder.width, n)
        runs = list(filter(len, runs))
        residuals = [one for run in runs if (one := self._residual.fixed(x, run)) is not None]
        server = self._server.fixed(own.of(x), Piece(0, len(own))) if len(own) else None
        if server is None or len(residuals) < len(runs):
            return None
        # The received rows are dead once they are summed, so they then take the sums of all shards.
        sent, received, row = (coder.blank(rows, x.device) for rows in (transport.size, transport.size, 1))
        shares, kernels = call.shares(), workspace.kernels
        others = Contributions().of(Rows(received, kernels.flag), shares, transport.rank)
        encode: list[Launch] = []
        for run, residual in zip(runs, residuals, strict=True):
            encode += coder.prepare_encode(kernels, run.of(x), residual, coder.rows_of(run, sent))
        add_up = coder.prepare_sum(kernels, Terms(own.of(x), shares[transport.rank], *others), server, row)
        phases = [Phase(encode, "alltoall", sent, received), Phase(add_up, "allgather", row, received)]
        decode = coder.prepare_decode(kernels, received, x)
        return prepare_phases(
            transport, self.ledger, phases, [*residuals, server], write=decode, deferred=self._in_place
        )

    def _reduce_piecewise(self, x: Tensor, call: CollectiveCall) -> Phases[tuple[int, ...]]:
        """Run both phases one piece at a time, so that encoding and decoding overlap with sending."""
        rank, peers, shares = self._transport.rank, other_ranks(self._transport), call.shares()
        coder, own, takes_part = self._coder(x, call), self._shards.of[rank], shares[rank] > 0
        # The receives are posted first, so that no early message needs a copy inside MPI.
        arrivals = [[coder.expect(source, piece) for source in peers] for piece in own]
        kept, sends, finite = self._scatter(coder, takes_part=takes_part)
        yield from fence(self._transport, self.ledger)
        found, sums = [], []
        for piece, coming in zip(own, arrivals, strict=True):
            found.append(
                {rank: kept.get(piece), **{one.source: one.payload(rows_device(x)) for one in coming}}
            )
            sums.append(coder.encode_sum(piece, found[-1], shares))
            progress(sends)
        wait_for(sends)
        # A finite sum shows that the own term was finite, so that term rarely needs a pass of its own.
        if finite and takes_part and None in sums:
            finite = all_finite(self._shards.shard(rank).of(x))
        if call.checks is None:
            left_out = self._not_finite(finite, commit=takes_part)
        else:  # The caller compares the ranks' findings once for all its buffers.
            left_out = () if finite else (rank,)
            if takes_part and self._residual is not None:
                self._residual.commit()
        # A mean over fewer ranks has other shares, and no sum has been sent yet.
        if left_out:
            shares = call.shares(left_out)
            sums = [coder.encode_sum(piece, terms, shares) for piece, terms in zip(own, found, strict=True)]
        yield from self._spread(coder, sums)
        return left_out

    def _coder(self, x: Tensor, call: CollectiveCall) -> PieceCoder:
        """Prepare the memory for the sums, and return the fastest coder for the codec and the device."""
        sums, first = self._allocate_sums(x), self._shards.start(self._transport.rank)
        self._begin_sums(sums)
        fields = self._transport, self.codec, call.number, x, self._residual, sums, self._server, first
        if self._messages is not None and x.is_cpu and not isinstance(x, MultiDeviceTensor):
            return SignCoder(*fields, self._add_up, self._messages)
        if self._rounds:
            return RoundedCoder(*fields, self._add_up)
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
        for owner, piece in self._turns(coder.x.numel()):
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
        # Floating-point addition depends on its order, so the order is by rank and not by arrival.
        received_payloads = [
            (source, payload) for source, payload in sorted(found.items()) if payload is not None
        ]
        add_up(codec, [(one, shares[one], payload) for one, payload in received_payloads], out, begun=begun)

    def _spread(self, coder: PieceCoder, sums: Sequence[Payload | None]) -> Phases[None]:
        """Send the own encoded ``sums`` to all ranks, and decode the sums of all owners into the buffer."""
        rank, peers = self._transport.rank, other_ranks(self._transport)
        turns = self._turns(coder.x.numel())
        arrivals = [(coder.expect(owner, piece), piece) for owner, piece in turns if owner != rank]
        sends: list[Request] = []
        for payload in sums:
            sends += send_payload(self._transport, self.ledger, payload, peers, "allreduce")
            progress(sends)
        yield from fence(self._transport, self.ledger)
        for piece, payload in zip(self._shards.of[rank], sums, strict=True):
            if payload is not None:
                self._write(partial(coder.decode, payload, piece))
            progress(sends)
        finite = None not in sums
        for arrival, piece in arrivals:
            payload = arrival.payload(rows_device(coder.x))
            finite = finite and payload is not None
            if payload is not None:
                self._write(partial(_decode, coder, arrival.source, payload, piece))
        wait_for(sends)
        if not finite:
            raise sum_overflow_error()
        self._commit_sums()
