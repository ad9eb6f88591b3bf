"""The wire format of payloads: typed arrays behind a self-describing binary header, without pickle.

::

    header  magic 4s | version u8 | codec u8 | parts u16 | meta u16 | n u64 | body bytes u64 | crc32 u32
    meta    u64 each: counts, lengths and widths; the codec defines their meaning
    table   for each part: dtype code u8 | elements u64
    zeros   up to the next multiple of 8 bytes, so that parts with 4-byte elements are aligned
    body    the parts one after another, no padding

All integers are little-endian; the checksum covers all but its own field, which counts as zero.
"""

import struct
from dataclasses import dataclass, field, replace
from typing import Any, Final, Self

import numpy as np
from numpy.typing import NDArray
from zlib_ng.zlib_ng import crc32

from hpc_fl.compression.backends import download
from hpc_fl.errors import WireError

_HEADER: Final = struct.Struct("<4sBBHHQQI")
_PART: Final = struct.Struct("<BQ")
_CHECKSUM: Final = struct.Struct("<I")
_CHECKSUM_AT: Final = _HEADER.size - _CHECKSUM.size
_MAGIC: Final = b"HFLP"
_VERSION: Final = 1
_COUNT: Final = 2**16
ENVELOPE: Final = 1024
"""The room in bytes that a receiver reserves for a payload's header, meta and table."""
_CODES: Final[dict[str, int]] = {"<f4": 1, "<f2": 2, "|u1": 3, "<i4": 4, "<u2": 5, "<u4": 6, "<i8": 7}
_DTYPES: Final = {code: np.dtype(name) for name, code in _CODES.items()}


@dataclass(frozen=True, eq=False)
class Payload:
    """An encoded buffer, with everything that is needed to decode it.

    Attributes:
        codec: The codec's id, from 0 to 255.
        n: The number of elements in the decoded buffer.
        parts: One-dimensional NumPy arrays, or CuPy arrays if the buffer was on one GPU. Parts with wider
            elements come first.
        meta: At most 65535 unsigned 64-bit integers, whose meaning the codec defines.

    Example:
        >>> wire = OneBit().encode(torch.randn(1000)).tobytes()
        >>> decode(Payload.frombytes(wire), torch.empty(1000))
    """

    codec: int
    n: int
    parts: tuple[Any, ...]
    meta: tuple[int, ...] = ()

    @property
    def nbytes(self) -> int:
        """The size of the body in bytes, without header and meta. The byte formulas count this."""
        return sum(part.nbytes for part in self.parts)

    def tobytes(self) -> bytes:
        """Serialise the payload, waiting once for the GPU if its parts are on one.

        Raises:
            WireError: If the wire format cannot represent the payload.
        """
        on_host = all(isinstance(part, np.ndarray) for part in self.parts)
        parts = [_contiguous(part) for part in (self.parts if on_host else download(self.parts))]
        if not (0 <= self.codec < 256 and 0 <= self.n < 2**64 and max(len(parts), len(self.meta)) < _COUNT):
            raise WireError(
                f"no payload has codec {self.codec}, n {self.n}, {len(parts)} parts, {len(self.meta)} meta"
            )

        table = _pack_meta(self.meta) + b"".join(_PART.pack(code_of(part), part.size) for part in parts)
        table += bytes(_padding(_HEADER.size + len(table)))
        bodies = [part.view(np.uint8).data for part in parts]
        size = sum(body.nbytes for body in bodies)
        fields = (_MAGIC, _VERSION, self.codec, len(parts), len(self.meta), self.n, size)

        # The checksum runs over the header with 0 in its own field, the table, and the bodies.
        checksum = crc32(table, crc32(_HEADER.pack(*fields, 0)))
        for body in bodies:
            checksum = crc32(body, checksum)
        return b"".join((_HEADER.pack(*fields, checksum), table, *bodies))

    def message(self) -> NDArray[np.uint8]:
        """Return the result of :meth:`tobytes` as an array, to be sent."""
        return np.frombuffer(self.tobytes(), np.uint8)

    @classmethod
    def at_head(cls, data: memoryview) -> Self:
        """Parse the payload at the start of ``data`` as :meth:`frombytes` does, ignoring trailing bytes."""
        return cls.frombytes(data[: size_at_head(data)])

    @classmethod
    def frombytes(cls, data: bytes | bytearray | memoryview) -> Self:
        """Parse the result of :meth:`tobytes`. The parts are read-only NumPy views of ``data``.

        Raises:
            WireError: If ``data`` is truncated, too long, corrupt or not a payload.
        """
        view = memoryview(data).toreadonly().cast("B")
        if len(view) < _HEADER.size:
            raise WireError(f"payload of {len(view)} bytes is shorter than its header ({_HEADER.size} bytes)")
        magic, version, codec, part_count, meta_count, n, body_size, checksum = _HEADER.unpack_from(view)
        if magic != _MAGIC or version != _VERSION:
            raise WireError(f"not a payload of format {_VERSION}: starts with {magic!r}, version {version}")

        table_start = _HEADER.size + 8 * meta_count
        table_stop = table_start + part_count * _PART.size
        body_start = table_stop + _padding(table_stop)
        total_size = body_start + body_size
        if len(view) != total_size:
            raise WireError(
                f"payload has {len(view)} bytes, its header promises {total_size}: truncated or too long"
            )

        unsigned_header = _HEADER.pack(magic, version, codec, part_count, meta_count, n, body_size, 0)
        actual_checksum = crc32(view[_HEADER.size :], crc32(unsigned_header))
        if actual_checksum != checksum or any(view[table_stop:body_start]):
            raise WireError("payload checksum does not match: the data is corrupt")

        meta = struct.unpack_from(f"<{meta_count}Q", view, _HEADER.size)
        return cls(codec, n, _parts(view, table_start, part_count, body_start), meta)


@dataclass(frozen=True, eq=False, kw_only=True)
class Frame(Payload):
    """A payload whose parts are writable views of its message, which is reused for payloads of one format.

    Attributes:
        memory: The message, followed by room for a longer one that a faulty peer might send.
        size: The length of the message in bytes.
        head: The bytes before the body, with a checksum of zero.
    """

    memory: NDArray[np.uint8] = field(repr=False)
    size: int
    head: bytes = field(repr=False)

    @classmethod
    def like(cls, payload: Payload) -> Self:
        """Return a frame that holds a copy of ``payload``."""
        wire = payload.tobytes()
        memory = np.frombuffer(bytearray(wire + bytes(ENVELOPE)), np.uint8)
        body_start = len(wire) - payload.nbytes
        head = wire[:_CHECKSUM_AT] + bytes(_CHECKSUM.size) + wire[_HEADER.size : body_start]
        table_start = _HEADER.size + 8 * len(payload.meta)
        parts = _parts(memory.data[: len(wire)], table_start, len(payload.parts), body_start)
        return cls(payload.codec, payload.n, parts, payload.meta, memory=memory, size=len(wire), head=head)

    def with_meta(self, meta: tuple[int, ...]) -> Self:
        """Return a frame on the same memory with a new ``meta``, which must be as long as the old one."""
        packed = _pack_meta(meta)
        head = self.head[: _HEADER.size] + packed + self.head[_HEADER.size + len(packed) :]
        return replace(self, meta=meta, head=head)

    def message(self) -> NDArray[np.uint8]:
        """Return the message with the checksum of the current parts, without copying them."""
        self.memory.data[: len(self.head)] = self._signed_head()
        return self.memory[: self.size]

    def is_intact(self) -> bool:
        """Return whether the memory holds a message of this format with the right checksum."""
        return self.memory.data[: len(self.head)] == self._signed_head()

    def _signed_head(self) -> bytes:
        """Return the bytes before the body, with the checksum of the current body filled in."""
        checksum = crc32(self.memory.data[len(self.head) : self.size], crc32(self.head))
        return self.head[:_CHECKSUM_AT] + _CHECKSUM.pack(checksum) + self.head[_HEADER.size :]


def size_at_head(data: memoryview) -> int:
    """Return the size of the payload at the start of ``data``, or ``len(data)`` if no header fits."""
    if len(data) < _HEADER.size:
        return len(data)
    _, _, _, part_count, meta_count, _, body_size, _ = _HEADER.unpack_from(data)
    table_stop = _HEADER.size + 8 * meta_count + part_count * _PART.size
    return int(table_stop + _padding(table_stop) + body_size)


def _contiguous(host: NDArray[Any]) -> NDArray[Any]:
    if host.ndim != 1:
        raise WireError(f"a payload's parts have one dimension; one of shape {host.shape} given")
    return np.ascontiguousarray(host)


def _pack_meta(meta: tuple[int, ...]) -> bytes:
    try:
        return struct.pack(f"<{len(meta)}Q", *meta)
    except struct.error:
        raise WireError(f"a payload's meta are integers of 64 bits; given: {meta}") from None


def _padding(size: int) -> int:
    return -size % 8


def code_of(part: NDArray[Any]) -> int:
    """Return the number of a part's dtype in the wire format, or raise :class:`WireError`."""
    try:
        return _CODES[part.dtype.str]
    except KeyError:
        raise WireError(f"a payload cannot hold {part.dtype}; allowed: {', '.join(_CODES)}") from None


def dtype_of(code: int) -> np.dtype[Any]:
    """Return the dtype that has a number in the wire format, or raise :class:`WireError`."""
    if code not in _DTYPES:
        raise WireError(f"no part of a payload has the dtype code {code}")
    return _DTYPES[code]


def _parts(view: memoryview, table: int, count: int, offset: int) -> tuple[NDArray[Any], ...]:
    """Return views of ``count`` parts, whose table starts at byte ``table`` and whose data at ``offset``."""
    parts = []
    for index in range(count):
        code, size = _PART.unpack_from(view, table + index * _PART.size)
        dtype = _DTYPES.get(code)
        if dtype is None or size * dtype.itemsize > len(view) - offset:
            raise WireError(
                f"payload part {index} (dtype code {code}, {size} elements) does not fit its body"
            )
        parts.append(np.frombuffer(view, dtype, size, offset))
        offset += size * dtype.itemsize
    if offset != len(view):
        raise WireError(f"payload body has {len(view) - offset} bytes that belong to no part")
    return tuple(parts)
