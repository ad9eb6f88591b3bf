"""The names, commands and settings of the last release's manual still work. See tests/released/write.py."""

from __future__ import annotations

import inspect
import re
import shlex
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from typing import Any, Final, get_origin

import griffe
import pytest
import typer
import yaml

from hpc_fl.cli import app
from hpc_fl.config import make_config

pytestmark = pytest.mark.every_case

ROOT: Final = Path(__file__).resolve().parents[3]
(RELEASE,) = (file.parent for file in ROOT.glob("tests/released/*/interface.pyi"))

_BREAKS: Final = {
    griffe.BreakageKind.OBJECT_CHANGED_KIND,
    griffe.BreakageKind.OBJECT_REMOVED,
    griffe.BreakageKind.PARAMETER_ADDED_REQUIRED,
    griffe.BreakageKind.PARAMETER_CHANGED_KIND,
    griffe.BreakageKind.PARAMETER_CHANGED_REQUIRED,
    griffe.BreakageKind.PARAMETER_MOVED,
    griffe.BreakageKind.PARAMETER_REMOVED,
}


@pytest.fixture(scope="module")
def today() -> Any:
    return griffe.load(
        "hpc_fl", search_paths=[ROOT], try_relative_path=False, allow_inspection=False, resolve_aliases=True
    )


def problems(release: Path, today: Any) -> Iterator[str]:
    """What programs for the release can no longer do, a line each."""
    file = release / "interface.pyi"
    for package in griffe.visit("released", file, file.read_text()).members.values():
        module = package.name.replace("__", ".")
        for name, old in package.members.items():
            try:
                now = getattr(import_module(module), name)
            except (ImportError, AttributeError) as error:
                yield f"{module}.{name}: {error}"
                continue
            if not old.is_attribute:
                yield from (f"{module}.{name}{what}" for what in changes(old, now, today))


def changes(old: Any, now: Any, today: Any) -> Iterator[str]:
    now = inspect.unwrap(now)
    if get_origin(now) is not None:
        return  # a type, for annotations
    if not (inspect.isclass(now) or inspect.isfunction(now)):
        yield f": is a {type(now).__name__}"
        return
    keys: Any = getattr(now, "model_fields", None)
    if keys and now.__qualname__ not in vars(import_module(now.__module__)):  # a section that has no source
        keys = {*keys, *dir(now)}
        yield from (f": has no {name}" for name in old.members if name not in keys)
        return
    new = today[f"{now.__module__}.{now.__qualname__}".removeprefix("hpc_fl.")]
    before = griffe.Module("before")
    after = griffe.Module("after")
    before.members[old.name], after.members[old.name] = old, new
    for found in griffe.find_breaking_changes(before, after):
        given = found.old_value if found.new_value is None else found.new_value
        word = getattr(given, "name", "")
        if (
            found.kind not in _BREAKS
            or word in ("self", "cls")
            or "variadic" in str(getattr(given, "kind", ""))
        ):
            continue
        if found.kind is griffe.BreakageKind.OBJECT_REMOVED and has(now, word):
            continue
        yield f" {found.obj.path.partition(old.name)[2]}: {found.kind.value}: {word}"


def has(kind: Any, name: str) -> bool:
    """Whether its objects have the attribute: of the class, or set in a method."""
    written = rf"self\.{name}\b[^=\n]*="
    return hasattr(kind, name) or any(
        name in vars(one).get("__annotations__", {}) or re.search(written, inspect.getsource(one))
        for one in kind.__mro__
        if one.__module__.startswith("hpc_fl.")
    )


def test_programs_find_what_they_call(today: Any) -> None:
    found = list(problems(RELEASE, today))
    assert not found, "\n".join(found)


def test_commands_are_understood() -> None:
    group: Any = typer.main.get_command(app)
    for line in RELEASE.joinpath("commands.txt").read_text().splitlines():
        name, *words = shlex.split(line)
        group.commands[name].make_context(name, words)  # raises for an option that is not there


FOUR_BITS = {"name": "qsgd", "width": 4, "block": 64, "rounding": "nearest"}
"""What the shorthand `fourbit` stood for when it was released, although its configurations said 512."""


def lost(given: Any, kept: Any, path: str = "") -> Iterator[str]:
    """The settings of `given` that are not, or not the same, in `kept`."""
    if given in ("fourbit", {"name": "fourbit"}):
        given = FOUR_BITS
    if isinstance(given, dict) and isinstance(kept, dict):
        for key, value in given.items():
            yield from lost(value, kept.get(key, f"no {key}"), f"{path}.{key}")
    elif given not in ([kept.get("name"), kept.get("enabled")] if isinstance(kept, dict) else [kept]):
        yield f"{path}: {given!r} is now {kept!r}"


def test_configurations_mean_the_same() -> None:
    for tree in yaml.safe_load(RELEASE.joinpath("configurations.yaml").read_text()):
        found = list(lost(tree, make_config(tree).model_dump(mode="json")))
        assert not found, f"{tree}\n" + "\n".join(found)
