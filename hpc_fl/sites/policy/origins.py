"""Finds out, without importing it, whether a module is the site's own code."""

from __future__ import annotations

import json
import re
import sys
import sysconfig
from collections.abc import Mapping
from functools import cache, lru_cache
from importlib import metadata
from importlib.machinery import ModuleSpec, PathFinder
from pathlib import Path
from typing import Final, Literal

Origin = Literal["own", "extension", "library", "missing"]

_PACKAGE: Final = __name__.partition(".")[0]
_IMPORT: Final = re.compile(r"^(?:from|import) (\w+)", re.MULTILINE)
_STANDARD_LIBRARY: Final = Path(sysconfig.get_path("stdlib")).resolve()


def origin_of(module: str) -> Origin:
    """Classify the module that importing this name would load, with the working directory on the path.

    The standard library, hpc_fl and installed distributions are libraries. A distribution is the site's own
    if it uses hpc_fl, or was installed from a folder or a repository and hpc_fl does not require it.
    Any other distribution that builds on torch, and that hpc_fl does not require, is an extension: it may be
    the consortium's package of models, or a collection such as torchvision.
    """
    top = module.partition(".")[0]
    if top == _PACKAGE or top in _dependencies():
        return "library"
    locations = _locations(module)
    if locations is None:
        return "missing"
    origins = {_origin_at(path, top) for path in locations}
    return origins.pop() if len(origins) == 1 else "library"


def _locations(module: str) -> list[Path] | None:
    """Return a module's file or folders, [] if it is built in, or None if it is not found."""
    if module == "__main__" and getattr(sys.modules[module], "__spec__", None) is None:
        return [Path.cwd() / module]  # the user's script or notebook
    # Find each package of the dotted name in the folders of its parent.
    spec = None
    parts = module.split(".")
    for end in range(1, len(parts) + 1):
        folders = None if spec is None else list(spec.submodule_search_locations or ())
        if (spec := _find_spec(".".join(parts[:end]), folders)) is None:
            return None
    assert spec is not None
    if spec.name.partition(".")[0] == _PACKAGE:  # `python -m hpc_fl` is called __main__
        return []
    paths = [spec.origin] if spec.has_location and spec.origin else spec.submodule_search_locations
    return [Path(path).resolve() for path in paths or ()]


def _find_spec(name: str, folders: list[str] | None) -> ModuleSpec | None:
    """Ask the import system's finders for a module. Unlike importlib's, this imports no parent package."""
    if name in sys.modules:
        return getattr(sys.modules[name], "__spec__", None) or ModuleSpec(name, None)
    if folders is not None:
        # As a top-level name, a namespace package does not look for its parent in sys.modules.
        return PathFinder.find_spec(name.rpartition(".")[2], folders)
    specs = (finder.find_spec(name, None) for finder in sys.meta_path)
    return next(filter(None, specs), None)


def _origin_at(path: Path, top: str) -> Origin:
    """Classify the module at ``path``, whose top-level package is called ``top``."""
    # The root is the folder from which the top-level package or module is imported.
    roots = (folder.parent for folder in (path, *path.parents) if folder.name.partition(".")[0] == top)
    root = next(roots, path)
    if {"site-packages", "dist-packages"} & set(path.parts) or any(root.glob("*.dist-info")):
        return _installed_origin(path, top)
    if top in sys.stdlib_module_names:
        # A file in the working directory may have the name of a module of the standard library.
        return "own" if root == Path.cwd().resolve() != _STANDARD_LIBRARY else "library"
    return "library" if path.is_relative_to(_STANDARD_LIBRARY) else "own"


def _installed_origin(path: Path, top: str) -> Origin:
    """Classify an installed module by its distributions or, as these may declare nothing, by its imports."""
    distributions = [
        metadata.distribution(name) for name in _distributions_by_module(_search_path()).get(top, [])
    ]
    if any(_normalised(distribution.name) in _dependencies() for distribution in distributions):
        return "library"
    imports = set(_IMPORT.findall(path.read_text(errors="replace"))) if path.suffix == ".py" else set()
    if _PACKAGE in imports or (distributions and all(map(_is_own_distribution, distributions))):
        return "own"
    return "extension" if "torch" in imports.union(*map(_required_by, distributions)) else "library"


def _search_path() -> tuple[tuple[str, int], ...]:
    """Return the folders of ``sys.path`` with their modification times, which an installation changes."""
    folders = (Path(entry).absolute() for entry in sys.path)
    return tuple((str(folder), folder.stat().st_mtime_ns) for folder in folders if folder.exists())


@lru_cache(maxsize=1)
def _distributions_by_module(_path: tuple[tuple[str, int], ...]) -> Mapping[str, list[str]]:
    """Read the metadata of all installed packages, which takes seconds, once for each state of the path."""
    return metadata.packages_distributions()


def _is_own_distribution(distribution: metadata.Distribution) -> bool:
    """Return whether a distribution requires hpc_fl, or was installed from a folder or a repository."""
    if _PACKAGE in _required_by(distribution):
        return True
    source = json.loads(distribution.read_text("direct_url.json") or "{}")
    return bool({"dir_info", "vcs_info"} & source.keys())


@cache
def _dependencies() -> set[str]:
    return _required_by(metadata.distribution(_PACKAGE))


def _required_by(distribution: metadata.Distribution) -> set[str]:
    return {_normalised(re.split(r"[^\w.-]", line)[0]) for line in distribution.requires or ()}


def _normalised(name: str) -> str:
    return re.sub(r"[-_.]+", "_", name).lower()
