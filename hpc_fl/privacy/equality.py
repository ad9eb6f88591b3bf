"""Private equality tests: the ranks learn which of their values are equal, and nothing else about them.

Each rank hashes its values to points of Curve25519 and publishes them multiplied by its secret scalar. It
then multiplies the other ranks' points by that scalar too. Two ranks' values are equal if their points are
equal under both scalars. Testing a guess needs the owner's scalar, so no rank can do that on its own.

Meadows: A More Efficient Cryptographic Matchmaking Protocol, 1986.
"""

from __future__ import annotations

from collections.abc import Sequence
from hashlib import blake2b
from itertools import count
from typing import Final

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey

from hpc_fl.comm.control import allgather_json
from hpc_fl.comm.transport import Transport

_PRIME: Final = 2**255 - 19
_CURVE_A: Final = 486662

Place = tuple[int, int]
"""A rank, and the index of one of its values."""


def first_equal(transport: Transport, values: Sequence[bytes]) -> list[list[Place]]:
    """Compare the values of all ranks. Every rank must call this.

    Args:
        transport: The ranks.
        values: This rank's values. Their number is not hidden.

    Returns:
        For each value of each rank, the place of the first value that equals it, which may be its own.
    """
    key = X25519PrivateKey.generate()

    def blinded(point: bytes) -> str:
        return key.exchange(X25519PublicKey.from_public_bytes(point)).hex()

    # once[b] holds the points of rank b, blinded by rank b alone.
    once = allgather_json(transport, [blinded(_curve_point(value)) for value in values])
    # twice[a][b] holds the points of rank b, blinded by rank a as well.
    twice = allgather_json(
        transport, [[blinded(bytes.fromhex(point)) for point in points] for points in once]
    )

    first_places = []
    for rank, points in enumerate(once):
        first: dict[int, Place] = {}  # by the index of each value of `rank`
        # Ranks and indices are visited in descending order, so that the first match is written last.
        for other in reversed(range(rank + 1)):
            # The values of both ranks are compared under the scalars of both.
            index_at_other = {point: index for index, point in reversed([*enumerate(twice[rank][other])])}
            for index, point in enumerate(twice[other][rank]):
                if point in index_at_other:
                    first[index] = other, index_at_other[point]
        first_places.append([first[index] for index in range(len(points))])
    return first_places


def _curve_point(value: bytes) -> bytes:
    """Hash a value to the curve, never to its twist: blinding would not hide which of them a point is on."""
    hashes = (blake2b(b"%d:%b" % (n, value), digest_size=32, person=b"hpc_fl equal") for n in count())
    numbers = (int.from_bytes(hashed.digest(), "little") % _PRIME for hashed in hashes)
    # u is on the curve if u^3 + A u^2 + u is a square, which Euler's criterion tests.
    u = next(u for u in numbers if pow(u**3 + _CURVE_A * u**2 + u, (_PRIME - 1) // 2, _PRIME) == 1)
    return u.to_bytes(32, "little")
