"""Writes a finished run's model into its folder, with the files that ``from_pretrained`` needs."""

from __future__ import annotations

import shlex
from collections.abc import Mapping
from pathlib import Path

from torch import Tensor

from hpc_fl.checkpoint.files import tensor_chunks
from hpc_fl.checkpoint.model_folder import ModelFolder
from hpc_fl.checkpoint.pretrained import ADAPTER, CONFIG, PretrainedFolder
from hpc_fl.checkpoint.store import MODEL
from hpc_fl.checkpoint.writing import write_without_hash
from hpc_fl.errors import CheckpointError


def write_final_model(run_dir: Path, state: Mapping[str, Tensor], pretrained: PretrainedFolder) -> str:
    """Replace the model of an earlier end of the run. What the user's code has written there stays.

    Args:
        run_dir: The run folder.
        state: The module's ``state_dict``, whose tensors may be lazy.
        pretrained: The files for ``from_pretrained``, if the model has any.

    Returns:
        A notice for the user, or "".

    Raises:
        CheckpointError: If a file cannot be written. The folder is then as it was.
    """
    try:
        return _write(ModelFolder(run_dir), state, pretrained)
    except OSError as error:
        raise CheckpointError(
            f"{run_dir / MODEL} cannot be written ({error.strerror}); checkpoints have the model, too: "
            "hpc-fl export RUN_DIR -o FILE writes it elsewhere"
        ) from error


def _write(folder: ModelFolder, state: Mapping[str, Tensor], pretrained: PretrainedFolder) -> str:
    foreign = folder.foreign(dict.fromkeys([MODEL, *pretrained.names]))
    export = f"hpc-fl export {shlex.quote(str(folder.path))}"
    if MODEL in foreign:
        return f"warning: your code has written {folder.path / MODEL}, which stays. For the run's: {export}"

    notice = ""
    outdated = set(folder.recorded()) - {MODEL, *pretrained.names}
    has_foreign_adapter = any(name in pretrained.weights for name in foreign)
    if has_foreign_adapter or CONFIG in foreign:
        entry = folder.path / (ADAPTER if has_foreign_adapter else CONFIG)
        notice = (
            f"your code has written {entry}, so from_pretrained loads that one. For the run's own: {export} "
            "--format pretrained"
        )
        # A script may keep its own settings under that name.
        if has_foreign_adapter or b'"transformers_version"' not in entry.read_bytes():
            pretrained = PretrainedFolder()
            notice = f"warning: {notice}"

    with folder.replacing(outdated) as draft:
        pretrained.write(state, draft, omitted=foreign)
        if MODEL not in pretrained.weights:
            write_without_hash(draft / MODEL, tensor_chunks(state))
    return notice
