"""Compile the tests' native code once per machine, keyed by a hash of its inputs."""

import fcntl
import os
import re
import shutil
import subprocess
import sys
from functools import cache
from hashlib import sha256
from importlib.machinery import PathFinder
from importlib.metadata import version
from pathlib import Path

SOURCES = Path(__file__).with_name("csrc")
CONSTRAINTS = Path(__file__).parents[2] / "constraints.txt"
CACHE = Path(os.environ.get("XDG_CACHE_HOME") or "~/.cache").expanduser() / "hpc_fl" / "standin"
FLAGS = ("-std=c++20", "-O1", "-DNDEBUG", "-shared", "-fPIC", "-fvisibility-inlines-hidden")


class UnavailableError(RuntimeError):
    """The stand-in cannot be loaded. The message gives the reason."""


def torch_folder():
    """Locate the torch package without importing it."""
    return Path(PathFinder.find_spec("torch").origin).parent


@cache
def compiler_version():
    return subprocess.run(["g++", "--version"], capture_output=True, text=True, timeout=60, check=True).stdout


def cached_build(inputs, build):
    """Return the folder that `build(folder)` fills for `inputs`. Concurrent callers wait for one build."""
    folder = CACHE / sha256(repr((os.uname().machine, inputs)).encode()).hexdigest()[:16]
    folder.mkdir(parents=True, exist_ok=True)
    with (folder / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (folder / "complete").exists():
            build(folder)
            (folder / "complete").touch()
    return folder


def device_library():
    """Return the path of the compiled CUDA backend, or raise UnavailableError."""
    torch = torch_folder()
    if sys.platform != "linux" or not shutil.which("g++"):
        raise UnavailableError("the stand-in needs Linux and g++")
    pinned = re.search(r"^torch==(.+)$", CONSTRAINTS.read_text(), re.MULTILINE)[1]
    if version("torch").partition("+")[0] != pinned:
        raise UnavailableError(f"the stand-in needs torch {pinned}, and this is {version('torch')}")

    def build(folder):
        command = ["g++", *FLAGS, f"-I{torch}/include", SOURCES / "device.cpp", "-o", folder / "device.so"]
        command += [f"-L{torch}/lib", "-lc10", "-ltorch_cpu"]
        done = subprocess.run(command, capture_output=True, text=True, timeout=900, check=False)
        if done.returncode:
            raise UnavailableError(f"the stand-in does not compile against this torch:\n{done.stderr[:3000]}")

    files = [*sorted(SOURCES.iterdir()), torch / "version.py"]
    return cached_build((FLAGS, [file.read_text() for file in files]), build) / "device.so"
