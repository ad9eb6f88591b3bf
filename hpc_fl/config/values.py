"""A configuration's values as YAML has them: how they are made, written and compared."""

import math
from collections.abc import Mapping
from contextlib import suppress
from datetime import date, datetime
from typing import Any, Final

import yaml
from pydantic_core import to_jsonable_python

from hpc_fl.config.yaml_loader import EXPONENT, NumberWithText, resolve_exponents

_SCALARS: Final = (str, int, float, bool, type(None), bytes, date, datetime)
_NO_WRAPPING: Final = 1 << 30
_SafeDumper: Any = yaml.CSafeDumper if yaml.__with_libyaml__ else yaml.SafeDumper


class _Dumper(_SafeDumper):  # type: ignore[misc]
    """A dumper that quotes the text which our reader would take for a number, and writes no aliases."""

    def ignore_aliases(self, _: object) -> bool:
        return True


def _represent_list(dumper: _Dumper, items: list[Any]) -> Any:
    if _is_pairs(items):
        return dumper.represent_sequence("tag:yaml.org,2002:pairs", [_Pair(pair) for pair in items])
    return dumper.represent_list(items)


class _Pair(tuple[Any, ...]):
    """An entry of ``!!pairs``, whose key need not be hashable."""

    __slots__ = ()


resolve_exponents(_Dumper)
_Dumper.add_representer(
    NumberWithText, lambda dumper, number: dumper.represent_scalar("!written", number.text)
)
_Dumper.add_representer(list, _represent_list)
_Dumper.add_representer(_Pair, lambda dumper, pair: dumper.represent_mapping("tag:yaml.org,2002:map", [pair]))
# The order of a set of strings differs between processes.
_Dumper.add_representer(set, lambda dumper, members: dumper.represent_set(sorted(members, key=repr)))


def write_yaml(tree: Mapping[str, Any]) -> str:
    """Return the YAML text that reads back as ``tree``. Every configuration is written by this function."""
    return str(yaml.dump(tree, Dumper=_Dumper, sort_keys=False))


def read_written(text: str) -> Any:
    """Parse text from :func:`write_yaml` quickly and without limits. Its writer must be trusted."""
    return yaml.load(text, yaml.CSafeLoader) if yaml.__with_libyaml__ else yaml.safe_load(text)


def write_value(value: Any) -> str:
    """Return a value in YAML's flow style, as it follows ``key=`` in an override."""
    text = yaml.dump([value], Dumper=_Dumper, sort_keys=False, default_flow_style=True, width=_NO_WRAPPING)
    return str(text).strip()[1:-1]


def yaml_values(value: Any) -> Any:
    """Return a copy with only YAML's types. Others, such as a path or a tuple, take their form in JSON."""
    if type(value) in _SCALARS:
        return value
    if isinstance(value, dict):
        return {_yaml_key(key): yaml_values(inner) for key, inner in value.items()}
    if _is_pairs(value):
        return [tuple(map(yaml_values, pair)) for pair in value]
    if isinstance(value, list | tuple):
        return list(map(yaml_values, value))
    if isinstance(value, set) and all(type(member) in _SCALARS for member in value):
        return set(value)
    return float(value) if isinstance(value, float) else to_jsonable_python(value)


def _is_pairs(value: Any) -> bool:
    """Return whether a value is what YAML's ``!!pairs`` and ``!!omap`` give."""
    is_filled_list = isinstance(value, list) and bool(value)
    return is_filled_list and all(type(item) is tuple and len(item) == 2 for item in value)


def _yaml_key(key: Any) -> Any:
    return key if type(key) in _SCALARS else _json_key(key)


def _json_key(key: Any) -> Any:
    return next(iter(to_jsonable_python({key: None})))


def same_value(first: Any, second: Any) -> bool:
    """Return whether two values are equal, where ``.nan`` equals itself and a tuple equals its list."""
    if first == second:
        return True
    if isinstance(first, dict) and isinstance(second, dict):
        return first.keys() == second.keys() and all(same_value(first[key], second[key]) for key in first)
    if isinstance(first, list | tuple) and isinstance(second, list | tuple):
        return len(first) == len(second) and all(map(same_value, first, second))
    return all(isinstance(value, float) and math.isnan(value) for value in (first, second))


def as_stored_through_json(value: Any, stored: Any) -> Any:
    """Return ``value`` with the parts of ``stored`` into which a release before format 16 turned its own.

    Those releases passed a configuration through JSON, and wrote text such as "1e5" without its quotes.
    """
    with suppress(ValueError):  # JSON has no form of bytes that are not UTF-8.
        if isinstance(value, dict) and isinstance(stored, dict):
            entries = {key if key in stored else _json_key(key): inner for key, inner in value.items()}
            if len(entries) == len(value):
                return {key: as_stored_through_json(inner, stored.get(key)) for key, inner in entries.items()}
        elif isinstance(value, list | tuple) and isinstance(stored, list) and len(value) == len(stored):
            return list(map(as_stored_through_json, value, stored))
        elif isinstance(value, set) and isinstance(stored, list):
            if sorted(to_jsonable_python(value), key=repr) == sorted(stored, key=repr):
                return stored
        elif stored in (to_jsonable_python(value, inf_nan_mode="null"), through_json(value)) or (
            isinstance(stored, str) and value == through_json(stored)
        ):
            return stored
    return value


def through_json(value: Any) -> Any:
    """Return the scalar that a release before format 16 read back, after it had stored ``value``."""
    with suppress(ValueError):
        value = to_jsonable_python(value, inf_nan_mode="null")
    return float(value) if isinstance(value, str) and EXPONENT.match(value) else value
