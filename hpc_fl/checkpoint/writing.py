"""Writes several files at once and durably, and hashes each while it is written.

The calling thread reads all chunks, because a chunk may come from another rank or from a GPU. For each file,
one thread writes them and another hashes them. Only a few chunks are in flight at any time.
"""

import hashlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from queue import Queue
from threading import Thread
from typing import BinaryIO, Final, TypeAlias

from hpc_fl.core.filesystem import sync_file

Chunk: TypeAlias = bytes | memoryview

_BATCH_BYTES: Final = 1 << 18
"""Smaller chunks are handed to a thread together, because waking it costs more than they do."""
_QUEUED_BATCHES: Final = 2


@dataclass(frozen=True, slots=True)
class FileRecord:
    """The expected SHA-256 (hexadecimal) and size (bytes) of a file."""

    sha256: str
    size: int


def write_files(contents: Mapping[Path, Iterable[Chunk]]) -> dict[Path, FileRecord]:
    """Write each file's chunks, wait until the disk has them all, and return what was written.

    A chunk must keep its bytes until this function returns. Raises OSError.
    """
    digests = {path: _Digest() for path in contents}
    _write(contents, digests)
    return {path: digest.record() for path, digest in digests.items()}


def write_without_hash(path: Path, chunks: Iterable[Chunk]) -> None:
    """Write a file that no manifest lists, and wait until the disk has it. Raises OSError."""
    _write({path: chunks}, {})


class _Digest:
    """The hash and the size of the chunks so far."""

    def __init__(self) -> None:
        self._hash = hashlib.sha256()
        self._size = 0

    def add(self, chunks: Sequence[Chunk]) -> None:
        for chunk in chunks:
            self._hash.update(chunk)
            self._size += len(chunk)

    def record(self) -> FileRecord:
        return FileRecord(self._hash.hexdigest(), self._size)


class _Worker(AbstractContextManager["_Worker"]):
    """A thread that runs tasks in order. After an error it skips the rest, and the caller gets the error."""

    def __init__(self) -> None:
        self._tasks = Queue[Callable[[], object] | None](_QUEUED_BATCHES)
        self._error: BaseException | None = None
        self._thread = Thread(target=self._work, name="checkpoint", daemon=True)
        self._thread.start()

    def submit(self, task: Callable[[], object]) -> None:
        """Add a task, and wait while too many are queued."""
        if self._error is not None:
            raise self._error
        self._tasks.put(task)

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        self._tasks.put(None)
        self._thread.join()
        if error is None and self._error is not None:
            raise self._error

    def _work(self) -> None:
        while (task := self._tasks.get()) is not None:
            try:
                if self._error is None:
                    task()
            except BaseException as error:
                self._error = error


def _write(contents: Mapping[Path, Iterable[Chunk]], digests: Mapping[Path, _Digest]) -> None:
    """Hand over one batch of each file in turn, so that all files advance together."""
    with ExitStack() as opened:
        unfinished = [_hand_over(path, contents[path], digests.get(path), opened) for path in contents]
        while unfinished:
            unfinished = [steps for steps in unfinished if next(steps, False)]


def _hand_over(
    path: Path, chunks: Iterable[Chunk], digest: _Digest | None, opened: ExitStack
) -> Iterator[bool]:
    """Give a file's threads one batch at each step. The file is complete once ``opened`` is closed."""
    file = opened.enter_context(path.open("wb"))
    writer = opened.enter_context(_Worker())
    hasher = opened.enter_context(_Worker())
    for batch in _batches(chunks):
        writer.submit(partial(_append, file, batch))
        if digest is not None:
            hasher.submit(partial(digest.add, batch))
        yield True
    writer.submit(partial(sync_file, file))


def _append(file: BinaryIO, chunks: Sequence[Chunk]) -> None:
    file.writelines(chunks)


def _batches(chunks: Iterable[Chunk]) -> Iterator[list[Chunk]]:
    batch: list[Chunk] = []
    size = 0
    for chunk in chunks:
        batch.append(chunk)
        size += len(chunk)
        if size >= _BATCH_BYTES:
            yield batch
            batch = []
            size = 0
    if batch:
        yield batch
