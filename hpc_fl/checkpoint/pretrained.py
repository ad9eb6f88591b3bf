"""Folders that ``from_pretrained`` of transformers or PEFT loads. Writing one needs neither library.

    config.json  generation_config.json  model.safetensors        a model of transformers
    adapter/adapter_config.json  adapter/adapter_model.safetensors    a model of PEFT, without its base model

Each checkpoint of such a model stores a :class:`PretrainedFolder`, which says how to make these files.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import torch
from torch import Tensor

from hpc_fl.checkpoint.files import DamagedError, tensor_chunks
from hpc_fl.checkpoint.lazy import materialize
from hpc_fl.checkpoint.model_folder import ModelFolder, is_inside
from hpc_fl.checkpoint.rearranged import Layout, rearrange
from hpc_fl.checkpoint.store import MODEL, PRETRAINED, read_manifest
from hpc_fl.checkpoint.tensor_file import open_tensors
from hpc_fl.checkpoint.writing import write_without_hash
from hpc_fl.core.own_files import OTHER_WEIGHTS, is_run_folder, require_no_run_file
from hpc_fl.errors import CheckpointError, ConfigError, few

CONFIG: Final = "config.json"
GENERATION_CONFIG: Final = "generation_config.json"
ADAPTER: Final = "adapter"
ADAPTER_CONFIG: Final = "adapter_config.json"
ADAPTER_MODEL: Final = "adapter_model.safetensors"
COMPUTED: Final = "computed/"
"""The start of the key of a tensor that PEFT computes from the weights, such as an encoded prompt."""
_DESCRIPTION: Final = "description.json"
_METADATA: Final = {"format": "pt"}
"""What ``save_pretrained`` writes into a file's header. Some releases of transformers fail without it."""


@dataclass(frozen=True)
class PretrainedFolder:
    """The content of a folder for ``from_pretrained``, in terms of the module's ``state_dict``.

    Attributes:
        texts: The text of each configuration file, by its path in the folder.
        weights: For each safetensors file, the layout of each of its tensors, which is mostly just a key.
        tensors: The tensors that ``weights`` names, but that the stored ``state_dict`` lacks.
        obstacle: Why the model has no such folder, and what to do. If it is set, the rest is empty.
        base: The folder from which the pretrained model was loaded, or "".

    Raises:
        CheckpointError: If a file would lie outside the folder.
    """

    texts: dict[str, str] = field(default_factory=dict)
    weights: dict[str, dict[str, Layout]] = field(default_factory=dict)
    tensors: dict[str, Tensor] = field(default_factory=dict)
    obstacle: str = ""
    base: str = ""

    def __post_init__(self) -> None:
        if outside := [name for name in self.names if not is_inside(name)]:
            raise CheckpointError(f"{outside[0]} would lie outside the folder; give the adapter a plain name")

    @property
    def names(self) -> list[str]:
        """The paths of all files in the folder."""
        return [*self.weights, *self.texts]

    def encode(self) -> dict[str, Tensor]:
        """Return the tensors of a checkpoint's file, which :func:`read_pretrained` reads."""
        description = {key: value for key, value in vars(self).items() if key != "tensors"}
        as_bytes = torch.frombuffer(bytearray(json.dumps(description).encode()), dtype=torch.uint8)
        return self.tensors | {_DESCRIPTION: as_bytes}

    def write(self, state: Mapping[str, Tensor], path: Path, omitted: Collection[str] = ()) -> None:
        """Write the files but those ``omitted`` into a new folder, from a ``state_dict``. Raises OSError."""
        tensors = self.tensors | dict(state)
        for name in self.names:
            if name in omitted:
                continue
            file = path / name
            file.parent.mkdir(parents=True, exist_ok=True)
            if name in self.texts:
                file.write_text(self.texts[name], encoding="utf-8")
            else:
                content = {key: rearrange(layout, tensors) for key, layout in self.weights[name].items()}
                write_without_hash(file, tensor_chunks(content, _METADATA))

    def export(self, state: Mapping[str, Tensor], path: Path) -> None:
        """Write the files into the user's folder, in place of an earlier export. Other files stay.

        Raises:
            ConfigError: If the folder is a run's, or holds a model that no export has written.
            CheckpointError: If a file cannot be written. The folder is then as it was.
        """
        require_no_run_file("--output", path)
        if is_run_folder(path):
            raise ConfigError(f"--output: {path} holds a run; choose another folder")
        if str(path.resolve()) == self.base:
            raise ConfigError(
                f"--output: {path} holds the model that the run began with; choose another folder"
            )
        if path.exists() and not path.is_dir():
            raise ConfigError(
                f"--output: {path} is a file, and --format pretrained writes a folder; choose another"
            )

        try:
            folder = ModelFolder(path)
            if foreign := folder.foreign(dict.fromkeys([*self.names, MODEL, *OTHER_WEIGHTS, ADAPTER_CONFIG])):
                raise ConfigError(
                    f"--output: {path} holds {few(foreign, 3)}, of which no export has a record; choose "
                    "another folder, or remove that model yourself"
                )
            # An adapter may have an exported model beside it as its base, so each replaces only its own kind.
            is_adapter = CONFIG not in self.texts
            outdated = [name for name in folder.recorded() if name.startswith(f"{ADAPTER}/") == is_adapter]
            with folder.replacing(set(outdated).difference(self.names)) as draft:
                self.write(state, draft)
        except OSError as error:
            raise CheckpointError(f"{path} cannot be written ({error.strerror}); choose another") from error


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
    return PretrainedFolder(tensors=tensors, **description)
