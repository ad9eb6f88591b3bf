"""Converted data in the user's cache folder, which one rank writes and all ranks memory-map."""

import logging
import os
import weakref
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from fcntl import LOCK_EX, LOCK_NB, LOCK_SH, flock
from hashlib import blake2b
from io import BytesIO
from pathlib import Path
from secrets import token_hex
from socket import gethostname
from tempfile import TemporaryFile
from typing import IO, Any, Final

import numpy as np

from hpc_fl.core.filesystem import IfSupported, create_private, sync_file, user_folder
from hpc_fl.core.lock_file import exclusive
from hpc_fl.data.source import Array
from hpc_fl.errors import DataError

_FORMAT: Final = 1
"""A part of every key. Raise it when a conversion changes."""
_OFFSET_BYTES: Final = 8

Origin = tuple[object, ...]
"""The path of the original data, followed by the options of their conversion."""

logger = logging.getLogger(__name__)


def file_versions(paths: Iterable[Path]) -> list[tuple[str, int, int, int]]:
    """Return a key that changes with the files, without reading them. A copy may keep mtime, not ctime."""
    stats = ((str(path.resolve()), path.stat()) for path in paths)
    return [(name, stat.st_size, stat.st_mtime_ns, stat.st_ctime_ns) for name, stat in stats]


def cached_bytes(kind: str, key: object, write: Callable[[IO[bytes]], None], origin: Origin = ()) -> Array:
    """Map the bytes that ``write`` produces, which are stored under ``kind`` and the ``repr`` of ``key``.

    One process writes a missing file while the others wait, and removes what other keys have stored for the
    same ``origin``. If the cache is not writable, each process uses a temporary file.

    Raises:
        DataError: If the memory or the disk space does not suffice.
    """
    cache = user_folder("XDG_CACHE_HOME", ".cache")
    source = origin[0] if origin else kind
    folder = (cache or Path("~/.cache")) / "hpc_fl" / kind
    # One folder for each origin, with a file for each version of its data.
    path = folder / _digest([origin or key]) / _digest(key)
    try:
        if cache is None:
            raise FileNotFoundError("there is no home folder")
        if not _is_complete(path):
            _fill(path, write)
        return _mapped(path)[:-_OFFSET_BYTES]  # without the length that marks the file as complete
    except MemoryError as error:
        raise DataError(f"there is too little memory to convert {source}. Give the job more.") from error
    except OSError as error:
        problem = f"{folder} cannot be used ({error})"
    try:
        with TemporaryFile() as file:
            write(file)
            file.flush()
            mapped = map_or_read(file)
    except (OSError, MemoryError) as error:
        raise DataError(
            f"{source} cannot be converted: {problem}, nor can a temporary file ({error!r}). Set "
            "XDG_CACHE_HOME to a folder with enough space, or raise the job's limits."
        ) from error
    logger.warning("%s, so each rank converts the data. Set XDG_CACHE_HOME to another folder.", problem)
    return mapped


def cached_rows(
    kind: str, key: object, convert: Callable[[dict[str, Any]], Iterable[Array]], origin: Origin = ()
) -> tuple[Array, Mapping[str, Array]]:
    """Return a memory map of the rows that ``convert`` yields, and their metadata; see :func:`cached_bytes`.

    ``convert`` yields one or more blocks of one dtype and row shape, and puts small arrays such as labels
    into the dictionary that it is given.
    """

    def write(file: IO[bytes]) -> None:
        metadata: dict[str, Any] = {}
        for block in convert(metadata):
            file.write(np.ascontiguousarray(block).data)
        # The metadata follow the rows, and end with the offset at which they start. The empty
        # block no_rows records the rows' dtype and shape.
        packed = BytesIO()
        np.savez(packed, no_rows=block[:0], **metadata)
        file.write(packed.getvalue() + file.tell().to_bytes(_OFFSET_BYTES))

    mapped = cached_bytes(kind, key, write, origin)
    end = int.from_bytes(mapped[-_OFFSET_BYTES:].tobytes())
    stored = dict(np.load(BytesIO(mapped[end:-_OFFSET_BYTES].tobytes())))
    no_rows = stored.pop("no_rows")
    return mapped[:end].view(no_rows.dtype).reshape(-1, *no_rows.shape[1:]), stored


def map_or_read(file: Path | IO[bytes]) -> Array:
    """Return a file's bytes as a read-only memory map, or as a copy if its file system cannot map it."""
    with IfSupported():
        return np.memmap(file, np.uint8, "r")
    if isinstance(file, Path):
        return np.fromfile(file, np.uint8)
    file.seek(0)
    return np.frombuffer(file.read(), np.uint8)


def _fill(path: Path, write: Callable[[IO[bytes]], None]) -> None:
    """Write the file, unless another process does so first."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.with_suffix(".lock").open("a") as lock:
        # flock spares the other ranks the polling of the lock file, but may be missing or local to a host.
        with suppress(OSError):
            flock(lock, LOCK_EX)
        with exclusive(path.with_suffix(".holder")):
            if not _is_complete(path):
                _remove_outdated(path)
                _publish(path, write)


def _digest(key: object) -> str:
    return blake2b(repr((_FORMAT, key)).encode(), digest_size=16).hexdigest()


def _mapped(path: Path) -> Array:
    """Map a file, and hold this host's ``.reader`` lock on it for as long as the map lives."""
    mapped = map_or_read(path)
    if not isinstance(mapped, np.memmap):
        return mapped
    with suppress(OSError):  # The cache may be read-only, or lack flock.
        reader = os.open(path.with_suffix(f".{gethostname()}.reader"), os.O_RDONLY | os.O_CREAT, 0o600)
        weakref.finalize(mapped.base, os.close, reader)
        flock(reader, LOCK_SH)
    return mapped


def _remove_outdated(path: Path) -> None:
    """Remove the other versions in the folder of ``path``, unless a job still needs their files.

    A map outlives the removal of its file, but under NFS only on the host that removes the file. Without
    flock, the readers are unknown and nothing is removed.
    """
    versions = {file.name.partition(".")[0] for file in path.parent.glob("[!.]*")}
    for version in versions - {path.name}:
        files = [*path.parent.glob(f"{version}*")]
        with suppress(OSError):  # A lock is held by a writer, or by another host's reader.
            # Trying each lock raises if the file is in use. This host's readers can do without the file.
            for file in set(files) - {path.with_name(f"{version}.{gethostname()}.reader")}:
                with file.open("r+") as lock:
                    flock(lock, LOCK_EX | LOCK_NB)
            for file in files:
                file.unlink()


def _publish(path: Path, write: Callable[[IO[bytes]], None]) -> None:
    """Write the data and their length to a temporary file, and rename that to ``path``."""
    # A writer that was taken for dead may still be writing, so each has a file of its own.
    partial = path.with_suffix(f".{token_hex(8)}.partial")
    try:
        with create_private(partial) as file:  # Other users may be unable to read the original files.
            write(file)
            file.write(file.seek(0, os.SEEK_END).to_bytes(_OFFSET_BYTES))
            sync_file(file)
        if not _is_complete(path):
            partial.replace(path)
    finally:
        for leftover in path.parent.glob(f"{path.name}.*.partial"):  # also those of killed processes
            with suppress(OSError):
                leftover.unlink()


def _is_complete(path: Path) -> bool:
    """Return whether the file exists and ends with its own length."""
    if not path.exists() or path.stat().st_size < _OFFSET_BYTES:
        return False
    with path.open("rb") as file:
        return file.seek(-_OFFSET_BYTES, os.SEEK_END) == int.from_bytes(file.read())
