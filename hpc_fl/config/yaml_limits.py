"""Limits on a configuration's size. YAML is checked on the parser's events, before any value is built."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any, Final

import yaml

MAX_SIZE: Final = 8 << 20
"""The largest file in bytes, and the most characters of a text or of its expanded values."""
MAX_DEPTH: Final = 64
MAX_VALUES: Final = 200_000
"""The most keys, values, lists and mappings, counting an alias as all that it stands for."""
_LONG_TEXT: Final = 1 << 14
"""Longer text is parsed by libyaml, for speed. Only Python's parser accepts JSON's escapes for surrogates."""


class YamlLimitError(yaml.YAMLError):
    """The text is YAML, but too large or too deeply nested to be read."""


@dataclass(slots=True)
class _Extent:
    """The size of a value after its aliases are expanded."""

    values: int = 1
    characters: int = 0
    depth: int = 0


def bounded_events(text: str) -> list[yaml.Event]:
    """Return the parser's events for ``text``.

    Raises:
        YamlLimitError: As soon as a limit is exceeded, or an alias refers to a value that contains it.
        yaml.YAMLError: If the text is not YAML.
    """
    if len(text) > MAX_SIZE:
        raise YamlLimitError(f"it is longer than the limit of {MAX_SIZE >> 20} MiB")
    if len(text) > _LONG_TEXT and yaml.__with_libyaml__:
        # Keeping the events takes longer than checking them, so the first pass keeps none.
        deque(_checked(_events(text, yaml.CSafeLoader)), maxlen=0)
        return list(_events(text, yaml.CSafeLoader))
    return list(_checked(_events(text, yaml.SafeLoader)))


def _checked(events: Iterable[yaml.Event]) -> Iterator[yaml.Event]:
    """Pass the events on, and raise YamlLimitError as soon as the expanded document exceeds a limit.

    An alias (``*name``) repeats the value of an anchor (``&name``), and so counts with that value's size.
    """
    anchors: dict[str | None, _Extent | None] = {}  # None while the anchor's value is still open.
    # The open lists and mappings: each one's anchor, the totals at its start, and its depth so far.
    parents: list[tuple[str | None, _Extent]] = []
    values = characters = 0
    for event in events:
        depth = 0  # the nesting depth of the value that this event completes
        if isinstance(event, yaml.ScalarEvent):
            values += 1
            characters += len(event.value)
            if event.anchor:
                anchors[event.anchor] = _Extent(values=1, characters=len(event.value))
        elif isinstance(event, yaml.CollectionStartEvent):
            parents.append((event.anchor, _Extent(values, characters)))
            values += 1
            anchors[event.anchor] = None
        elif isinstance(event, yaml.CollectionEndEvent):
            anchor, start = parents.pop()
            depth = start.depth + 1
            anchors[anchor] = _Extent(values - start.values, characters - start.characters, depth)
        elif isinstance(event, yaml.AliasEvent):
            extent = anchors.get(event.anchor, _Extent())  # The composer reports an unknown alias.
            if extent is None:
                raise _over_limit(event, "an alias refers to a value that contains it")
            values += extent.values
            characters += extent.characters
            depth = extent.depth
        if depth and parents:
            _, parent = parents[-1]
            parent.depth = max(parent.depth, depth)

        if len(parents) + depth > MAX_DEPTH:
            raise _over_limit(event, f"it is nested more deeply than the limit of {MAX_DEPTH} levels")
        if values > MAX_VALUES:
            raise _over_limit(event, f"with its aliases expanded, it has more than {MAX_VALUES:,} values")
        if characters > MAX_SIZE:
            raise _over_limit(event, f"with its aliases expanded, it is longer than {MAX_SIZE >> 20} MiB")
        yield event


def _events(text: str, loader: Any) -> Iterator[yaml.Event]:
    try:
        yield from yaml.parse(text, loader)
    except (ValueError, OverflowError) as error:  # An escape or a character that is not Unicode.
        raise yaml.YAMLError(str(error)) from error


def _over_limit(event: Any, problem: str) -> YamlLimitError:
    return YamlLimitError(f"{problem} (line {event.start_mark.line + 1})")
