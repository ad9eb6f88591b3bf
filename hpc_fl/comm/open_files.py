"""The limit on a process's open files, which a large job exceeds. Only the standard library is imported."""

import os
import resource
from typing import Final

from hpc_fl.errors import ConfigError

_SPARE: Final = 64
"""Room for logs, checkpoints and data sets."""


def reserve_open_files(count: int, purpose: str) -> None:
    """Raise the soft limit if ``count`` more files, which ``purpose`` needs, would come near it.

    Raises:
        ConfigError: If the hard limit is too low.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    needed = len(os.listdir("/proc/self/fd")) + count + _SPARE  # noqa: PTH208 - only their number counts
    if needed > hard:
        raise ConfigError(
            f"{purpose} needs {needed:,} open files, but the hard limit on {os.uname().nodename} is {hard:,} "
            "(ulimit -Hn). Ask the administrator to raise it, or start fewer ranks."
        )
    # Twice as many, because a failed group's sockets stay open while the next one connects.
    if soft < 2 * needed:
        resource.setrlimit(resource.RLIMIT_NOFILE, (min(2 * needed, hard), hard))
