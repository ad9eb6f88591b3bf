"""The wire format over TLS: numbers, text, bytes, arrays, and lists or tuples of these. No pickle is used."""

from __future__ import annotations

import json
import re
from typing import Any, Final

import numpy as np

from hpc_fl.errors import TransportError

_HEAD: Final = 4
MAX_HEADER: Final = 1 << 18
_MAX_DEPTH: Final = 32
_MAX_DIMENSIONS: Final = 64
_DTYPE: Final = re.compile(r"[<>|][biufc][0-9]{1,2}")


class ProtocolError(TransportError):
    """A peer sent something that the protocol does not allow. The text quotes nothing of what it sent."""


def pack_fields(**fields: object) -> bytes:
    """Serialise named fields as a JSON header followed by the raw contents of their arrays and bytes."""
    buffers: list[bytes] = []
    head = json.dumps({name: _encode(value, buffers) for name, value in fields.items()}).encode()
    if len(head) > MAX_HEADER:
        raise TransportError(
            f"cannot send a header of {len(head):,} bytes over TLS; the limit is {MAX_HEADER:,}"
        )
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
        return {type(value).__name__: [_encode(element, buffers) for element in value]}
    if value is None or isinstance(value, str | int | float):
        return value
    raise TransportError(f"cannot send a {type(value).__name__} over TLS")


def header_size(data: bytes | bytearray) -> int:
    """Return the length that a serialised message states for its JSON header."""
    return int.from_bytes(data[:_HEAD])


def unpack_fields(data: bytes | bytearray) -> dict[str, Any]:
    """Deserialise the output of :func:`pack_fields`. Arrays are read-only views of ``data``.

    Raises:
        ProtocolError: If ``data`` is malformed.
    """
    size = header_size(data)
    if size > min(MAX_HEADER, len(data) - _HEAD):
        raise ProtocolError("a header that is too long")
    try:
        head = json.loads(data[_HEAD : _HEAD + size].decode())
    except (ValueError, RecursionError) as error:
        raise ProtocolError("a header that is not JSON, or is nested too deeply") from error
    if not isinstance(head, dict):
        raise ProtocolError("a header without fields")
    reader = _Reader(memoryview(data).toreadonly()[_HEAD + size :])
    fields = {name: reader.read(value, 0) for name, value in head.items()}
    if reader.rest:
        raise ProtocolError("bytes that belong to no field")
    return fields


class _Reader:
    """Rebuilds values from their JSON descriptions, consuming the binary contents in order."""

    def __init__(self, contents: memoryview) -> None:
        self.rest = contents

    def _take(self, size: int) -> memoryview:
        if not 0 <= size <= len(self.rest):
            raise ProtocolError("a size that does not fit the message")
        taken = self.rest[:size]
        self.rest = self.rest[size:]
        return taken

    def read(self, value: Any, depth: int) -> Any:
        if depth > _MAX_DEPTH:
            raise ProtocolError("a value that is nested too deeply")
        match value:
            case None | str() | int() | float():
                return value
            case {"array": str(dtype), "shape": list(shape), "size": int(size)}:
                return self._array(dtype, shape, size)
            case {"bytes": int(size)}:
                return bytes(self._take(size))
            case {"tuple": list(parts)}:
                return tuple(self.read(part, depth + 1) for part in parts)
            case {"list": list(parts)}:
                return [self.read(part, depth + 1) for part in parts]
        raise ProtocolError("a value of an unknown type")

    def _array(self, dtype: str, shape: list[Any], size: int) -> Any:
        if not _DTYPE.fullmatch(dtype):
            raise ProtocolError("an array whose elements are not numbers")
        if len(shape) > _MAX_DIMENSIONS or not all(type(length) is int and length >= 0 for length in shape):
            raise ProtocolError("an array with an invalid shape")
        try:
            return np.frombuffer(self._take(size), np.dtype(dtype)).reshape(shape)
        except (ValueError, TypeError, OverflowError) as error:
            raise ProtocolError("an array whose type, shape and size do not agree") from error
