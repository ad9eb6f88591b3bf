"""Locates the kernel sources and loads the compiled CPU extension."""

from functools import cache
from importlib.machinery import EXTENSION_SUFFIXES, ExtensionFileLoader, ModuleSpec
from importlib.util import find_spec, module_from_spec
from pathlib import Path
from threading import Lock
from typing import Any, Final

from hpc_fl.errors import ConfigError

_LOADING: Final = Lock()

BUILD_ADVICE: Final = (
    "compression is slow: install g++ 9 or later (on a cluster: module load gcc) and Python.h (python3-dev), "
    "then install hpc_fl again with CC=gcc CXX=g++ pip install -v, which shows the compiler's errors"
)


def kernels_folder() -> Path:
    """Return the folder of the kernel sources and the extension, in an installation or a checkout."""
    spec = find_spec("hpc_fl._kernels")
    if spec is not None and spec.submodule_search_locations:
        return Path(next(iter(spec.submodule_search_locations)))
    return Path(__file__).parents[3] / "kernels"


def find_library() -> Path | None:
    """Return the path of the compiled extension, or None if the package was installed without a compiler."""
    path = kernels_folder() / f"_cpu{EXTENSION_SUFFIXES[0]}"
    return path if path.exists() else None


def load() -> Any:
    """Load the compiled extension (kernels/cpu/module.cpp) once, thread-safely, and return it.

    Raises:
        ConfigError: If the extension was not built.
    """
    with _LOADING:
        return _loaded()


@cache
def _loaded() -> Any:
    path = find_library()
    if path is None:
        raise ConfigError(
            "the compiled kernels are missing: install g++ and Python.h (python3-dev), then run pip again"
        )
    loader = ExtensionFileLoader("hpc_fl._kernels._cpu", str(path))
    module = module_from_spec(ModuleSpec(loader.name, loader, origin=str(path)))
    loader.exec_module(module)
    return module
