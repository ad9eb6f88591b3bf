"""Reading safetensors files without loading them whole.

The safetensors library maps a file, and every page that is touched then counts as the process's memory.
:func:`open_tensors` uses ordinary reads instead.
"""

import json
import mmap
import os
import platform
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from io import BufferedReader
from math import prod
from pathlib import Path
from typing import Final

import torch
from torch import Tensor

from hpc_fl.resilience.files import DTYPES, RESERVED_NAME, DamagedError
from hpc_fl.resilience.lazy import LazyTensor
from hpc_fl.slots import as_bytes

_SMALL: Final = 1 << 13
"""Tensors of up to this many elements are read at once, which saves opening the file for each of them."""
_DTYPES_BY_NAME: Final = {name: dtype for dtype, name in DTYPES.items()}
# Without this flag, Linux refuses a private map that is larger than memory. Python names it since 3.13.
_LINUX_NORESERVE: Final = 0x40 if platform.machine().startswith("ppc") else 0x4000
_NORESERVE: Final = getattr(mmap, "MAP_NORESERVE", _LINUX_NORESERVE if platform.system() == "Linux" else 0)


@dataclass(frozen=True, slots=True)
class _Entry:
    """A tensor whose bytes begin at ``offset`` in the file."""

    dtype: torch.dtype
    shape: tuple[int, ...]
    offset: int

    def read(self, file: BufferedReader, start: int, stop: int) -> Tensor:
        values = torch.empty(stop - start, dtype=self.dtype, device="cpu")
        file.seek(self.offset + start * self.dtype.itemsize)
        if file.readinto(as_bytes(values).numpy().data) != values.nbytes:
            raise DamagedError(f"{file.name} ends in the middle of a tensor")
        return values


def open_tensors(path: Path, wanted: Callable[[str], bool] = lambda _: True) -> dict[str, Tensor]:
    """Return the ``wanted`` tensors of a file. Large ones are lazy, so the file must stay in place.

    Raises:
        DamagedError: If the file is not in the safetensors format.
        OSError: If the file cannot be read.
    """

    def read(entry: _Entry, start: int, stop: int) -> Tensor:
        try:
            with path.open("rb") as again:
                if not os.path.samestat(opened, os.fstat(again.fileno())):
                    raise DamagedError(f"{path} was replaced while it was being read. Try again.")
                return entry.read(again, start, stop)
        except OSError as error:
            raise DamagedError(f"{path} can no longer be read ({error.strerror}). Try again.") from error

    with path.open("rb") as file:
        opened = os.fstat(file.fileno())
        return {
            name: entry.read(file, 0, prod(entry.shape)).view(entry.shape)
            if prod(entry.shape) <= _SMALL
            else LazyTensor(entry.shape, entry.dtype, partial(read, entry))
            for name, entry in _read_header(file).items()
            if wanted(name)
        }


def map_tensors(path: Path) -> dict[str, Tensor]:
    """Return a file's tensors as ordinary CPU tensors that take memory only once they are used.

    Each has its own storage in a private memory map. Writing to a tensor does not change the file, and the
    tensors outlive the file's deletion. Raises the errors of :func:`open_tensors`.
    """
    with path.open("rb") as file:
        entries = _read_header(file)
        memory = mmap.mmap(file.fileno(), 0, flags=mmap.MAP_PRIVATE | _NORESERVE)
    tensors = {}
    for name, entry in entries.items():
        if count := prod(entry.shape):
            flat = torch.frombuffer(memory, dtype=entry.dtype, count=count, offset=entry.offset)
            tensors[name] = flat.view(entry.shape)
        else:
            tensors[name] = torch.empty(entry.shape, dtype=entry.dtype, device="cpu")
    return tensors


def _read_header(file: BufferedReader) -> dict[str, _Entry]:
    length = int.from_bytes(file.read(8), "little")
    try:
        if length > os.fstat(file.fileno()).st_size:
            raise ValueError("its header is longer than the file")
        return {
            name: _Entry(
                _DTYPES_BY_NAME[one["dtype"]], tuple(one["shape"]), 8 + length + one["data_offsets"][0]
            )
            for name, one in sorted(json.loads(file.read(length)).items())
            if name != RESERVED_NAME
        }
    except (ValueError, LookupError, TypeError, AttributeError) as error:
        raise DamagedError(f"{Path(file.name).name} is not a safetensors file: {error}") from error
