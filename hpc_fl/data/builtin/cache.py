"""Converted data in the user's cache folder, which one rank writes and all ranks memory-map."""

import logging
import os
from collections.abc import Callable, Iterable, Mapping
from fcntl import LOCK_EX, flock
from hashlib import blake2b
from io import BytesIO
from pathlib import Path
from socket import gethostname
from tempfile import TemporaryFile
from typing import IO, Any, Final

import numpy as np

from hpc_fl.data.source import Array

_FORMAT: Final = 1
"""A part of every key. Raise it when a conversion changes."""
_OFFSET_BYTES: Final = 8

logger = logging.getLogger(__name__)


def file_versions(paths: Iterable[Path]) -> list[tuple[str, int, int, int]]:
    """Return a key that changes with the files, without reading them. A copy may keep mtime, not ctime."""
    found = ((str(path.resolve()), path.stat()) for path in paths)
    return [(name, stat.st_size, stat.st_mtime_ns, stat.st_ctime_ns) for name, stat in found]


def cached_bytes(kind: str, key: object, write: Callable[[IO[bytes]], None]) -> Array:
    """Map the bytes that ``write`` produces, which are stored under ``kind`` and the ``repr`` of ``key``.

    One process writes a missing file while the others wait. If the cache is not writable, each process uses a
    temporary file.
    """
    folder = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "hpc_fl" / kind
    path = folder / blake2b(repr((_FORMAT, key)).encode(), digest_size=16).hexdigest()
    try:
        if not _is_complete(path):
            folder.mkdir(parents=True, exist_ok=True)
            with path.with_suffix(".lock").open("a") as lock:
                flock(lock, LOCK_EX)
                if not _is_complete(path):
                    _publish(path, write)
        return np.memmap(path, np.uint8, "r")[:-_OFFSET_BYTES]
    except OSError as error:
        logger.warning(
            "%s cannot be used (%s), so each rank converts the data. Set XDG_CACHE_HOME to another folder.",
            folder,
            error,
        )
    with TemporaryFile() as file:
        write(file)
        file.flush()
        return np.memmap(file, np.uint8, "r")


def cached_rows(
    kind: str, key: object, convert: Callable[[dict[str, Any]], Iterable[Array]]
) -> tuple[Array, Mapping[str, Array]]:
    """Return a memory map of the rows that ``convert`` yields, and their metadata; see :func:`cached_bytes`.

    ``convert`` yields one or more blocks of one dtype and row shape, and puts small arrays such as labels
    into the dictionary that it is given.
    """

    def write(file: IO[bytes]) -> None:
        metadata: dict[str, Any] = {}
        for block in convert(metadata):
            file.write(np.ascontiguousarray(block).data)
        np.savez(packed := BytesIO(), no_rows=block[:0], **metadata)
        file.write(packed.getvalue() + file.tell().to_bytes(_OFFSET_BYTES))

    mapped = cached_bytes(kind, key, write)
    end = int.from_bytes(mapped[-_OFFSET_BYTES:].tobytes())
    stored = dict(np.load(BytesIO(mapped[end:-_OFFSET_BYTES].tobytes())))
    no_rows = stored.pop("no_rows")
    return mapped[:end].view(no_rows.dtype).reshape(-1, *no_rows.shape[1:]), stored


def _publish(path: Path, write: Callable[[IO[bytes]], None]) -> None:
    # The next attempt overwrites what a killed process has left. Some file systems lock only within a host.
    partial = path.with_suffix(f".{gethostname()}.partial")
    try:
        partial.touch(0o600)  # Other users may be unable to read the original files.
        with partial.open("wb") as file:
            write(file)
            file.write(file.seek(0, os.SEEK_END).to_bytes(_OFFSET_BYTES))
            file.flush()
            os.fsync(file.fileno())
        if not _is_complete(path):
            partial.replace(path)
    finally:
        partial.unlink(missing_ok=True)


def _is_complete(path: Path) -> bool:
    """Return whether the file exists and ends with its own length."""
    if not path.exists() or path.stat().st_size < _OFFSET_BYTES:
        return False
    with path.open("rb") as file:
        return file.seek(-_OFFSET_BYTES, os.SEEK_END) == int.from_bytes(file.read())
