"""The files of the model in a run folder or an export, of which hpc_fl replaces only its own."""

import hashlib
import json
from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from zlib_ng.zlib_ng import crc32

from hpc_fl.checkpoint.files import DamagedError
from hpc_fl.checkpoint.lazy import byte_chunks
from hpc_fl.checkpoint.store import MODEL
from hpc_fl.checkpoint.tensor_file import open_tensors
from hpc_fl.core.outputs import FileSet
from hpc_fl.core.own_files import MODEL_RECORD, is_run_folder

_FORMAT_14_CHECKSUMS: Final = {
    "config.sha256": ("config.json",),
    "adapter.sha256": ("adapter/adapter_model.safetensors", "adapter/adapter_config.json"),
}
"""The files that each checksum file of format 14 has marked as the run's. It held the first one's SHA-256."""


class ModelFolder:
    """A folder with a model's files, and the record of those that hpc_fl has written.

    Creating the object completes a replacement that a kill has interrupted. Every method raises OSError.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self._files = FileSet(path, "model")
        self._files.settle()
        self._recorded: dict[str, str] = {}
        if (path / MODEL_RECORD).exists():
            with suppress(ValueError, TypeError):  # Without a record, every file counts as the user's.
                self._recorded = dict(json.loads((path / MODEL_RECORD).read_bytes()))
        elif is_run_folder(path):
            self._recorded = {name: _checksum(path / name) for name in _unrecorded_own_files(path)}

    def foreign(self, names: Iterable[str]) -> list[str]:
        """Return those of the files that exist, and are not as hpc_fl has written them."""
        return [name for name in names if _is_taken(self.path, name) and not self._is_own(name)]

    def recorded(self) -> list[str]:
        """Return the files that hpc_fl has written, whatever has become of them since."""
        return [name for name in self._recorded if is_inside(name)]

    def _is_own(self, name: str) -> bool:
        file = self.path / name
        return name in self._recorded and file.is_file() and self._recorded[name] == _checksum(file)

    @contextmanager
    def replacing(self, outdated: Collection[str]) -> Iterator[Path]:
        """Yield an empty folder, whose files replace those here all at once. They must not be foreign.

        The files ``outdated`` are removed at the same moment, unless they are foreign.
        """
        removed = [name for name in _FORMAT_14_CHECKSUMS if name in self._recorded]
        removed += [name for name in outdated if self._is_own(name)]
        record = {name: checksum for name, checksum in self._recorded.items() if name not in removed}
        with self._files.replacing(removed) as draft:
            yield draft
            for file in sorted(draft.rglob("*")):
                if file.is_file():
                    record[str(file.relative_to(draft))] = _checksum(file)
            (draft / MODEL_RECORD).write_text(json.dumps(record, indent=1) + "\n")
        self._recorded = record


def is_inside(name: str) -> bool:
    """Return whether a file's name, which may have folders, stays below the folder that it is joined to."""
    return not Path(name).is_absolute() and ".." not in Path(name).parts


def _is_taken(folder: Path, name: str) -> bool:
    """Return whether something has the file's name, or a file has the name of a folder above it."""
    above = [folder / parent for parent in Path(name).parents]
    return (folder / name).is_symlink() or (folder / name).exists() or any(path.is_file() for path in above)


def _checksum(file: Path) -> str:
    """Return a checksum of a file's bytes, or of the values of its tensors.

    A script may save the run's result over the run's file. That can change names, order and tied copies, and
    yet the file holds nothing that a resume would lose.
    """
    content = file.read_bytes() if file.suffix != ".safetensors" else repr(sorted(_values(file))).encode()
    return hashlib.sha256(content).hexdigest()


def _values(file: Path) -> set[int]:
    """Return the CRC-32 of each tensor in a file, or nothing if it cannot be read as safetensors."""
    checksums = set()
    try:
        for tensor in open_tensors(file).values():
            checksum = 0
            for chunk in byte_chunks(tensor):
                checksum = crc32(chunk, checksum)
            checksums.add(checksum)
    except DamagedError:
        return set()
    return checksums


def _unrecorded_own_files(run: Path) -> list[str]:
    """Return the model's files that a run of format 14 or earlier has written."""
    names = [MODEL]
    for checksum_name, marked in _FORMAT_14_CHECKSUMS.items():
        with suppress(OSError), (run / marked[0]).open("rb") as file:
            if (run / checksum_name).read_bytes() == hashlib.file_digest(file, "sha256").hexdigest().encode():
                names += [checksum_name, *marked]

    adapter = _FORMAT_14_CHECKSUMS["adapter.sha256"]
    # A kill before the checksum has left an adapter whose values are all in the run's model.
    is_unmarked = adapter[0] not in names and (run / adapter[0]).exists()
    if is_unmarked and set() < _values(run / adapter[0]) <= _values(run / MODEL):
        names += adapter
    if adapter[0] in names:  # Further adapters were written with the first.
        names += [str(file.relative_to(run)) for file in run.glob("adapter/*/adapter_*")]
    return [name for name in names if (run / name).is_file()]
