"""Folders that ``from_pretrained`` of transformers or PEFT loads. Writing one needs neither library.

    config.json  generation_config.json  model.safetensors        a model of transformers
    adapter/adapter_config.json  adapter/adapter_model.safetensors    a model of PEFT, without its base model

Each checkpoint of such a model stores a :class:`PretrainedFolder`, which says how to make these files.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import torch
from torch import Tensor

from hpc_fl.checkpoint.files import DamagedError, replace_durably
from hpc_fl.checkpoint.lazy import materialize
from hpc_fl.checkpoint.model_file import write_model
from hpc_fl.checkpoint.store import MODEL, PRETRAINED, read_manifest
from hpc_fl.checkpoint.tensor_file import open_tensors
from hpc_fl.errors import CheckpointError

CONFIG: Final = "config.json"
GENERATION_CONFIG: Final = "generation_config.json"
ADAPTER: Final = "adapter"
ADAPTER_CONFIG: Final = "adapter_config.json"
ADAPTER_MODEL: Final = "adapter_model.safetensors"
COMPUTED: Final = "computed/"
"""The start of the key of a tensor that PEFT computes from the weights, such as an encoded prompt."""
_DESCRIPTION: Final = "description.json"
_CHECKED_FILES: Final = {ADAPTER: f"{ADAPTER}/{ADAPTER_MODEL}", CONFIG: CONFIG}
"""For an entry of a run folder, the file whose checksum shows whether the run itself has written it."""


@dataclass(frozen=True)
class PretrainedFolder:
    """The content of a folder for ``from_pretrained``, in terms of the module's ``state_dict``.

    Attributes:
        texts: The text of each configuration file, by its path in the folder.
        weights: For each safetensors file, the ``state_dict`` key behind each of the file's keys.
        tensors: The tensors that ``weights`` names, but that the stored ``state_dict`` lacks.
        obstacle: Why the model has no such folder, and what to do. If it is set, the rest is empty.
    """

    texts: dict[str, str] = field(default_factory=dict)
    weights: dict[str, dict[str, str]] = field(default_factory=dict)
    tensors: dict[str, Tensor] = field(default_factory=dict)
    obstacle: str = ""

    def encode(self) -> dict[str, Tensor]:
        """Return the tensors of a checkpoint's file, which :func:`read_pretrained` reads."""
        description = json.dumps({"texts": self.texts, "weights": self.weights, "obstacle": self.obstacle})
        as_bytes = torch.frombuffer(bytearray(description.encode()), dtype=torch.uint8)
        return self.tensors | {_DESCRIPTION: as_bytes}

    def write(self, state: Mapping[str, Tensor], path: Path, *, has_model: bool = False) -> None:
        """Write the files into the folder ``path``, the configurations last.

        Args:
            state: The module's ``state_dict``, whose tensors may be lazy.
            path: The folder, which is created if need be.
            has_model: Whether this is the run folder, whose ``model.safetensors`` holds ``state`` already.
                Its generation configuration stays, because the user may have saved another.

        Raises:
            CheckpointError: If a file cannot be written, or ``config.json`` belongs to something else.
        """
        tensors = self.tensors | dict(state)
        try:
            if CONFIG in self.texts:
                remove_configuration(path)
                if (path / CONFIG).exists():
                    raise CheckpointError(f"{path / CONFIG} exists, and is no configuration of transformers")
            for name, sources in self.weights.items():
                if name != MODEL or not has_model:
                    content = {key: tensors[source] for key, source in sources.items()}
                    write_model(content, _new_file(path, name))
            for name, text in self.texts.items():
                if has_model and name == GENERATION_CONFIG and (path / name).exists():
                    continue
                replace_durably(_new_file(path, name), text.encode())
        except OSError as error:
            raise CheckpointError(f"{error.filename or path} cannot be written ({error.strerror})") from error


def _new_file(folder: Path, name: str) -> Path:
    """Return the path of a file in ``folder``, and create the folders above it."""
    if Path(name).is_absolute() or ".." in Path(name).parts:
        raise CheckpointError(f"the file {name} would lie outside {folder}; give the adapter a plain name")
    file = folder / name
    file.parent.mkdir(parents=True, exist_ok=True)
    return file


def remove_configuration(path: Path) -> None:
    """Remove the configuration that transformers would load from a folder. Raises OSError."""
    if _has_configuration(path):
        (path / CONFIG).unlink()


def _has_configuration(path: Path) -> bool:
    file = path / CONFIG
    # A user's script may keep its own settings under that name.
    return file.is_file() and b'"transformers_version"' in file.read_bytes()


def record_as_ours(run_dir: Path, entry: str) -> None:
    """Note that the run itself has written its ``ADAPTER`` or ``CONFIG``, if that exists. Raises OSError."""
    if (checksum := _checksum(run_dir, entry)) is not None:
        replace_durably(_checksum_file(run_dir, entry), checksum)


def is_users(run_dir: Path, entry: str) -> bool:
    """Return whether the folder has an ``ADAPTER`` or ``CONFIG`` that the run has not written.

    Raises:
        OSError: If a file cannot be read.
    """
    if entry == ADAPTER:
        exists = (run_dir / ADAPTER / ADAPTER_CONFIG).is_file()
    else:
        exists = _has_configuration(run_dir)
    if not exists:
        return False
    recorded = _checksum_file(run_dir, entry)
    return not recorded.is_file() or recorded.read_bytes() != _checksum(run_dir, entry)


def _checksum_file(run_dir: Path, entry: str) -> Path:
    return (run_dir / entry).with_suffix(".sha256")


def _checksum(run_dir: Path, entry: str) -> bytes | None:
    checked = run_dir / _CHECKED_FILES[entry]
    if not checked.is_file():
        return None
    with checked.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest().encode()


def read_pretrained(checkpoint: Path) -> PretrainedFolder:
    """Read what a checkpoint stores about its model's folder.

    Raises:
        CheckpointError: If the model has no such folder, or the checkpoint is damaged.
    """
    try:
        record = read_manifest(checkpoint).files.get(PRETRAINED)
        if record is None:
            raise CheckpointError(
                f"--format pretrained: {checkpoint.name} holds no model of transformers or PEFT, or was "
                "written before hpc_fl 0.10. Export a state dict with --format safetensors, load it into "
                "your model, and call its save_pretrained."
            )
        tensors = open_tensors(checkpoint / PRETRAINED, record)
        description = json.loads(materialize(tensors.pop(_DESCRIPTION)).numpy().tobytes())
    except (DamagedError, OSError) as error:
        raise CheckpointError(f"{checkpoint.name}: {error}; choose another --round") from error
    if description["obstacle"]:
        raise CheckpointError(f"--format pretrained: {description['obstacle']}")
    return PretrainedFolder(description["texts"], description["weights"], tensors)
