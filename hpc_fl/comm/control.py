"""Collectives for small control data (integers, bytes, JSON) over any transport."""

import json
from typing import Any

import numpy as np
from numpy.typing import NDArray

from hpc_fl.comm.transport import Transport


def allgather_integers(transport: Transport, *integers: int) -> NDArray[np.int64]:
    """Return all ranks' integers as a (ranks, integers) array. Every rank must call this with as many."""
    table = np.empty((transport.size, len(integers)), np.int64)
    transport.allgather(np.array(integers, np.int64), table)
    return table


def allgather_bytes(transport: Transport, data: bytes) -> list[bytes]:
    """Return every rank's `data` in rank order. Lengths may differ or be zero. Every rank must call this."""
    lengths = allgather_integers(transport, len(data))[:, 0]
    gathered = np.empty(lengths.sum(), np.uint8)
    transport.allgatherv(np.frombuffer(data, np.uint8), gathered, lengths.tolist())
    return [part.tobytes() for part in np.split(gathered, np.cumsum(lengths)[:-1])]


def gather_bytes(transport: Transport, data: bytes) -> list[bytes]:
    """Return every rank's `data` in rank order on rank 0, and empty ones elsewhere (collective)."""
    lengths = allgather_integers(transport, len(data))[:, 0]
    if transport.rank != 0:
        lengths[:] = 0
    gathered = np.empty(lengths.sum(), np.uint8)
    to_root = [len(data)] + [0] * (transport.size - 1)
    transport.alltoallv(np.frombuffer(data, np.uint8), to_root, gathered, lengths.tolist())
    return [part.tobytes() for part in np.split(gathered, np.cumsum(lengths)[:-1])]


def allgather_json(transport: Transport, value: object) -> list[Any]:
    """Return every rank's `value` in rank order. Every rank must call this.

    The values pass through JSON, so tuples become lists.
    """
    return [json.loads(text) for text in allgather_bytes(transport, json.dumps(value).encode())]


def broadcast_bytes(
    transport: Transport, data: bytes | None, root: int = 0, *, limit: int | None = None
) -> bytes:
    """Return the root's `data` on every rank. Every rank must call this; only the root's `data` is used.

    Raises ValueError if the root passes None, which leaves the other ranks blocked. Raises OverflowError on
    every rank, before any memory is allocated, if the root announces more than `limit` bytes.
    """
    if transport.rank != root:
        data = b""
    elif data is None:
        raise ValueError("broadcast_bytes: the root must pass its data")

    length = np.array([len(data)], np.int64)
    transport.broadcast(length, root)
    if limit is not None and not 0 <= length[0] <= limit:
        raise OverflowError(f"it has {length[0]:,} bytes, and the limit is {limit:,}")

    # The root gets a writable copy of its data. The other ranks have none, and get that many zero bytes.
    buf = np.frombuffer(bytearray(data or int(length[0])), np.uint8)
    transport.broadcast(buf, root)
    return buf.tobytes()
