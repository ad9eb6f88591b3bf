"""Encoding and decoding of many sign-coded pieces with one kernel call.

A sharded reduction sends one message per piece, and a CPU overlaps sending with the encoding of the next
piece. On a GPU each piece would cost launches and a wait. Pieces start at multiples of 8 elements, so
consecutive pieces are simply the segments of one longer buffer::

    batch      scales  s0 s1 s2     bits  |--piece 0--|--piece 1--|--piece 2--|
    messages   (s0, bits of piece 0)  (s1, bits of piece 1)  (s2, bits of piece 2)

The host cuts a batch into messages and joins messages into a batch. The messages are those of a CPU rank.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TypeGuard

import numpy as np
from torch import Tensor

from hpc_fl.collectives.messages import PendingPayload, sent_by
from hpc_fl.collectives.residual import Piece, Residual
from hpc_fl.compression import Codec, Kept, Payload
from hpc_fl.compression.arrays import HOST
from hpc_fl.compression.backends import Array, download
from hpc_fl.compression.codec import Inputs
from hpc_fl.compression.reading import Reading, require_id
from hpc_fl.compression.signs import OneBit, Signed, SignSGD, bounds_of, segments_in, sign_reading
from hpc_fl.errors import NotFiniteError


def can_batch(codec: Codec) -> TypeGuard[Signed]:
    """Return whether ``codec`` is a built-in sign codec. A subclass may encode in another way."""
    return type(codec) in (OneBit, SignSGD)


@dataclass(frozen=True)
class SignBatch(Signed):
    """The codec of consecutive pieces, each of which has the segments that ``codec`` gives it alone.

    It encodes for :func:`encode_pieces` and decodes the result of :func:`join`. Its payloads are never sent.
    """

    codec: Signed
    pieces: Sequence[Piece]

    name = "sign batch"
    id = -1

    def contraction(self, n: int) -> float | None:
        return self.codec.contraction(max(map(len, self.pieces)))

    def nbytes(self, n: int) -> int:
        return sum(self.codec.nbytes(len(piece)) for piece in self.pieces)

    def bounds(self, n: int) -> Array:
        return _chained([self.codec.bounds(len(piece)) for piece in self.pieces])

    def _encode(self, inputs: Inputs) -> tuple[Payload, Kept]:
        payload, kept = super()._encode(inputs)
        if isinstance(self.codec, SignSGD):
            payload.parts[0].fill(self.codec.scale)
        return payload, kept

    @staticmethod
    def read(payload: Payload, like: Array) -> Reading:
        scales, bits, bounds = payload.parts
        return sign_reading(bounds, scales, bits, like)


def encode_pieces(
    codec: Signed, x: Tensor, pieces: Sequence[Piece], residual: Residual | None
) -> dict[Piece, Payload] | None:
    """Encode pieces of a buffer with one kernel call per contiguous run, and download them together.

    Args:
        codec: The codec of each piece.
        x: The buffer.
        pieces: The pieces to encode, in ascending order.
        residual: The error feedback of ``x``, if any.

    Returns:
        The payload of each piece in host memory, or None if any piece is not finite.
    """
    runs = _contiguous_runs(pieces)
    parts: list[Array] = []
    for run in runs:
        batch, whole = SignBatch(codec, run), Piece(run[0].start, run[-1].stop)
        try:
            encoded = batch.encode(whole.of(x)) if residual is None else residual.encode(batch, x, whole)
        except NotFiniteError:
            return None
        parts += encoded.parts
    parts = download(parts)
    payloads = {}
    for run, scales, bits in zip(runs, parts[::2], parts[1::2], strict=True):
        segment = byte = 0
        for piece in run:
            layout = codec.layout(len(piece))
            segments, nbytes = segments_in(layout, len(piece)), -(-len(piece) // 8)
            own_parts = scales[segment : segment + segments], bits[byte : byte + nbytes]
            payloads[piece] = Payload(codec.id, len(piece), own_parts, layout)
            segment, byte = segment + segments, byte + nbytes
    return payloads


def receive(codec: Signed, arrival: PendingPayload) -> Payload | None:
    """Wait for a message and validate it on the host. An empty message gives None.

    Raises:
        WireError: If ``codec`` cannot have produced the message. The error names the sender.
    """
    payload = arrival.payload()
    if payload is not None:
        with sent_by(arrival.source):
            require_id(payload, codec.id, codec.name)
            codec.read(payload, HOST)
    return payload


def join(payloads: Sequence[Payload | None]) -> Payload | None:
    """Join the valid payloads of consecutive pieces for :class:`SignBatch`. Return None if any is missing."""
    present = [payload for payload in payloads if payload is not None]
    if len(present) < len(payloads):
        return None
    scales, bits = (np.concatenate([payload.parts[part] for payload in present]) for part in range(2))
    bounds = _chained([bounds_of(payload.meta, payload.n) for payload in present])
    return Payload(SignBatch.id, int(bounds[-1]), (scales, bits, bounds))


def _contiguous_runs(pieces: Sequence[Piece]) -> list[list[Piece]]:
    runs: list[list[Piece]] = []
    for piece in pieces:
        if runs and runs[-1][-1].stop == piece.start:
            runs[-1].append(piece)
        else:
            runs.append([piece])
    return runs


def _chained(bounds: Sequence[Array]) -> Array:
    """Return the segment bounds of a concatenation, given the bounds of each of its pieces."""
    return np.cumsum(np.concatenate([[0], *map(np.diff, bounds)]), dtype=np.int64)
