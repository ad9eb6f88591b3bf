"""Recognise tensors that are memory-mapped from a file, and read them without touching the mapping.

safetensors and ``torch.load(mmap=True)`` map a whole checkpoint, and every page read through the mapping
stays resident. Linux tells which file and offset an address belongs to, so no loader has to be patched.
"""

from __future__ import annotations

import os
import weakref
from mmap import PAGESIZE
from pathlib import Path
from typing import Final

import numpy as np
import torch
from torch import UntypedStorage

from hpc_fl.errors import ModelError
from hpc_fl.models.deferred.graph import CPU, ReplayStep

_PRESENT_OR_SWAPPED: Final = np.uint64(3 << 62)
_FILE_PAGE: Final = np.uint64(1 << 61)
"""Bits of an entry of /proc/self/pagemap; see proc_pid_pagemap(5)."""


def _identity(file: str | int) -> tuple[int, ...]:
    status = os.stat(file)  # noqa: PTH116 (also takes a descriptor)
    return status.st_dev, status.st_ino, status.st_size, status.st_mtime_ns


class _OpenFile:
    """A descriptor that all tensors of a file share. It stays valid if the file is renamed or deleted."""

    def __init__(self, path: str) -> None:
        self.path = path
        self.descriptor = os.open(path, os.O_RDONLY)
        weakref.finalize(self, os.close, self.descriptor)
        self.identity = _identity(self.descriptor)


_OPEN: Final = weakref.WeakValueDictionary[tuple[int, ...], _OpenFile]()


class FileRange(ReplayStep):
    """A range of bytes in a file."""

    def __init__(self, path: str, offset: int, nbytes: int) -> None:
        file = _OpenFile(path)
        self._file = _OPEN.setdefault(file.identity, file)
        self._offset = offset
        self._nbytes = nbytes

    def run(self, storages: list[UntypedStorage]) -> list[UntypedStorage]:
        data = torch.empty(self._nbytes, dtype=torch.uint8, device=CPU)
        done = 0
        file = self._file
        target = data.numpy().data
        while count := os.preadv(file.descriptor, [target[done:]], self._offset + done):
            done += count
        if done < self._nbytes or _identity(file.descriptor) != file.identity:
            raise ModelError(
                f"model: {file.path} was modified while the model's weights were being loaded from it. "
                "Leave the file unchanged until training has started."
            )
        return [data.untyped_storage()]


def file_range(storage: UntypedStorage) -> FileRange | None:
    """Return the range of a file that ``storage`` is an unmodified private mapping of, or None."""
    if storage.device != CPU or storage.resizable() or not storage.nbytes():
        return None
    start = storage.data_ptr()
    stop = storage.data_ptr() + storage.nbytes()
    try:
        for line in os.fsdecode(Path("/proc/self/maps").read_bytes()).splitlines():
            addresses, permissions, offset, _, inode, *path = line.split(maxsplit=5)
            low, high = (int(address, 16) for address in addresses.split("-"))
            if low <= start and stop <= high:
                # Inode 0 is memory without a file, and "p" marks a private mapping.
                if inode == "0" or not permissions.endswith("p") or _modified(start, stop):
                    return None
                return FileRange(path[0], int(offset, 16) + start - low, stop - start)
    except OSError:  # There is no /proc, or the file is gone: the caller keeps the data in host memory.
        pass
    return None


def _modified(start: int, stop: int) -> bool:
    """Return whether a write has replaced any page of the address range with a private copy."""
    first = start // PAGESIZE
    last = (stop - 1) // PAGESIZE
    # The file has 8 bytes for each page. A private copy is a page that exists but is no file's page.
    with Path("/proc/self/pagemap").open("rb", buffering=0) as pagemap:
        entries = np.frombuffer(os.pread(pagemap.fileno(), 8 * (last - first + 1), 8 * first), np.uint64)
    return bool(((entries & _PRESENT_OR_SWAPPED != 0) & (entries & _FILE_PAGE == 0)).any())
