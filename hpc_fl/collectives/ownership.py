"""The division of a buffer into one shard per owner, and of each shard into the pieces that are sent."""

from dataclasses import dataclass, replace
from itertools import accumulate, pairwise
from typing import Any, Final, Self, TypeVar

from hpc_fl.collectives.residual import Piece
from hpc_fl.compression.backends.signature import MAX_N
from hpc_fl.compression.limits import lengths_of
from hpc_fl.compression.specs import GRAIN, SparsitySpec, Spec

S = TypeVar("S", bound=Spec)

_PIECE: Final = 1 << 20
"""Elements encoded and sent at once: large enough for the memory's speed, small enough to overlap."""
_PIECES: Final = 16


@dataclass(frozen=True)
class ShardOwnership:
    """``of[rank]`` holds the pieces of that rank's shard. It is empty for a rank that owns nothing."""

    of: tuple[tuple[Piece, ...], ...]

    @classmethod
    def cut(cls, n: int, ranks: int, servers: int = 0, grain: int = GRAIN) -> Self:
        """Cut a buffer into equal shards, the last ones shorter or empty, and those into pieces.

        Args:
            n: The number of elements.
            ranks: The number of ranks.
            servers: If positive, only this many ranks, the last ones, own shards.
            grain: Pieces start at multiples of this, or of 8 if n is too small to give every owner as many.
        """
        owners = servers or ranks
        grain = grain if n >= grain * owners else GRAIN
        width = -(-n // (grain * owners)) * grain
        count = min(max(1, width // _PIECE), _PIECES)
        step = max(grain, -(-width // (grain * count)) * grain)
        shards = pairwise(min(rank * width, n) for rank in range(owners + 1))
        pieces = (
            [Piece(at, min(at + step, stop)) for at in range(start, stop, step)] for start, stop in shards
        )
        return cls(((),) * (ranks - owners) + tuple(map(tuple, pieces)))

    def start(self, rank: int) -> int:
        """Return the first element of a rank's shard, or 0 if the shard is empty."""
        return self.of[rank][0].start if self.of[rank] else 0

    def length(self, rank: int) -> int:
        """Return the number of elements that a rank owns."""
        return sum(map(len, self.of[rank]))

    def shard(self, rank: int) -> Piece:
        """Return the range of elements that a rank owns."""
        pieces = self.of[rank]
        return Piece(pieces[0].start, pieces[-1].stop) if pieces else Piece(0, 0)

    def turns(self, first: int) -> list[tuple[int, Piece]]:
        """Return all (owner, piece) pairs in round-robin order, starting with the owner ``first``."""
        ranks = len(self.of)
        return [
            (owner, self.of[owner][index])
            for index in range(max(map(len, self.of), default=0))
            for owner in ((first + step) % ranks for step in range(ranks))
            if index < len(self.of[owner])
        ]


def kernel_sized(n: int) -> list[Piece]:
    """Cut a buffer into the fewest parts of about equal length that int32 indices can address."""
    count = max(1, -(-n // MAX_N))
    return [Piece(n * part // count, n * (part + 1) // count) for part in range(count)]


def codec_for(codec: S, piece: Piece, n: int) -> S:
    """Return the codec for a piece of n elements, with its share of ``k`` and its part of ``segments``.

    Raises:
        CodecError: If ``k`` or ``segments`` do not fit n elements.
    """
    options: Any = codec
    if len(piece) == n:
        return codec
    if isinstance(codec, SparsitySpec) and codec.k:
        k = codec.amount(n)
        # A piece without a share would keep its residual for ever.
        options = replace(options, k=min(len(piece), max(1, k * piece.stop // n - k * piece.start // n)))
    elif getattr(codec, "segments", None):
        ends = accumulate(lengths_of(options.segments, n), initial=0)
        inside = sorted({min(max(end, piece.start), piece.stop) for end in ends})
        options = replace(options, segments=tuple(stop - start for start, stop in pairwise(inside)) or (0,))
    fitted: S = options
    return fitted
