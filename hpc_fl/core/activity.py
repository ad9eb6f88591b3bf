"""A note of the parties that this process trains, which its launcher reads if the process is killed."""

import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cache
from typing import Final

from hpc_fl.errors import listed

ACTIVITY_FILE: Final = "HPC_FL_ACTIVITY_FILE"
"""The environment variable with the local file for the note. Only the file's first line counts."""


@cache
def _descriptor(path: str) -> int:
    return os.open(path, os.O_WRONLY | os.O_CREAT, 0o600)


def note_activity(clause: str) -> None:
    """Replace the note by a ``clause`` that continues "was killed", if a launcher reads it."""
    if path := os.environ.get(ACTIVITY_FILE):
        with suppress(OSError):  # The launcher may be gone, and its file with it.
            os.pwrite(_descriptor(path), f"{clause}\n".encode(), 0)


@contextmanager
def training(parties: Sequence[int], round_: int) -> Iterator[None]:
    """Note that these parties train during the block, in a round that is counted from 0."""
    if ACTIVITY_FILE in os.environ:
        noun = "party" if len(parties) == 1 else "parties"
        note_activity(f"while it trained {noun} {listed(parties)} in round {round_ + 1}")
    try:
        yield
    finally:
        note_activity("")
