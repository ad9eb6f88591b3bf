"""Implements ``checkpoint.load_frozen``, which gives a resumed run the frozen weights that it began with."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any

import torch

from hpc_fl.checkpoint.identity import StoredFrozen
from hpc_fl.checkpoint.lazy import copy_into
from hpc_fl.checkpoint.split.whole_module import first_names
from hpc_fl.core.slots import named_tensors
from hpc_fl.engine.trials.module import BuiltModule
from hpc_fl.errors import few
from hpc_fl.models.deferred import materialize


def load_stored_frozen(
    root: Path,
    meta: Mapping[str, Any],
    rules: Collection[str],
    warn: Callable[[str], None],
    built: BuiltModule,
) -> None:
    """Replace the frozen tensors that differ from the stored run's, as far as its folder holds them.

    Only rank 0 calls this, because placing the model gives all ranks its values.

    Args:
        root: The folder of the checkpoints.
        meta: The metadata of a commit that is newer than the checkpoints, or an empty mapping.
        rules: The patterns of ``training.buffers``. A buffer that has a rule is no constant.
        warn: Receives a sentence that names the replaced tensors.
        built: The module, before it is placed.
    """
    stored = StoredFrozen(root, meta)
    buffers = dict(built.module.named_buffers())
    replaced = []
    tensors = named_tensors(built.module)
    for key, name in first_names(built.module).items():
        tensor = tensors[name]
        is_buffer = name in buffers
        changes = name in built.trial.changing or any(fnmatchcase(name, rule) for rule in rules)
        if tensor.requires_grad or (is_buffer and changes):
            continue
        present = materialize(tensor)
        if (value := stored.replacement(name, key, present, is_buffer=is_buffer)) is not None:
            tensor.data = copy_into(torch.empty_like(present, device=tensor.device), value)
            replaced.append(name)
    if replaced:
        warn(f"the model has other values for the frozen {few(replaced)}, so the stored ones replace them")
