"""Reading safetensors files without loading them whole.

The safetensors library maps a file, and every page that is touched then counts as the process's memory.
:func:`open_tensors` uses ordinary reads instead.
"""

import hashlib
import json
import mmap
import os
import weakref
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from math import prod
from pathlib import Path
from typing import Final

import torch
from torch import Tensor

from hpc_fl.checkpoint.files import DTYPES, RESERVED_NAME, DamagedError, FileRecord
from hpc_fl.checkpoint.lazy import LazyTensor
from hpc_fl.core.filesystem import IfSupported
from hpc_fl.core.slots import as_bytes

_SMALL: Final = 1 << 13
"""Tensors of up to this many elements are read at once: a lazy tensor would save next to no memory."""
_DTYPES_BY_NAME: Final = {name: dtype for dtype, name in DTYPES.items()}


@dataclass(frozen=True, slots=True)
class _Entry:
    """A tensor whose bytes begin at ``offset`` in the file."""

    dtype: torch.dtype
    shape: tuple[int, ...]
    offset: int


class _OpenFile:
    """A file that stays open while its tensors are referenced, so a run may prune it in the meantime."""

    def __init__(self, path: Path) -> None:
        try:
            self.file = path.open("rb")
        except FileNotFoundError as error:
            raise DamagedError(f"{path.name} is missing") from error
        weakref.finalize(self, self.file.close)
        self._path = path
        self._opened = os.fstat(self.file.fileno())

    def verify(self, record: FileRecord) -> None:
        """Raise DamagedError unless the file has the size and the SHA-256 of ``record``."""
        name = self._path.name
        size = self._opened.st_size
        if size != record.size:
            raise DamagedError(f"{name} has {size} bytes instead of {record.size}")
        self.file.seek(0)
        if hashlib.file_digest(self.file, "sha256").hexdigest() != record.sha256:
            raise DamagedError(f"{name} was altered: its SHA-256 is not the one in the manifest")

    def entries(self) -> dict[str, _Entry]:
        """Parse the header, and return the tensors' descriptions by name."""
        self.file.seek(0)
        length = int.from_bytes(self.file.read(8), "little")
        try:
            if length > self._opened.st_size:
                raise ValueError("its header is longer than the file")
            header = json.loads(self.file.read(length))
            data_start = 8 + length
            return {
                name: _Entry(
                    _DTYPES_BY_NAME[info["dtype"]], tuple(info["shape"]), data_start + info["data_offsets"][0]
                )
                for name, info in sorted(header.items())
                if name != RESERVED_NAME
            }
        except (ValueError, LookupError, TypeError, AttributeError) as error:
            raise DamagedError(f"{self._path.name} is not a safetensors file: {error}") from error

    def read(self, entry: _Entry, start: int, stop: int) -> Tensor:
        """Return the elements ``start:stop`` of a tensor, provided that the file is as it was when opened."""
        values = torch.empty(stop - start, dtype=entry.dtype, device="cpu")
        rest = as_bytes(values).numpy().data
        position = entry.offset + start * entry.dtype.itemsize
        try:
            # One read may fill only part of the buffer, and returns 0 at the end of the file.
            while rest and (count := os.preadv(self.file.fileno(), [rest], position)):
                rest = rest[count:]
                position = position + count
            now = os.fstat(self.file.fileno())
        except OSError as error:
            raise DamagedError(f"{self._path} can no longer be read ({error.strerror})") from error
        if (now.st_size, now.st_mtime_ns) != (self._opened.st_size, self._opened.st_mtime_ns):
            raise DamagedError(f"{self._path} was modified while it was being read")
        if rest:
            raise DamagedError(f"{self._path.name} ends in the middle of a tensor")
        return values


def open_tensors(
    path: Path, record: FileRecord | None = None, wanted: Callable[[str], bool] = lambda _: True
) -> dict[str, Tensor]:
    """Return the tensors of a file. Large ones are lazy, and can still be read after the file is deleted.

    Args:
        path: A safetensors file.
        record: The size and SHA-256 that the file must have, if they are known.
        wanted: Selects tensors by name.

    Raises:
        DamagedError: If the file is missing, differs from ``record`` or is not in the safetensors format.
        OSError: If the file cannot be read.
    """
    file = _OpenFile(path)
    if record is not None:
        file.verify(record)

    tensors: dict[str, Tensor] = {}
    for name, entry in file.entries().items():
        if not wanted(name):
            continue
        count = prod(entry.shape)
        if count <= _SMALL:
            tensors[name] = file.read(entry, 0, count).view(entry.shape)
        else:
            tensors[name] = LazyTensor(entry.shape, entry.dtype, partial(file.read, entry))
    return tensors


def map_tensors(path: Path) -> dict[str, Tensor]:
    """Return a file's tensors as ordinary CPU tensors that take memory only once they are used.

    Each has its own storage in a private memory map. Writing to a tensor does not change the file, and the
    tensors outlive the file's deletion. A file that cannot be mapped is read at once. Raises the errors of
    :func:`open_tensors`.
    """
    opened = _OpenFile(path)
    entries = opened.entries()
    memory = None
    with IfSupported():
        # Without MAP_NORESERVE, Linux refuses a private map that is larger than memory.
        memory = mmap.mmap(opened.file.fileno(), 0, flags=mmap.MAP_PRIVATE | mmap.MAP_NORESERVE)

    tensors = {}
    for name, entry in entries.items():
        count = prod(entry.shape)
        if count and memory is not None:
            flat = torch.frombuffer(memory, dtype=entry.dtype, count=count, offset=entry.offset)
            tensors[name] = flat.view(entry.shape)
        else:
            tensors[name] = opened.read(entry, 0, count).view(entry.shape)
    return tensors
