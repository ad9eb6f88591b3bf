"""The file of frozen weights that all checkpoints of a run share.

    root/frozen-1f2e3d4c5b6a7988.safetensors    written once, before the first round
    root/frozen-1f2e3d4c5b6a7988.json           its size and SHA-256, written last

The name follows from the weights, so a resumed run finds the file, or writes a lost one again.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from typing import Any, Final

from torch import Tensor

from hpc_fl.checkpoint.files import DamagedError, FileRecord, write_tensors
from hpc_fl.checkpoint.layout import BEST_ROUNDS
from hpc_fl.checkpoint.tensor_file import open_tensors
from hpc_fl.core.outputs import replace_durably, replacing

FROZEN: Final = "frozen"
"""The key, in a checkpoint's metadata, that is there if its model file lacks the frozen weights.

Its ``file`` names the shared file, or is None if the run keeps none. Its ``tied`` maps further ``state_dict``
keys of a tied tensor to the one key under which that file has the tensor.
"""
PACKED: Final = "packed"
"""The key, in a checkpoint's metadata, that lists the frozen weights which safetensors cannot hold."""


def write_frozen(root: Path, name: str, tensors: Mapping[str, Tensor]) -> None:
    """Write the file ``name``, unless it is there already. Raises OSError."""
    path = root / name
    with suppress(DamagedError, OSError):
        if path.stat().st_size == _record(path).size:
            return
    root.mkdir(parents=True, exist_ok=True)
    with replacing(path) as draft:
        record = write_tensors(draft, tensors)
    replace_durably(path.with_suffix(".json"), json.dumps(asdict(record)).encode())


def frozen_file(folder: Path, meta: Mapping[str, Any]) -> Path | None:
    """Return the file that completes the model of the checkpoint in ``folder``, or None if it names none."""
    name = meta.get(FROZEN, {}).get("file")
    if name is None:
        return None
    root = folder.parent.parent if folder.parent.name == BEST_ROUNDS else folder.parent
    return root / Path(name).name


def open_frozen(folder: Path, meta: Mapping[str, Any]) -> dict[str, Tensor]:
    """Return the verified, lazy tensors of :func:`frozen_file`, with tied ones under all their keys.

    Raises:
        DamagedError: If the file is missing or altered.
    """
    if (path := frozen_file(folder, meta)) is None:
        return {}
    try:
        tensors = open_tensors(path, _record(path))
    except DamagedError as error:
        raise DamagedError(
            f"{error}, and holds the frozen weights. To write it again, remove it from {path.parent} and "
            "resume the run"
        ) from error
    return tensors | {key: tensors[stored] for key, stored in meta[FROZEN]["tied"].items()}


def _record(path: Path) -> FileRecord:
    try:
        return FileRecord(**json.loads(path.with_suffix(".json").read_bytes()))
    except (FileNotFoundError, ValueError, TypeError) as error:
        raise DamagedError(f"{path.name} is missing or has no intact checksum") from error
