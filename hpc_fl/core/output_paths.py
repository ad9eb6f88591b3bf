"""Output paths that a user gives, which may be links, pipes or devices, and must not be replaced."""

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory


def is_stream(path: Path) -> bool:
    """Return whether ``path`` is a pipe, a device, or the file to which this process prints."""
    with suppress(OSError):
        status = path.stat()
        is_special = not (path.is_file() or path.is_dir())
        return is_special or any(os.path.samestat(status, os.fstat(printed)) for printed in (1, 2))
    return False


@contextmanager
def replaceable(path: Path) -> Iterator[Path]:
    """Yield a file that the block may replace atomically, and whose content ends up in ``path``."""
    with seekable(path) as file:
        yield Path(os.path.realpath(file)) if file.is_symlink() else file


@contextmanager
def seekable(path: Path) -> Iterator[Path]:
    """Yield ``path``, or for a stream a temporary file of that name, copied to it after the block."""
    if not is_stream(path):
        yield path
        return
    with TemporaryDirectory(prefix="hpc_fl-") as folder:
        draft = Path(folder, path.name)
        yield draft
        if draft.exists():
            with draft.open("rb") as source, path.open("ab") as target:
                shutil.copyfileobj(source, target)
