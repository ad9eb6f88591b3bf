"""Private set intersection (PSI): finds the ids that all sites have, without revealing any other id.

Each rank hashes its ids to points of Curve25519, and every rank multiplies all points by its own secret
scalar. Equal ids end as equal points, which cannot be traced to an id without all scalars::

    the label owner's points    pass in parts through all other ranks, and back
    another rank's points       pass through all other ranks, and to the label owner last

Only the label owner can compare points, and it tells each rank which of its ids all ranks have. With more
than two ranks, it also learns which of its own ids each single rank has.

Meadows: A More Efficient Cryptographic Matchmaking Protocol, 1986; Huberman, Franklin, Hogg, 1999.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import reduce
from hashlib import blake2b
from typing import Any, Final

import numpy as np
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from numpy.typing import NDArray

from hpc_fl.comm.control import allgather_integers
from hpc_fl.comm.transport import Transport, exchange

_POINT: Final = 32
"""The size of a curve point in bytes."""

Points = NDArray[np.uint8]
"""An array (n, 32) of curve points."""


def intersect(transport: Transport, ids: Sequence[str], judge: int = 0) -> NDArray[np.bool_]:
    """Find the ids that all ranks have by private set intersection. Every rank must call this.

    Args:
        transport: The ranks that have ids.
        ids: This rank's ids, without duplicates.
        judge: The rank that compares the blinded ids, usually the label owner.

    Returns:
        For each of ``ids``, whether all ranks have it.
    """
    if transport.size == 1:
        return np.ones(len(ids), bool)
    order = np.random.default_rng().permutation(len(ids))  # A table's order could reveal something.
    key = X25519PrivateKey.generate()
    hashes = (_hashed(ids[place]) for place in order.tolist())
    blinded_ids = _blind(key, np.frombuffer(b"".join(hashes), np.uint8).reshape(-1, _POINT))

    # The label owner's points are cut into one part for each other rank.
    sizes = allgather_integers(transport, len(ids))[:, 0].tolist()
    others = [rank for rank in range(transport.size) if rank != judge]
    part_sizes = [len(part) for part in np.array_split(np.arange(sizes[judge]), len(others))]
    other_sizes = [sizes[rank] for rank in others]

    is_shared = np.empty(len(ids), bool)
    if transport.rank == judge:
        is_shared[order] = _compare_points(transport, key, blinded_ids, others, part_sizes, other_sizes)
    else:
        ring = _Ring(transport, key, others)
        # Two passes round the ring: first the other ranks' own points, then the label owner's parts.
        sent = transport.isend(ring.round(blinded_ids, other_sizes), judge)
        part = _received(transport, judge, part_sizes[ring.place])
        sent_back = transport.isend(ring.round(_blind(key, part), part_sizes), judge)
        sent.wait()
        sent_back.wait()
        shared = np.empty(len(ids), np.uint8)
        transport.recv(shared, judge)
        is_shared[order] = shared.astype(bool)
    return is_shared


class _Ring:
    """The ranks other than the label owner, each of which blinds points and passes them to the next."""

    def __init__(self, transport: Transport, key: X25519PrivateKey, ranks: Sequence[int]) -> None:
        self._transport = transport
        self._key = key
        self._ranks = ranks
        self.place = ranks.index(transport.rank)

    def round(self, points: Points, sizes: Sequence[int]) -> Points:
        """Pass ``points`` round the ring, and return the next rank's points, blinded by the whole ring.

        ``sizes`` are the numbers of points with which the ranks begin.
        """
        count = len(self._ranks)
        next_rank = self._ranks[(self.place + 1) % count]
        previous_rank = self._ranks[(self.place - 1) % count]
        for step in range(1, count):
            arriving = np.empty((sizes[(self.place - step) % count], _POINT), np.uint8)
            exchange(self._transport, [(points, next_rank)], [(arriving, previous_rank)])
            points = _blind(self._key, arriving)
        return points


def _compare_points(
    transport: Transport,
    key: X25519PrivateKey,
    local_points: Points,
    others: Sequence[int],
    parts: Sequence[int],
    sizes: Sequence[int],
) -> NDArray[np.bool_]:
    """As the label owner, return which of its points all ranks have, and tell the others about theirs.

    ``local_points`` are blinded by ``key``. For each rank in ``others``, ``parts`` has the number of these
    points that go to that rank, and ``sizes`` has the number of that rank's ids.
    """
    ends = np.cumsum(parts)[:-1].tolist()
    sent = [
        transport.isend(part, rank) for part, rank in zip(np.split(local_points, ends), others, strict=True)
    ]

    next_places = [*range(1, len(others)), 0]  # A rank ends with the points of the next one.
    peer_points = dict[int, Any]()
    returned_parts = dict[int, Any]()
    for rank, place in zip(others, next_places, strict=True):
        peer_points[place] = _comparable(_blind(key, _received(transport, rank, sizes[place])))
    for rank, place in zip(others, next_places, strict=True):
        returned_parts[place] = _comparable(_received(transport, rank, parts[place]))
    for request in sent:
        request.wait()

    owner_points = np.concatenate([returned_parts[place] for place in range(len(others))])
    shared = reduce(np.intersect1d, peer_points.values(), owner_points)
    for place, rank in enumerate(others):
        transport.send(np.isin(peer_points[place], shared).astype(np.uint8), rank)
    return np.isin(owner_points, shared)


def _hashed(sample_id: str) -> bytes:
    return blake2b(sample_id.encode(), digest_size=_POINT, person=b"hpc_fl ids").digest()


def _blind(key: X25519PrivateKey, points: Points) -> Points:
    """Multiply points by a secret scalar. Any 32 bytes lie on the curve or on its equally secure twist."""
    data = points.tobytes()
    read = X25519PublicKey.from_public_bytes
    multiply = key.exchange
    starts = range(0, len(data), _POINT)
    blinded = b"".join([multiply(read(data[start : start + _POINT])) for start in starts])
    return np.frombuffer(blinded, np.uint8).reshape(-1, _POINT)


def _received(transport: Transport, source: int, count: int) -> Points:
    points = np.empty((count, _POINT), np.uint8)
    transport.recv(points, source)
    return points


def _comparable(points: Points) -> NDArray[Any]:
    """View the points (n, 32) as n byte strings, which NumPy's set operations compare as wholes."""
    return np.ascontiguousarray(points).view(f"S{_POINT}").reshape(-1)
