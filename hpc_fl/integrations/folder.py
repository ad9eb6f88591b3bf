"""The residuals and byte counts in a checkpoint that is a folder, as Trainer and Accelerate write it.

Under DDP each rank writes ``compression_RANK.pt`` without communicating, so a rank that saves alone waits for
nobody. A sharded model's residuals are a distributed checkpoint in ``compression_sharded``.
"""

import json
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

import torch
import torch.distributed as dist
from torch.distributed.checkpoint.filesystem import FileSystemWriter
from torch.distributed.checkpoint.state_dict_loader import load
from torch.distributed.checkpoint.state_dict_saver import save

from hpc_fl.core.outputs import replace_durably
from hpc_fl.errors import CheckpointError
from hpc_fl.integrations.model import CompressedModel, warn_of_no_residuals, warn_of_other_kind
from hpc_fl.integrations.rank_files import foreign_file_error, is_state, save_state

_COUNTS: Final = "compression_bytes.json"
_KEY: Final = "compression"
_STATE_KEYS: Final = {"format", "buckets", "world_size"}
"""The entries that tell a rank's residuals from a user's file of the same name."""


def save_folder(folder: Path, models: Sequence[CompressedModel], counts: Sequence[int]) -> None:
    """Write this rank's residuals of ``models``, and rank 0's byte ``counts``."""
    if not models:
        return
    folder.mkdir(parents=True, exist_ok=True)
    if dist.get_rank() == 0:
        _require_counts(folder / _COUNTS)
    for number, model in enumerate(models):
        if model.state.sharded:
            # torch's fsync raises where it is unsupported.
            writer = FileSystemWriter(_sharded(folder, number), sync_files=False)
            save({_KEY: model.state}, storage_writer=writer)
        else:
            file = folder / f"{_stem(number)}_{dist.get_rank()}.pt"
            save_state(model.state.state_dict(), file, _STATE_KEYS)

    if dist.get_rank() == 0:
        replace_durably(folder / _COUNTS, json.dumps(list(counts)).encode())
        for number in range(len(models)):
            for rank, file in _rank_files(folder, number).items():
                if rank >= dist.get_world_size():  # A larger job has used the folder before.
                    file.unlink()


def load_folder(folder: Path, models: Sequence[CompressedModel]) -> list[int]:
    """Load the residuals of ``models`` on every rank, and return the byte counts. What is absent is zero.

    Raises:
        CheckpointError: If a file is damaged, or is of another model.
    """
    for number, model in enumerate(models):
        files = _rank_files(folder, number)
        sharded = _sharded(folder, number)
        if not files and not sharded.is_dir():
            warn_of_no_residuals()
        if model.state.sharded:
            model.restart()
            if sharded.is_dir():
                load({_KEY: model.state}, checkpoint_id=sharded)
            elif files:
                warn_of_other_kind(model.state)
        else:
            model.restart(*map(_read, _files_to_load(files)))
            if not files and sharded.is_dir():
                warn_of_other_kind(model.state)
    return _read_counts(folder / _COUNTS)


def _stem(number: int) -> str:
    """Return the start of a model's file names: compression, compression1, compression2 and so on."""
    return f"{_KEY}{number or ''}"


def _sharded(folder: Path, number: int) -> Path:
    return folder / f"{_stem(number)}_sharded"


def _rank_files(folder: Path, number: int) -> dict[int, Path]:
    """Return the files of the model ``number``, by the rank that has written each."""
    files = {}
    for file in folder.glob(f"{_stem(number)}_*.pt"):
        rank = file.stem.removeprefix(f"{_stem(number)}_")
        # Beyond this job's ranks, the name may be a user's, as in compression_2024.pt.
        if rank.isdecimal() and (int(rank) < dist.get_world_size() or is_state(file, _STATE_KEYS)):
            files[int(rank)] = file
    return files


def _files_to_load(files: dict[int, Path]) -> list[Path]:
    """Return the files whose residuals go to this rank, or else the first file, for the shared state."""
    # If the job has fewer ranks than the saved one, the files are dealt out in turn.
    assigned = [
        file for rank, file in sorted(files.items()) if rank % dist.get_world_size() == dist.get_rank()
    ]
    return assigned or [files[rank] for rank in sorted(files)[:1]]


def _read(file: Path) -> Any:
    try:
        return torch.load(file, map_location="cpu", weights_only=True)
    except Exception as error:  # torch.load raises whatever its unpickler meets.
        raise CheckpointError(
            f"{file} cannot be read ({type(error).__name__}). Resume from another checkpoint, or delete the "
            "file to restart its residuals from zero."
        ) from error


def _require_counts(file: Path) -> None:
    """Raise CheckpointError if ``file`` holds anything but byte counts. A kill can leave it empty."""
    if file.exists() and not re.fullmatch(rb"(\[\d+, \d+\])?", file.read_bytes()):
        raise foreign_file_error(file)


def _read_counts(file: Path) -> list[int]:
    try:
        sent, dense = map(int, json.loads(file.read_text()))
    except FileNotFoundError:
        return [0, 0]
    except (ValueError, TypeError) as error:
        raise CheckpointError(f"{file} holds no byte counts. Delete it to count from zero.") from error
    return [sent, dense]
