"""Writes and deletes the ranks' files in a framework's checkpoint, where a user may keep files too."""

import pickletools
import zipfile
from collections.abc import Mapping
from collections.abc import Set as AbstractSet
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import torch

from hpc_fl.core.outputs import replacing
from hpc_fl.errors import CheckpointError

_ZIP_START: Final = b"PK\x03\x04"


def peek(file: Path) -> Mapping[str, Any]:
    """Return a saved dictionary, if possible without reading its tensors. Any other file gives no entries."""
    for mmap in (True, False):  # Some file systems cannot map a file.
        with suppress(Exception):  # torch.load raises whatever its unpickler meets.
            saved = torch.load(file, "cpu", weights_only=True, mmap=mmap)
            return saved if isinstance(saved, Mapping) else {}
    return {}


def is_state(file: Path, keys: AbstractSet[str]) -> bool:
    """Return whether ``file`` holds a state with ``keys``, or what a kill has left of a ``torch.save``."""
    if file.is_symlink() or not file.is_file():
        return False
    with file.open("rb") as stream:
        is_cut_short = _ZIP_START.startswith(stream.read(len(_ZIP_START))) and not zipfile.is_zipfile(stream)
    # Only torch reads a file that it has written without checksums.
    return is_cut_short or keys <= _strings_in(file) or keys <= peek(file).keys()


def _strings_in(file: Path) -> set[str]:
    """Return the keys and other strings in a file of ``torch.save``, or none for any other file.

    A safe load would refuse a state with NumPy numbers, such as the rates of a schedule that calls np.cos.
    """
    with suppress(Exception), zipfile.ZipFile(file) as archive:
        for name in archive.namelist():
            if name.endswith("/data.pkl"):
                operations = pickletools.genops(archive.read(name))
                return {argument for _, argument, _ in operations if isinstance(argument, str)}
    return set()


def save_state(state: Mapping[str, Any], file: Path, keys: AbstractSet[str]) -> None:
    """Write ``state``, and replace only an earlier state with ``keys``.

    Raises:
        CheckpointError: If another file has that name.
    """
    if (file.exists() or file.is_symlink()) and not is_state(file, keys):
        raise foreign_file_error(file)
    with replacing(file) as draft:
        torch.save(state, draft)


def foreign_file_error(file: Path) -> CheckpointError:
    """Return the error for a file that is in the way of a checkpoint."""
    return CheckpointError(
        f"The checkpoint would replace {file}, which is no intact file of such a checkpoint. Move the file "
        "away, or save to another folder."
    )
