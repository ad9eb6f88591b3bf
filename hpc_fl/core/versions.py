"""Metadata for reproducing a run or a benchmark: Python and package versions, git commit and machine."""

import platform
import subprocess
import sys
import time
from collections.abc import Sequence
from functools import cache
from importlib import metadata
from pathlib import Path
from typing import Any, Final
from zlib import crc32

_PACKAGES: Final = (
    "hpc_fl", "torch", "numpy", "mpi4py", "pydantic", "safetensors", "scikit-learn", "cupy-cuda13x"
)  # fmt: skip


def versions() -> dict[str, Any]:
    """Return the versions, commit, host, command and time as JSON types. Missing packages are None."""
    import torch

    return {
        "python": platform.python_version(),
        # PyPI's metadata omits torch's build, such as +cu130.
        "packages": {name: version_of(name) for name in _PACKAGES} | {"torch": str(torch.__version__)},
        "commit": git_commit(),
        "host": platform.node(),
        "system": platform.platform(),
        "command": public_command(sys.argv),
        "started": time.strftime("%Y-%m-%dT%H:%M:%S%z"),
    }


def public_command(words: Sequence[str]) -> list[str]:
    """Return a command line of hpc-fl, or only a script's name, because its arguments may be secrets."""
    is_ours = bool(words) and f"/{words[0]}".endswith(("/hpc-fl", "/hpc_fl/__main__.py"))
    return list(words if is_ours else words[:1])


@cache
def version_of(package: str) -> str | None:
    """Return the installed version of a distribution, or None if it is not installed."""
    try:
        return metadata.version(package)
    except metadata.PackageNotFoundError:
        return None


@cache
def release() -> str:
    """Return hpc_fl's version with a checksum of its source, which is equal only for the same code."""
    package = Path(__file__).parents[1]
    checksum = 0
    for source in sorted(path for path in package.rglob("*.py") if "_kernels" not in path.parts):
        checksum = crc32(source.read_bytes(), checksum)
    return f"{version_of('hpc_fl')}+{checksum:08x}"


@cache
def git_commit() -> str | None:
    """Return hpc_fl's git commit, with "+changes" if files are modified, or None outside a checkout."""
    # With all tags excluded, git describe prints the full hash.
    command = ["git", "describe", "--always", "--abbrev=40", "--exclude=*", "--dirty=+changes"]
    try:
        completed = subprocess.run(
            command, cwd=Path(__file__).parent, capture_output=True, text=True, timeout=5, check=True
        )
    except OSError, subprocess.SubprocessError:
        return None
    return completed.stdout.strip()
