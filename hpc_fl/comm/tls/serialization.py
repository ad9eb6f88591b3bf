"""The wire format over TLS: numbers, text, bytes, arrays, and lists or tuples of these. No pickle is used."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any

import numpy as np

from hpc_fl.errors import TransportError

_HEAD = 4


def pack_fields(**fields: object) -> bytes:
    """Serialise named fields as a JSON header followed by the raw contents of their arrays and bytes."""
    buffers: list[bytes] = []
    head = json.dumps({name: _encode(value, buffers) for name, value in fields.items()}).encode()
    return b"".join([len(head).to_bytes(_HEAD), head, *buffers])


def _encode(value: object, buffers: list[bytes]) -> object:
    """Return the JSON description of ``value``, and append its binary contents to ``buffers``."""
    if isinstance(value, np.ndarray):
        buffers.append(value.tobytes())
        return {"array": value.dtype.str, "shape": value.shape, "size": len(buffers[-1])}
    if isinstance(value, bytes):
        buffers.append(value)
        return {"bytes": len(value)}
    if isinstance(value, tuple | list):
        return {type(value).__name__: [_encode(one, buffers) for one in value]}
    if value is None or isinstance(value, str | int | float):
        return value
    raise TransportError(f"cannot send a {type(value).__name__} over TLS")


def unpack_fields(data: bytes) -> dict[str, Any]:
    """Deserialise the output of :func:`pack_fields`. Raises TransportError if ``data`` is malformed."""
    start = _HEAD + int.from_bytes(data[:_HEAD])
    try:
        reader = _Reader(data, start)
        return {name: reader.read(value) for name, value in json.loads(data[_HEAD:start]).items()}
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise TransportError(f"received a malformed message over TLS: {error}") from error


class _Reader:
    """Rebuilds values from their JSON descriptions, consuming the binary contents in order."""

    def __init__(self, data: bytes, offset: int) -> None:
        self._data, self._offset = data, offset

    def _take(self, size: int) -> bytes:
        self._offset += size
        return self._data[self._offset - size : self._offset]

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
