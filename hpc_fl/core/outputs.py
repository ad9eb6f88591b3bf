"""Replaces files so that a kill or a full disk leaves the old content or the new, and never a mixture.

Only the standard library is imported. Every function raises OSError.
"""

import os
import secrets
import shutil
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from hpc_fl.core.filesystem import create_private, sync_file, sync_folder

_DRAFT: Final = ".hpc_fl-"
"""The start of the name of a file or a folder that is being written. No file of the user's has it."""


def is_stream(path: Path) -> bool:
    """Return whether ``path`` is a pipe, a device, or the file to which this process prints."""
    with suppress(OSError):
        status = path.stat()
        is_special = not (path.is_file() or path.is_dir())
        return is_special or any(os.path.samestat(status, os.fstat(printed)) for printed in (1, 2))
    return False


def replace_durably(path: Path, data: bytes, *, private: bool = False, concurrent: bool = False) -> None:
    """Replace the content of ``path``, as :func:`replacing` does."""
    with replacing(path, private=private, concurrent=concurrent) as draft:
        draft.write_bytes(data)


@contextmanager
def replacing(path: Path, *, private: bool = False, concurrent: bool = False) -> Iterator[Path]:
    """Yield an empty file with the suffix of ``path``, which takes its place unless the block raises.

    A link is followed, and a pipe or a device gets a copy. A replaced file passes on its permissions.

    Args:
        path: The file to write.
        private: Whether only the owner may read the file.
        concurrent: Whether other processes may write ``path`` at the same time. Each then needs its own
            draft, which no later call removes after a kill.
    """
    with replaceable(path) as file:
        writer = secrets.token_hex(4) if concurrent else "draft"
        draft = file.with_name(f"{_DRAFT}{writer}-{path.name}")
        draft.unlink(missing_ok=True)
        try:
            if private:
                create_private(draft).close()
            else:
                draft.touch(0o600 if file.exists() else 0o666, exist_ok=False)
            yield draft
            _complete(draft, None if private else file)
            draft.replace(file)
        finally:
            draft.unlink(missing_ok=True)
        sync_folder(file.parent)


@contextmanager
def replaceable(path: Path) -> Iterator[Path]:
    """Yield the regular file behind ``path``, or for a stream a temporary one, copied after the block."""
    if not is_stream(path):
        yield Path(os.path.realpath(path)) if path.is_symlink() else path
        return
    with TemporaryDirectory(prefix="hpc_fl-") as folder:
        draft = Path(folder, path.name)
        yield draft
        if draft.exists():
            with draft.open("rb") as source, path.open("ab") as target:
                shutil.copyfileobj(source, target)


def _complete(draft: Path, replaced: Path | None) -> None:
    """Sync a written file, and give it the permissions of the file that it replaces, if there is one."""
    with draft.open("ab") as file:
        sync_file(file)
    if replaced is not None:
        with suppress(OSError):  # There is no such file, or the mount has fixed modes.
            shutil.copymode(replaced, draft)


class FileSet:
    """Files in one folder that belong together, such as a model's weights and its configuration.

    No call renames two files at once, and the folder itself may hold other files or be a mount point. So for
    a moment, each file is a link to ``current/NAME`` in a hidden folder, and one rename turns ``current``
    from the old files to the new ones. On a file system without links, the new files are moved one by one,
    and :meth:`settle` moves the rest after a kill.

    Args:
        folder: The folder of the files.
        name: The name of the set, of which one process at a time may write.
    """

    def __init__(self, folder: Path, name: str) -> None:
        self._folder = folder
        self._stage = folder / f"{_DRAFT}set-{name}"
        self._old = self._stage / "old"
        self._new = self._stage / "new"
        self._current = self._stage / "current"

    @contextmanager
    def replacing(self, removed: Collection[str] = ()) -> Iterator[Path]:
        """Yield an empty folder, whose files all take their places unless the block raises.

        The files ``removed`` disappear at the same moment.
        """
        self.settle()
        self._new.mkdir(parents=True)
        try:
            yield self._new
            written = _files_in(self._new)
            for name in written:
                _complete(self._new / name, self._folder / name)
                (self._folder / name).parent.mkdir(parents=True, exist_ok=True)
            self._switch(sorted({*written, *removed}))
        finally:
            self.settle()
        for name in set(removed).difference(written):
            (self._folder / name).unlink(missing_ok=True)

    def _switch(self, names: list[str]) -> None:
        """Make the new files the current ones."""
        try:
            links = self._make_links(names)
        except OSError:  # The file system has no links.
            self._new.rename(self._current)
            return
        for name, link in links.items():
            link.replace(self._folder / name)
        (self._stage / "next").replace(self._current)
        sync_folder(self._stage)

    def _make_links(self, names: list[str]) -> dict[str, Path]:
        """Make the old files the current ones, and return a link for each name, to be moved there."""
        links = {}
        for number, name in enumerate(names):
            file = self._folder / name
            (self._old / name).parent.mkdir(parents=True, exist_ok=True)
            if file.exists():
                (self._old / name).hardlink_to(file)
            links[name] = self._stage / f"link-{number}"
            links[name].symlink_to(self._link_text(name))
        (self._stage / "next").symlink_to(self._new.name)
        self._current.symlink_to(self._old.name)
        return links

    def _link_text(self, name: str) -> Path:
        return Path(os.path.relpath(self._current / name, (self._folder / name).parent))

    def settle(self) -> None:
        """Give the current files their places, and remove the others. This also cleans up after a kill."""
        if not self._stage.exists():
            return
        has_links = self._current.is_symlink()
        sources = (self._old, self._new) if has_links else (self._current,)
        for name in [name for source in sources for name in _files_in(source)]:
            file = self._folder / name
            if has_links and not (file.is_symlink() and file.readlink() == self._link_text(name)):
                continue
            if (self._current / name).exists():
                (self._current / name).replace(file)
            else:
                file.unlink()
            sync_folder(file.parent)
        # A network file system keeps a file that someone has open, so the next call removes the rest.
        shutil.rmtree(self._stage, ignore_errors=True)


def _files_in(folder: Path) -> list[str]:
    return sorted(str(file.relative_to(folder)) for file in folder.rglob("*") if file.is_file())
