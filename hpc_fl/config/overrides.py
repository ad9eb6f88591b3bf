"""Applies ``key.sub=value`` overrides to a nested configuration, and notes the keys that they drop.

A bare name is an override such as ``strategy=fedadam``, which gives a section only its component's name.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass, field
from typing import Any, Final

from hpc_fl.compression.four_bits import FOUR_BITS, is_four_bits
from hpc_fl.compression.nearest_blocks import nearest_block
from hpc_fl.config.scopes import SCOPES, leaves
from hpc_fl.config.values import write_value
from hpc_fl.errors import ConfigError

_INTEGER: Final = re.compile(r"0|-?[1-9][0-9]{0,18}")

Tree = dict[str, Any]
Override = tuple[str, Any]
"""A dotted key and its value."""


@dataclass(frozen=True)
class Origin:
    """The effects of the overrides behind a configuration. Comparisons of configurations ignore them.

    Attributes:
        warnings: The keys that the overrides dropped, as sentences.
    """

    warnings: tuple[str, ...] = field(default=(), compare=False)


def is_bare_name(key: str, value: Any) -> bool:
    """Return whether an override selects a section's component, as ``strategy=fedadam`` does."""
    return isinstance(value, str) and f"{key}.name" in SCOPES


def set_key(tree: Tree, path: Sequence[str], value: Any) -> None:
    """Set a nested key in place. Naming another component drops the previous component's keys."""
    *sections, last = path
    # Descend to the key's section. A section that is only a name, or is missing, becomes a mapping.
    for depth in range(len(sections)):
        section = _key_in(tree, path[: depth + 1])
        inner = tree.get(section)
        if isinstance(inner, str):
            inner = {"name": inner}
        inner = dict(inner) if isinstance(inner, dict) else {}
        tree[section] = inner
        tree = inner

    if last == "name" and value == FOUR_BITS and is_four_bits(tree):  # It is the same component.
        return
    if last == "name" and sections and tree.get("name") not in (None, value):
        tree.clear()
    tree[_key_in(tree, path)] = value


def _key_in(mapping: Mapping[Any, Any], path: Sequence[str]) -> Any:
    """Return the key of ``mapping`` that ends ``path``. Within an argument, digits are an integer."""
    text = path[-1]
    for key in mapping:
        if text == (key if isinstance(key, str) else write_value(key)):
            return key
    return int(text) if "args" in path[:-2] and _INTEGER.fullmatch(text) else text


def overridden(
    tree: Mapping[str, Any], overrides: Sequence[Override], validate: Callable[[Tree], object]
) -> tuple[Tree, Origin]:
    """Return a copy of ``tree`` with the overrides, and what they dropped.

    A bare name sets ``section.name``, and so keeps the keys of a section that has this name or none. If
    ``validate`` rejects those keys with ConfigError, the name replaces its whole section, with a warning.
    For example, ``training.optimizer=Adam`` cannot keep ``{momentum: 0.9}``.
    """

    def problem(candidate: Tree) -> str:
        try:
            validate(candidate)
        except ConfigError as error:
            return str(error)
        return ""

    result, warnings = _apply(tree, overrides)
    bare = {key: value for key, value in overrides if is_bare_name(key, value)}
    # Fall back to replacing sections only if the result is invalid and replacing all of them cures it.
    why = problem(result) if bare else ""
    if why and not problem(_apply(tree, overrides, bare)[0]):  # _apply returns (tree, warnings).
        for key in list(bare):  # Only the sections that are in the way are replaced.
            if not problem(_apply(tree, overrides, bare.keys() - {key})[0]):
                del bare[key]
        result, warnings = _apply(tree, overrides, bare)
        names = " ".join(f"{key}={value}" for key, value in bare.items())
        warnings.append(f"{names} starts from the defaults, because the earlier keys do not fit ({why})")
    return result, Origin(tuple(warnings))


def _apply(
    original: Mapping[str, Any], overrides: Sequence[Override], replaced: Collection[str] = ()
) -> tuple[Tree, list[str]]:
    """Return the new tree and its warnings. A bare name replaces a section that is among ``replaced``."""
    tree = deepcopy(dict(original))
    _drop_outdated_blocks(tree, [key for key, _ in overrides])
    removed_by_override = dict[str, Tree]()
    for key, value in overrides:
        is_bare = is_bare_name(key, value)
        # Only a component's name can drop keys. leaves() flattens the tree to {dotted key: value}.
        before = leaves(tree) if is_bare or key.endswith(".name") else {}
        target = f"{key}.name" if is_bare and key not in replaced else key
        set_key(tree, target.split("."), value)
        if before:
            after = leaves(tree)
            removed = {leaf: old_value for leaf, old_value in before.items() if leaf not in after}
            removed_by_override.setdefault(f"{key}={value}", {}).update(removed)

    # Warn only of the keys that no later override has set again.
    final = leaves(tree)
    warnings = []
    for override, values in removed_by_override.items():
        section = override.partition("=")[0].removesuffix(".name")
        dropped = [
            f"{key}={value}"
            for key, value in values.items()
            if key.startswith(f"{section}.") and key != f"{section}.name" and key not in final
        ]
        if dropped:
            warnings.append(f"{override} drops {', '.join(dropped)}. To keep a key, set it after the name.")
    return tree, warnings


def _drop_outdated_blocks(tree: Tree, keys: Collection[str]) -> None:
    """Drop the fixed ``block`` of a written configuration, if ``keys`` override its width or rounding."""
    exchange = tree.get("exchange")
    codec = exchange.get("codec") if isinstance(exchange, dict) else None
    values = codec.get("values") if isinstance(codec, dict) else None
    for path, section in (("exchange.codec", codec), ("exchange.codec.values", values)):
        if not isinstance(section, dict) or {f"{path}.width", f"{path}.rounding"}.isdisjoint(keys):
            continue
        has_fixed_block = section.get("block") in (nearest_block(2), nearest_block(4))
        if has_fixed_block and section.get("rounding") in ("nearest", "adaptive"):
            del section["block"]
