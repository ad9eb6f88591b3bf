"""What ranks leave for each other as bytes: numbers, text, arrays, lists of these. Nothing that is run."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any

import numpy as np

from hpc_fl.errors import TransportError

_HEAD = 4


def packed(**fields: object) -> bytes:
    """Fields by name; arrays and bytes behind a head of JSON, as they are in memory."""
    buffers: list[bytes] = []
    head = json.dumps({name: _described(value, buffers) for name, value in fields.items()}).encode()
    return b"".join([len(head).to_bytes(_HEAD), head, *buffers])


def _described(value: object, buffers: list[bytes]) -> object:
    if isinstance(value, np.ndarray):
        buffers.append(value.tobytes())
        return {"array": value.dtype.str, "shape": value.shape, "size": len(buffers[-1])}
    if isinstance(value, bytes):
        buffers.append(value)
        return {"bytes": len(value)}
    if isinstance(value, tuple | list):
        return {type(value).__name__: [_described(one, buffers) for one in value]}
    if value is None or isinstance(value, str | int | float):
        return value
    raise TransportError(f"cannot send a {type(value).__name__} over TLS")


def unpacked(data: bytes) -> dict[str, Any]:
    """The inverse of :func:`packed`. Raises TransportError for other bytes."""
    start = _HEAD + int.from_bytes(data[:_HEAD])
    try:
        reader = _Reader(data, start)
        return {name: reader.read(value) for name, value in json.loads(data[_HEAD:start]).items()}
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise TransportError(f"a message that is none came over TLS: {error}") from error


class _Reader:
    def __init__(self, data: bytes, place: int) -> None:
        self._data, self._place = data, place

    def _take(self, size: int) -> bytes:
        self._place += size
        return self._data[self._place - size : self._place]

    def read(self, value: Any) -> Any:
        if not isinstance(value, dict):
            return value
        if "array" in value:
            shape: Sequence[int] = value["shape"]
            return np.frombuffer(self._take(value["size"]), np.dtype(value["array"])).reshape(shape)
        if "bytes" in value:
            return self._take(value["bytes"])
        ((kind, parts),) = value.items()
        return (tuple if kind == "tuple" else list)(map(self.read, parts))
