"""Finds the files that a configuration makes a site open, and checks them against a policy's patterns."""

from __future__ import annotations

import glob
import os
import re
from collections.abc import Iterator, Mapping, Sequence
from itertools import takewhile
from pathlib import Path
from typing import Any, Final

from hpc_fl.config.scopes import Scope, scope_of
from hpc_fl.engine.agreement.conflict import Conflict
from hpc_fl.errors import few

_LOCATION: Final = re.compile(r"^(/|~|\.\.?/|\$|\.\.$)|/\.\.(/|$)|://")
"""Matches text that is a path or a URL, whether or not it exists here."""
_WILDCARD: Final = re.compile(r"[*?[]")


def strings_in(value: Any) -> Iterator[str]:
    """Yield the strings in a value of nested collections, including the keys. Bytes can name a file too."""
    if isinstance(value, str | bytes):
        yield os.fsdecode(value)
    elif isinstance(value, dict | list | tuple | set):
        for inner in value.items() if isinstance(value, dict) else value:
            yield from strings_in(inner)


def arguments_in(key: str, value: Any) -> Iterator[str]:
    """Yield the strings that a key's value passes to a function that the configuration names."""
    if key == "exchange.transforms":
        yield from strings_in([list(transform.get("args", {}).values()) for transform in value])
    elif ".args." in key:
        yield from strings_in(value)


def locations_in(key: str, value: Any) -> list[str]:
    """Return the paths, patterns and URLs in a key's value.

    What a user's function does with an argument is unknown, so an argument counts if it looks like a path or
    a URL, or matches a file here.
    """
    if key == "data.train" or scope_of(key) is Scope.FILE:
        names_no_file = value is None or (key, value) == ("data.tokenizer", "bytes")
        return [] if names_no_file else [value]
    return [text for text in arguments_in(key, value) if _LOCATION.search(text) or _matches_file(text)]


def _matches_file(text: str) -> bool:
    matches = glob.iglob(text, recursive=True)  # noqa: PTH207 - absolute, too
    return "\0" not in text and (os.path.lexists(text) or next(matches, None) is not None)


def files_to_open(values: Mapping[str, Any]) -> dict[str, list[str]]:
    """Return, by key, the files and folders that match the locations in a configuration's leaves."""
    locations = {key: locations_in(key, value) for key, value in values.items()}
    return {
        key: [
            path
            for pattern in patterns
            for path in _expand(pattern, folders=key not in ("data.train", "data.test"))
        ]
        for key, patterns in locations.items()
        if patterns
    }


def _expand(text: str, *, folders: bool) -> list[str]:
    """Return what a location can stand for: the file with that very name, and the matches of a pattern."""
    text = os.path.expanduser(text)  # noqa: PTH111 - an unknown user must not raise
    matches = set(glob.glob(text, recursive=True))  # noqa: PTH207 - absolute, too
    if os.path.lexists(text):
        matches.add(text)
    return sorted(path for path in matches if folders or not Path(path).is_dir())


def forbidden_files(values: Mapping[str, Any], patterns: Sequence[str] | None) -> Iterator[Conflict]:
    """Yield a conflict for each key that names a file outside a policy's ``files``."""
    if patterns is None:
        return
    allowed = {path for pattern in patterns for path in _allowed_by(pattern)}
    for key, paths in files_to_open(values).items():
        if outside := [real_path for path in paths if (real_path := os.path.realpath(path)) not in allowed]:
            yield Conflict(key, f"the policy's files do not include {few(outside, 3)}")


def _allowed_by(pattern: str) -> Iterator[str]:
    """Yield the real paths that match. Links are followed only in the folders before the first wildcard."""
    parts = Path(pattern).absolute().parts
    # "[[]" is an escaped bracket, which is no wildcard.
    n_fixed_parts = len(list(takewhile(lambda part: not _WILDCARD.search(part.replace("[[]", "")), parts)))
    for start in glob.glob(str(Path(*parts[:n_fixed_parts]))):  # noqa: PTH207 - absolute, too
        real_pattern = Path(glob.escape(os.path.realpath(start)), *parts[n_fixed_parts:])
        yield from glob.glob(str(real_pattern), recursive=True)  # noqa: PTH207 - absolute, too
