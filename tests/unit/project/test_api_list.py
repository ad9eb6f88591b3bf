"""docs/tools/api.toml lists the API reference: documented names, among them all that the manual uses."""

import re
import runpy
from importlib import import_module
from inspect import ismodule
from pathlib import Path
from types import SimpleNamespace

import griffe
import pytest

ROOT = Path(__file__).parents[3]
RELEASE_WRITER = SimpleNamespace(**runpy.run_path(str(ROOT / "tests" / "released" / "write.py")))
LISTED = list(RELEASE_WRITER.offered(ROOT))

_FROM_IMPORT = re.compile(r"\bfrom (hpc_fl[\w.]*) import (\([^)]*\)|[\w, ]+)")
_IMPORT_AS = re.compile(r"\bimport (hpc_fl[\w.]*) as (\w+)")
_FILE_SUFFIXES = ("def", "sif")
"""Those of hpc_fl.def and hpc_fl.sif, the container's files."""


def dotted_names(text):
    """Yield the full dotted name of everything that a page or a script imports from hpc_fl, or mentions."""
    aliases = {"hpc_fl": "hpc_fl", "hvd": "hpc_fl.horovod"}
    aliases |= {alias: module for module, alias in _IMPORT_AS.findall(text)}
    for module, imported in _FROM_IMPORT.findall(re.sub(r" #.*", "", text)):
        for name, alias in re.findall(r"(\w+)(?: as (\w+))?", imported):
            aliases[alias or name] = f"{module}.{name}"
            yield f"{module}.{name}"
    for alias, path in aliases.items():
        for attributes in re.findall(rf"(?<![\w./]){alias}((?:[.:]\w+)+)", text):
            yield path + attributes.replace(":", ".")


def first_member(dotted):
    """Return the (module, name) of a dotted name's first part that is no module, or None if all parts are."""
    module, *parts = dotted.split(".")
    for part in parts:
        owner = import_module(module)
        try:
            member = getattr(owner, part) if hasattr(owner, part) else import_module(f"{module}.{part}")
        except ModuleNotFoundError:
            return None if part in _FILE_SUFFIXES else (module, part)
        if not ismodule(member):
            return module, part
        module = f"{module}.{part}"
    return None


def unlisted(text):
    """Return the names that a text uses and the list lacks. A listed object may come from any module."""
    missing = set()
    for module, name in filter(None, map(first_member, dotted_names(text))):
        used = getattr(import_module(module), name, None)
        homes = [listed_module for listed_module, listed_name in LISTED if listed_name == name]
        if not any(getattr(import_module(home), name) is used for home in homes):
            missing.add(f"{module}.{name}")
    return sorted(missing)


@pytest.fixture(scope="module")
def package():
    return griffe.load(
        "hpc_fl", search_paths=[ROOT], try_relative_path=False, allow_inspection=False, resolve_aliases=True
    )


def test_the_list_is_short_and_has_no_name_twice():
    assert len(set(LISTED)) == len(LISTED) <= 275


def test_each_listed_name_imports():
    assert [(module, name) for module, name in LISTED if not hasattr(import_module(module), name)] == []


def test_each_listed_name_has_a_docstring(package):
    assert [pair for pair in LISTED if not RELEASE_WRITER.definition_of(package, *pair).docstring] == []


def test_every_name_of_the_guides_and_examples_is_listed():
    pages = [path for path in ROOT.glob("docs/**/*.md") if "development" not in path.relative_to(ROOT).parts]
    examples = [path for path in ROOT.glob("docs/examples/**/*") if path.suffix in (".py", ".yaml")]
    missing = {path.name: unlisted(path.read_text()) for path in [ROOT / "README.md", *pages, *examples]}
    assert {name: names for name, names in missing.items() if names} == {}


@pytest.mark.parametrize(
    ("text", "missing"),
    [
        ("from hpc_fl.data import (\n    digits,  # listed\n    place,\n)", "hpc_fl.data.place"),
        ("`hpc_fl.data.from_arrays` and `hpc_fl.data.PartyStore.rows`", "hpc_fl.data.PartyStore"),
        ("from hpc_fl.comm import runtime\nruntime.start()\nruntime.ulfm()", "hpc_fl.comm.runtime.ulfm"),
        ("import hpc_fl.data as sets\nsets.place()", "hpc_fl.data.place"),
        ("`hpc_fl.train` and `hpc_fl.trian`", "hpc_fl.trian"),
    ],
    ids=["import", "mention", "imported module", "alias", "misspelt"],
)
def test_a_name_that_is_not_listed_is_found(text, missing):
    assert unlisted(text) == [missing]
