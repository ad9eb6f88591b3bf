"""Builds the wheel from a copy of the sources, and installs it apart from the checkout."""

import shutil
import sys

from hpc_fl.compression.backends.library import find_library
from support import jobs

BUILD_WHEEL = "from setuptools import build_meta; build_meta.build_wheel('dist')"


def build(sources):
    """Copy the sources into the folder `sources`. Return their wheel, and the output of the build."""
    built_files = shutil.ignore_patterns("__pycache__", "*.so")
    for folder in ("hpc_fl", "kernels", "benchmarks"):
        shutil.copytree(jobs.ROOT / folder, sources / folder, ignore=built_files)
    for name in ("pyproject.toml", "setup.py", "README.md", "LICENSE"):
        shutil.copy(jobs.ROOT / name, sources)

    # The extension is optional, so a compiler that fails at once saves the time of the compilation.
    code, output = jobs.run([sys.executable, "-c", BUILD_WHEEL], sources, CC="false", CXX="false")
    assert code == 0, output
    (wheel,) = (sources / "dist").iterdir()
    return wheel, output


def install(wheel, folder):
    """Install the wheel into `folder`, which is to be the whole PYTHONPATH. Return its command hpc-fl."""
    options = "--no-deps", "--no-index", "--no-compile", f"--target={folder}"
    code, output = jobs.run([sys.executable, "-m", "pip", "install", *options, wheel], folder.parent)
    assert code == 0, output
    shutil.copy(find_library(), folder / "hpc_fl" / "_kernels")  # in place of the compilation
    program = "import hpc_fl; print(hpc_fl.__file__)"
    _, output = jobs.run(["env", f"PYTHONPATH={folder}", sys.executable, "-c", program], folder.parent)
    assert str(folder) in output
    return folder / "bin" / "hpc-fl"
