"""Which ids all sites have, without showing an id to any.

Each rank hashes its ids to points of Curve25519 and multiplies them by a secret number of its own, and so
does every other rank: equal ids are equal points in the end, and nobody can say whose without the numbers of
all.

    the judge's ids    in parts, over all other ranks and back
    those of others    over all other ranks, and to the judge at last

So the judge alone can compare, and it tells each rank which of its ids all have. It learns besides which of
its own ids each other rank has; with two ranks that is the same.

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
"""Bytes."""

Points = NDArray[np.uint8]
"""(n, 32)."""


def intersect(transport: Transport, ids: Sequence[str], judge: int = 0) -> NDArray[np.bool_]:
    """Of each of this rank's ``ids``, which differ, whether all ranks have it. Every rank must call it."""
    if transport.size == 1:
        return np.ones(len(ids), bool)
    order = np.random.default_rng().permutation(len(ids))  # that of a table may tell something
    own = _multiplied(
        key := X25519PrivateKey.generate(),
        np.frombuffer(b"".join(_hashed(ids[place]) for place in order), np.uint8).reshape(-1, _POINT),
    )
    sizes = allgather_integers(transport, len(ids))[:, 0].tolist()
    others = [rank for rank in range(transport.size) if rank != judge]
    parts = [len(part) for part in np.array_split(np.arange(sizes[judge]), len(others))]
    sizes = [sizes[rank] for rank in others]
    found = np.empty(len(ids), bool)
    if transport.rank == judge:
        found[order] = _judged(transport, key, own, others, parts, sizes)
    else:
        ring = _Ring(transport, key, others)
        sent = transport.isend(ring.round(own, sizes), judge)
        part = _received(transport, judge, parts[ring.place])
        back = transport.isend(ring.round(_multiplied(key, part), parts), judge)
        sent.wait()
        back.wait()
        shared = np.empty(len(ids), np.uint8)
        transport.recv(shared, judge)
        found[order] = shared.astype(bool)
    return found


class _Ring:
    """The ranks without the judge, each of which hands on what it has multiplied."""

    def __init__(self, transport: Transport, key: X25519PrivateKey, ranks: Sequence[int]) -> None:
        self._transport, self._key, self._ranks = transport, key, ranks
        self.place = ranks.index(transport.rank)

    def round(self, points: Points, sizes: Sequence[int]) -> Points:
        """``points`` that this rank has multiplied go to all others; those of the next rank, by all.
        ``sizes``: how many each rank began with.
        """
        count = len(self._ranks)
        after, before = (self._ranks[(self.place + way) % count] for way in (1, -1))
        for step in range(1, count):
            arriving = np.empty((sizes[(self.place - step) % count], _POINT), np.uint8)
            exchange(self._transport, [(points, after)], [(arriving, before)])
            points = _multiplied(self._key, arriving)
        return points


def _judged(
    transport: Transport,
    key: X25519PrivateKey,
    own: Points,
    others: Sequence[int],
    parts: Sequence[int],
    sizes: Sequence[int],
) -> NDArray[np.bool_]:
    """Which of the judge's points all have; the others are told which of theirs."""
    ends = np.cumsum(parts)[:-1].tolist()
    sent = [transport.isend(part, rank) for part, rank in zip(np.split(own, ends), others, strict=True)]
    after = [*range(1, len(others)), 0]  # what a rank has at last began at the next one
    theirs, back = dict[int, Any](), dict[int, Any]()
    for rank, place in zip(others, after, strict=True):
        theirs[place] = _comparable(_multiplied(key, _received(transport, rank, sizes[place])))
    for rank, place in zip(others, after, strict=True):
        back[place] = _comparable(_received(transport, rank, parts[place]))
    for request in sent:
        request.wait()
    mine = np.concatenate([back[place] for place in range(len(others))])
    shared = reduce(np.intersect1d, theirs.values(), mine)
    for place, rank in enumerate(others):
        transport.send(np.isin(theirs[place], shared).astype(np.uint8), rank)
    return np.isin(mine, shared)


def _hashed(one: str) -> bytes:
    return blake2b(one.encode(), digest_size=_POINT, person=b"hpc_fl ids").digest()


def _multiplied(key: X25519PrivateKey, points: Points) -> Points:
    """Any 32 bytes are a point of the curve or of its twist, and both are as hard to undo."""
    text, read, multiply = points.tobytes(), X25519PublicKey.from_public_bytes, key.exchange
    found = b"".join([multiply(read(text[start : start + _POINT])) for start in range(0, len(text), _POINT)])
    return np.frombuffer(found, np.uint8).reshape(-1, _POINT)


def _received(transport: Transport, source: int, count: int) -> Points:
    points = np.empty((count, _POINT), np.uint8)
    transport.recv(points, source)
    return points


def _comparable(points: Points) -> NDArray[Any]:
    return np.ascontiguousarray(points).view(f"S{_POINT}").reshape(-1)
