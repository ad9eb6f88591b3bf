"""Tells a rank from its subprocesses, which inherit the environment variables that describe the rank.

A subprocess that took them for its own would wait for ranks that never come, or take the rank's place. A rank
therefore records in its environment which variables it has used. Only the standard library is imported.
"""

import os
from collections.abc import Iterator, Sequence
from contextlib import suppress
from hashlib import blake2b
from pathlib import Path
from typing import Final

_CLAIM: Final = "HPC_FL_CLAIM_"
"""The prefix of the variables that hold a rank's process id, and a hash of the variables that it has used."""


def claim(variables: Sequence[str]) -> None:
    """Record that this process is the rank that ``variables`` describe, unless it has inherited them."""
    if variables[0] in os.environ and not is_inherited(variables):
        os.environ[_CLAIM + variables[0]] = f"{os.getpid()} {_digest(variables)}"


def is_inherited(variables: Sequence[str]) -> bool:
    """Return whether an ancestor of this process has claimed ``variables`` with their present values."""
    process, _, digest = os.environ.get(_CLAIM + variables[0], "").partition(" ")
    return digest == _digest(variables) and process != str(os.getpid())


def _digest(variables: Sequence[str]) -> str:
    return blake2b(repr([os.environ.get(name) for name in variables]).encode(), digest_size=8).hexdigest()


def ancestor_uses_mpi(variables: Sequence[str]) -> bool:
    """Return whether an ancestor with the same ``variables`` has started MPI through mpi4py."""
    current_values = [os.environ.get(name) for name in variables]
    for process, environment in lineage(os.getppid()):
        if [environment.get(name) for name in variables] != current_values:
            break
        with suppress(OSError):
            if b"/mpi4py/MPI." in Path(f"/proc/{process}/maps").read_bytes():
                return True
    return False


def lineage(process: int) -> Iterator[tuple[int, dict[str, str]]]:
    """Yield the id and initial environment of a process and of its ancestors, while they are readable."""
    with suppress(OSError):
        while process:
            entries = os.fsdecode(Path(f"/proc/{process}/environ").read_bytes()).split("\0")
            yield process, dict(entry.split("=", 1) for entry in entries if "=" in entry)
            # The file reads "pid (command) state parent ...", and the command may contain any character.
            fields_after_command = Path(f"/proc/{process}/stat").read_text().rpartition(")")[2].split()
            process = int(fields_after_command[1])
