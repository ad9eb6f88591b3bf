"""Commits on disk, for a later ``--resume``: in the hosts' checkpoints, and in the workers' rescue files.

::

    RUN/rescue/worker2@node7-SHA256.safetensors   the shared state, the worker's parties and its replicas

A worker that has lost its group cannot know whether the others still train. It therefore only adds a file of
its own, and never touches the checkpoints. A resumed run uses the files if together they hold a whole round
that is newer than its newest checkpoint.
"""

from __future__ import annotations

import hashlib
import json
import re
import secrets
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import torch

from hpc_fl.checkpoint import layout
from hpc_fl.checkpoint.files import DamagedError, write_tensors
from hpc_fl.checkpoint.migrations import COMMIT_FORMATS, FORMAT
from hpc_fl.checkpoint.separate import FOLDER_RANKS
from hpc_fl.checkpoint.store import read_folder, read_manifest
from hpc_fl.checkpoint.tensor_file import map_tensors
from hpc_fl.elastic.commit import Commit, Part

RESCUE: Final = "rescue"
COMMIT: Final = "commit"
"""The key, in a checkpoint's metadata, of the id, the workers and the contents of its commit."""
_DESCRIPTION: Final = "description"
_FILE_NAME: Final = re.compile(r"worker.*-([0-9a-f]{64}\.safetensors|[0-9a-f]{8}\.tmp)")
"""The name of a worker's file, or of its draft. The user may have a folder of that name too."""


def write_rescue(run: Path, worker: str, held: Sequence[Commit]) -> int | None:
    """Write a worker's commits into a run's folder. Return the last committed round, or None without one.

    Raises:
        OSError: If the file cannot be written.
    """
    if not held:
        return None

    text = json.dumps({"format": FORMAT, "commits": [commit.describe() for commit in held]}).encode()
    tensors = {key: tensor for index, commit in enumerate(held) for key, tensor in commit.flat(index).items()}
    tensors[_DESCRIPTION] = torch.frombuffer(bytearray(text), dtype=torch.uint8)

    (run / RESCUE).mkdir(parents=True, exist_ok=True)
    draft = run / RESCUE / f"{worker}-{secrets.token_hex(4)}.tmp"
    try:
        record = write_tensors(draft, tensors)
        draft.rename(draft.with_name(f"{worker}-{record.sha256}.safetensors"))
    finally:
        draft.unlink(missing_ok=True)
    return max((commit.round for commit in held if commit.contents is not None), default=None)


def read_rescues(run: Path, after_round: int, warn: Callable[[str], None]) -> list[Commit]:
    """Return the commits in a run's folder that are newer than a round. Their tensors are memory maps."""
    commits = []
    for path in sorted((run / RESCUE).glob("*.safetensors")):
        try:
            with path.open("rb") as file:
                if hashlib.file_digest(file, "sha256").hexdigest() != path.stem.rpartition("-")[2]:
                    raise ValueError("its SHA-256 is not the one in its name")
            tensors = map_tensors(path)
            content = json.loads(tensors[_DESCRIPTION].numpy().tobytes())
            if content["format"] not in COMMIT_FORMATS:
                raise ValueError(f"it has format {content['format']}")
            commits += [
                Commit.from_flat(description, tensors, index)
                for index, description in enumerate(content["commits"])
            ]
        except (OSError, DamagedError, ValueError, KeyError, TypeError) as error:
            warn(f"warning: {path} cannot be read and is skipped ({error})")

    for commit in commits:
        commit.order = 0, 0, commit.round  # Generations are numbered from 1 again after each resume.
    return [commit for commit in commits if commit.round > after_round]


def read_checkpoint(root: Path, round_: int, warn: Callable[[str], None]) -> list[Commit]:
    """Return the part of a commit that one host's checkpoint holds, if it is intact and names its commit."""
    folder = root / layout.folder_name(round_)
    try:
        manifest = read_manifest(folder)
        if not {COMMIT, FOLDER_RANKS} <= manifest.meta.keys() or manifest.run_format not in COMMIT_FORMATS:
            return []
        snapshot = read_folder(folder, list(manifest.parties))
    except (DamagedError, OSError) as error:
        warn(f"warning: {folder} cannot be read and is skipped ({error})")
        return []

    id_, workers, contents = snapshot.meta[COMMIT]
    ranks = snapshot.meta[FOLDER_RANKS]
    states = snapshot.parties.items()
    tensors = {f"{party}/{name}": tensor for party, state in states for name, tensor in state.items()}
    # The checkpoint holds the parties of all its ranks together, so the first rank's part gets all tensors.
    parts = {rank: Part(tensors if rank == ranks[0] else {}, contents[rank], original=True) for rank in ranks}
    return [Commit(id_, (0, 0, round_), workers, snapshot.meta, snapshot.tensors, parts, contents)]


def remove_rescues(run: Path) -> None:
    """Remove the workers' files, once a checkpoint has superseded them. Other files in the folder stay."""
    files = [path for path in (run / RESCUE).glob("*") if _FILE_NAME.fullmatch(path.name)]
    with suppress(OSError):  # Another rank is removing them, or the folder has other files.
        for path in files:
            path.unlink(missing_ok=True)
        if files:
            (run / RESCUE).rmdir()
