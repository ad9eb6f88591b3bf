"""The layers of the architecture page: an import points to a lower layer, or stays in its own package.

A unit is a folder or a file directly under hpc_fl/. Imports inside functions, under TYPE_CHECKING and by
`import_module("...")` count as well. errors.py imports nothing, and everybody may import it, on L0 too.
"""

import ast
from collections.abc import Iterator
from functools import cache
from graphlib import TopologicalSorter
from importlib import import_module
from itertools import combinations
from pathlib import Path
from typing import Final

import pytest

from hpc_fl.core.lazy import lazy_homes

PACKAGE: Final = Path(__file__).resolve().parents[3] / "hpc_fl"
LAYERS: Final = (
    ("core",),
    ("comm", "compression", "data", "models"),
    ("checkpoint", "parallel", "tables"),
    ("collectives", "elastic", "training"),
    ("gossip", "privacy"),
    ("exchange",),
    ("strategies",),
    ("config", "optimizers"),
    ("ddp", "horovod"),
    ("engine", "integrations"),
    ("cluster", "sites"),
    ("bench",),
    ("__init__", "cli"),
    ("__main__",),
)
"""The units of each layer, the lowest first."""
LAYER_OF: Final = {unit: number for number, layer in enumerate(LAYERS) for unit in layer} | {"errors": 0}
NEVER: Final = {("compression", "comm"): "codecs know nothing of ranks"}
ADD_ONS: Final = {"sites": {"cli"}, "tables": {"cli", "sites"}}
"""The units that may import each add-on. The engine has only the loader in engine/addons."""
ADD_ON_SUFFIX: Final = "_addon"
"""Ends the name of each module that lists what the engine uses of a feature."""
IMPORTABLE_BY_ALL: Final = "errors"
NOT_INSTALLED: Final = "benchmarks"
SET_UP: Final = ("plan", "assemble", "advice")
"""The steps of the engine's set-up. None imports a later one."""


def breaches(package: Path) -> list[str]:
    """Return a line for each import under `package` that the layers forbid and each unit without a layer."""
    units = {path.stem if path.suffix == ".py" else path.name for path in package.iterdir() if _is_unit(path)}
    found = [
        f"{unit}: not in LAYERS of {__file__}: place it there" for unit in sorted(units - LAYER_OF.keys())
    ]
    for path in sorted(package.rglob("*.py")):
        source = _unit(path.relative_to(package))
        for line, target in _targets(path, package, units):
            reason = _why_not(source, target)
            if reason:
                where = f"{path.relative_to(package.parent)}:{line}"
                found.append(f"{where}: {source} imports {target}: {reason}")
    return found


def _why_not(source: str, target: str) -> str:
    """Return why unit `source` may not import unit `target`, or nothing."""
    if target in (source, IMPORTABLE_BY_ALL):
        return ""
    if target not in LAYER_OF:
        return "it is not in the wheel" if target == NOT_INSTALLED else "it has no layer"
    if source not in LAYER_OF:
        return ""  # reported once, as a unit without a layer
    if source not in ADD_ONS.get(target, {source}):
        return "it is an add-on: go through engine/addons"
    if (source, target) in NEVER:
        return NEVER[source, target]
    above = LAYER_OF[source]
    below = LAYER_OF[target]
    return "" if below < above else f"L{above} may import lower layers only, {target} is L{below}"


def _targets(path: Path, package: Path, units: set[str]) -> Iterator[tuple[int, str]]:
    """Yield (line, unit) for every import of the package or the benchmarks in the file at `path`."""
    parts = list(path.relative_to(package.parent).parent.parts)
    for node in ast.walk(ast.parse(path.read_text(), filename=str(path))):
        for name in _imported(node, parts):
            top, _, rest = name.partition(".")
            if top == NOT_INSTALLED:
                yield getattr(node, "lineno", 0), top
            elif top == package.name:
                unit = rest.partition(".")[0]
                # `from hpc_fl import x`: x is a unit, or else a name that hpc_fl/__init__.py defines.
                yield getattr(node, "lineno", 0), unit if unit in units | LAYER_OF.keys() else "__init__"


def _imported(node: ast.AST, folder: list[str]) -> Iterator[str]:
    """Yield the absolute dotted names that `node`, in a module of the package `folder`, imports."""
    match node:
        case ast.Import():
            yield from (alias.name for alias in node.names)
        case ast.ImportFrom():
            base = folder[: len(folder) - node.level + 1] if node.level else []
            prefix = ".".join([*base, *([node.module] if node.module else [])])
            yield from (f"{prefix}.{alias.name}" for alias in node.names)
        case ast.Call(
            func=ast.Name(id=name) | ast.Attribute(attr=name), args=[ast.Constant(value=str(text)), *_]
        ):
            if name in ("import_module", "__import__"):
                yield text
        case ast.Attribute(value=ast.Name(id=add_on), attr=name) if add_on.endswith(ADD_ON_SUFFIX):
            homes = lazy_homes(import_module(f"hpc_fl.engine.addons.{add_on}").__name__)
            yield f"{homes[name]}.{name}"


def _unit(relative: Path) -> str:
    return relative.parts[0] if len(relative.parts) > 1 else relative.stem


def _is_unit(path: Path) -> bool:
    return path.suffix == ".py" or (path.is_dir() and any(path.rglob("*.py")))


def _tree(root: Path, files: dict[str, str]) -> Path:
    package = root / "hpc_fl"
    for name, text in files.items():
        path = package / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    return package


def test_imports_follow_the_layers() -> None:
    assert PACKAGE.is_dir()
    found = breaches(PACKAGE)
    assert not found, "\n".join(["imports against the layers:", *found])


def test_the_architectures_diagram_shows_the_enforced_layers() -> None:
    page = (PACKAGE.parent / "docs/development/architecture.md").read_text()
    diagram = page.partition("## Packages\n\n```text\n")[2].partition("```")[0]
    # A line names the units of a layer. Two spaces separate them from their description.
    shown_layers = [set(line.partition("  ")[0].split(", ")) for line in diagram.splitlines()]
    assert shown_layers == [set(layer) for layer in reversed(LAYERS)]


@cache
def _imports() -> dict[str, set[str]]:
    """Return the modules that each module imports. Using an add-on's name imports that name's module."""
    paths = [*PACKAGE.rglob("*.py"), *(PACKAGE.parent / NOT_INSTALLED).rglob("*.py")]
    files = {path.relative_to(PACKAGE.parent).with_suffix(""): path for path in paths}
    modules = {".".join(name.parts): path for name, path in files.items() if name.stem != "__init__"}
    return {
        module: {
            known
            for node in ast.walk(ast.parse(path.read_text()))
            for name in _imported(node, module.split(".")[:-1])
            for known in (name, name.rpartition(".")[0])
            if known in modules and known != module
        }
        for module, path in modules.items()
    }


def test_modules_have_no_import_cycle() -> None:
    """Also not inside functions or under TYPE_CHECKING: a file can be read after those that it imports."""
    TopologicalSorter(_imports()).prepare()  # raises CycleError, which names the circle


@cache
def _engine_imports() -> dict[str, set[str]]:
    """Return the engine's modules that each of them imports, with its packages' __init__ files."""
    paths = {
        ".".join(path.relative_to(PACKAGE.parent).with_suffix("").parts).removesuffix(".__init__"): path
        for path in (PACKAGE / "engine").rglob("*.py")
    }
    imports = {}
    for module, path in paths.items():
        folder = list(path.relative_to(PACKAGE.parent).parent.parts)
        names = [name for node in ast.walk(ast.parse(path.read_text())) for name in _imported(node, folder)]
        homes = {name if name in paths else name.rpartition(".")[0] for name in names}
        imports[module] = homes & paths.keys() - {module}
    return imports


def test_the_engine_has_no_import_cycle_through_its_packages_either() -> None:
    TopologicalSorter(_engine_imports()).prepare()


def test_only_entry_points_import_a_feature_and_no_feature_imports_another() -> None:
    def feature_of(module: str) -> str:
        return module.partition("hpc_fl.engine.features.")[2].partition(".")[0]

    crossings = {
        (module.removeprefix("hpc_fl.engine."), feature_of(imported))
        for module, names in _engine_imports().items()
        for imported in names
        if feature_of(imported) not in ("", feature_of(module))
    }
    assert crossings == {
        ("features.choose", "gossip"),
        ("features.choose", "privacy"),
        ("session.entry", "elastic"),
        ("session.session", "choose"),
        ("session.context", "choose"),
        ("advice.memory", "choose"),
    }


def against_set_up_order(package: Path) -> list[str]:
    """Return each import by a step of the engine's set-up of a later step."""
    found = []
    for number, step in enumerate(SET_UP):
        later = tuple(f"hpc_fl.engine.{name}." for name in SET_UP[number + 1 :])
        for path in sorted((package / "engine" / step).rglob("*.py")):
            folder = list(path.relative_to(package.parent).parent.parts)
            for node in ast.walk(ast.parse(path.read_text())):
                names = [name for name in _imported(node, folder) if f"{name}.".startswith(later)]
                found += [f"{path.relative_to(package)} imports {name}" for name in names]
    return found


def test_the_engine_decides_then_builds_then_advises() -> None:
    assert all((PACKAGE / "engine" / step).is_dir() for step in SET_UP)
    assert against_set_up_order(PACKAGE) == []


def test_the_builders_have_at_most_8000_lines() -> None:
    files = (PACKAGE / "engine" / "assemble").rglob("*.py")
    assert sum(len(file.read_text().splitlines()) for file in files) <= 8000


@pytest.mark.parametrize(
    ("step", "later"), [*combinations(SET_UP, 2), ("trials", "assemble"), ("parties", "assemble")]
)
def test_no_step_of_the_set_up_reaches_a_later_one_through_other_modules(step: str, later: str) -> None:
    imports = _imports()
    reached = {module for module in imports if module.startswith(f"hpc_fl.engine.{step}.")}
    while further := set().union(*(imports[module] for module in reached)) - reached:
        reached |= further
    assert not [module for module in reached if module.startswith(f"hpc_fl.engine.{later}.")]


@pytest.mark.parametrize(
    ("file", "text"),
    [
        ("plan/delay.py", "from hpc_fl.engine.assemble import RunContext"),
        ("plan/delay.py", "from hpc_fl.engine import advice"),
        ("assemble/models/memory.py", "def f():\n    from ...advice.residuals import residual_advice"),
    ],
)
def test_an_import_of_a_later_step_is_found(tmp_path: Path, file: str, text: str) -> None:
    assert len(against_set_up_order(_tree(tmp_path, {f"engine/{file}": text}))) == 1


UNITS = {
    "errors.py": "",
    "core/ledger.py": "",
    "comm/mpi.py": "",
    "compression/source.py": "",
    "data.py": "",
    "sites/policy.py": "",
    "tables/text.py": "",
    "training/local.py": "",
    "config.py": "",
    "optimizers.py": "",
    "engine.py": "",
    "__init__.py": "",
}


@pytest.mark.parametrize(
    ("file", "text"),
    [
        pytest.param("comm/mpi.py", "from hpc_fl.training.local import x", id="higher layer"),
        pytest.param("comm/mpi.py", "import hpc_fl.compression.source", id="same layer"),
        pytest.param("comm/mpi.py", "import os, hpc_fl.compression.source as d", id="second of a line"),
        pytest.param("comm/mpi.py", "from hpc_fl import compression", id="from the root"),
        pytest.param("comm/mpi.py", "from ..compression import source", id="relative"),
        pytest.param("comm/mpi.py", "from .. import compression", id="relative, package"),
        pytest.param("comm/deep/mpi.py", "from ...compression import source", id="relative, deep"),
        pytest.param("comm/__init__.py", "from ..compression import source", id="relative, in __init__"),
        pytest.param("comm/mpi.py", "def f():\n    import hpc_fl.compression.source", id="inside a function"),
        pytest.param(
            "comm/mpi.py", "if TYPE_CHECKING:\n    from hpc_fl.compression import x", id="type checking"
        ),
        pytest.param("comm/mpi.py", "importlib.import_module('hpc_fl.compression')", id="import_module"),
        pytest.param("comm/mpi.py", "import hpc_fl", id="the root itself"),
        pytest.param("comm/mpi.py", "from hpc_fl import __version__", id="a name of the root"),
        pytest.param("data.py", "from hpc_fl.comm import mpi", id="file to folder, same layer"),
        pytest.param("comm/mpi.py", "import hpc_fl.data", id="folder to file, same layer"),
        pytest.param("config.py", "import hpc_fl.engine", id="file to file, higher layer"),
        pytest.param("config.py", "import hpc_fl.optimizers", id="file to file, same layer"),
        pytest.param("engine.py", "import hpc_fl.tables.text", id="an add-on in a lower layer"),
        pytest.param("bench.py", "import hpc_fl.sites.policy", id="an add-on, from above"),
        pytest.param("cli.py", "from benchmarks.round import run", id="the checkout's benchmarks"),
        pytest.param("errors.py", "import hpc_fl.core", id="errors imports"),
        pytest.param("compression/topk.py", "from hpc_fl.comm import mpi", id="compression imports comm"),
    ],
)
def test_a_forbidden_import_is_found(tmp_path: Path, file: str, text: str) -> None:
    found = breaches(_tree(tmp_path, UNITS | {file: text}))
    assert len(found) == 1
    assert found[0].startswith(f"hpc_fl/{file}:")


@pytest.mark.parametrize(
    ("file", "text"),
    [
        ("comm/mpi.py", "from hpc_fl.core.ledger import Ledger"),
        ("comm/mpi.py", "from hpc_fl.comm.transport import Transport"),
        ("comm/mpi.py", "from . import transport\nfrom .transport import Request"),
        ("comm/mpi.py", "import numpy\nfrom mpi4py import MPI\nimport data.source"),
        ("comm/deep/mpi.py", "from ..transport import Request\nfrom ... import core"),
        ("core/ledger.py", "from hpc_fl.errors import HpcFlError"),
        ("data.py", "from hpc_fl.errors import HpcFlError"),
        ("__main__.py", "from hpc_fl.cli import main"),
        ("engine.py", "from hpc_fl.config import Config\nfrom hpc_fl import errors, training"),
        ("__init__.py", "from hpc_fl.engine import Federation"),
    ],
)
def test_an_allowed_import_is_not_reported(tmp_path: Path, file: str, text: str) -> None:
    assert breaches(_tree(tmp_path, UNITS | {file: text})) == []


@pytest.mark.parametrize("file", ["novelty.py", "novelty/core.py"])
def test_a_unit_without_a_layer_is_reported(tmp_path: Path, file: str) -> None:
    found = breaches(
        _tree(tmp_path, UNITS | {file: "import hpc_fl.cli\n", "cli.py": "import hpc_fl.novelty"})
    )
    assert len(found) == 2
    assert found[0].startswith("novelty: not in LAYERS")
    assert "place it there" in found[0]
    assert "cli imports novelty" in found[1]
