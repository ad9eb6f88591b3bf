"""Optional features of a file system or an account, which a run can do without.

Only the standard library is imported.
"""

import errno
import logging
import os
import stat
from contextlib import AbstractContextManager, suppress
from pathlib import Path
from tempfile import NamedTemporaryFile
from typing import BinaryIO, Final

from hpc_fl.errors import ConfigError

# fsync answers EINVAL, and mmap ENODEV. 524 is the kernel's own ENOTSUPP, which Cray's DVS and NFS pass on.
_UNSUPPORTED: Final = frozenset({errno.ENOSYS, errno.EOPNOTSUPP, errno.EINVAL, errno.ENODEV, 524})
_OTHERS: Final = 0o077
"""The permissions of the group and of other users."""

logger = logging.getLogger(__name__)


class IfSupported(AbstractContextManager[None]):
    """A block that is skipped if the file system does not support its call. Other errors propagate."""

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> bool:
        return isinstance(error, OSError) and error.errno in _UNSUPPORTED


def sync_file(file: BinaryIO) -> None:
    """Flush a file, and sync it to disk if the file system supports that. Raises OSError."""
    file.flush()
    with IfSupported():
        os.fsync(file.fileno())


def sync_folder(path: Path) -> None:
    """Sync a folder's new files and renames to disk, if the file system supports that. Raises OSError."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        with IfSupported():
            os.fsync(descriptor)
    finally:
        os.close(descriptor)


def create_private(path: Path) -> BinaryIO:
    """Create a file that only its owner can read, or warn that the mount ignores modes. Raises OSError."""
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    _warn_if_open(path.parent, os.fstat(descriptor).st_mode, 0o600)
    return os.fdopen(descriptor, "wb")


def is_shared_folder(folder: Path) -> bool:
    """Return whether a folder is open to others, and not this user's to close, as is /tmp. Raises OSError."""
    status = folder.stat()
    if not status.st_mode & _OTHERS:
        return False
    if status.st_mode & stat.S_ISVTX:
        return True
    # A mount may show another owner for all files, so the owner of a new one tells who this user is there.
    with NamedTemporaryFile(dir=folder, prefix=".hpc_fl-") as new_file:
        return os.fstat(new_file.fileno()).st_uid != status.st_uid


def make_private_folder(folder: Path) -> None:
    """Create a folder, and let only its owner enter it, unless it is a shared one. Raises OSError."""
    folder.mkdir(0o700, parents=True, exist_ok=True)
    mode = folder.stat().st_mode
    if mode & _OTHERS and not is_shared_folder(folder):
        with suppress(PermissionError), IfSupported():  # The mount has fixed modes.
            folder.chmod(stat.S_IMODE(mode) & ~_OTHERS)
        _warn_if_open(folder, folder.stat().st_mode, 0o700)


def _warn_if_open(folder: Path, mode: int, wanted: int) -> None:
    if mode & _OTHERS:
        logger.warning(
            "%s ignores file permissions, so other users may be able to read a private file (mode %o, not "
            "%o). Restrict access to that folder, or use one on another file system.",
            folder,
            mode & 0o777,
            wanted,
        )


def expand_home(path: Path | str) -> Path:
    """Return ``path`` with a leading ``~`` expanded. Raises ConfigError if that home folder is unknown."""
    try:
        return Path(path).expanduser()
    except RuntimeError:
        raise ConfigError(f"{path}: the home folder is unknown; give the full path, or set HOME") from None


def user_folder(variable: str, default: str) -> Path | None:
    """Return the folder that an environment variable names, or ``~/default``, or None without a home."""
    try:
        return Path(os.environ.get(variable) or Path.home() / default)
    except RuntimeError:
        return None


def provide_home() -> None:
    """Set HOME if it is unset, because Open MPI does not start without it.

    An account without a home folder gets a path that holds nothing and cannot be written.
    """
    os.environ.setdefault("HOME", str(user_folder("HOME", "") or os.devnull))
