"""Configuration from a YAML file and ``key.sub=value`` settings."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final, TypeVar, get_args

import yaml
from pydantic import BaseModel, ValidationError

from hpc_fl.config.data import with_private_partition
from hpc_fl.config.numbers import read_value
from hpc_fl.config.run import Config
from hpc_fl.config.section import expand, name_of
from hpc_fl.config.stored import upgrade_config
from hpc_fl.config.torch_names import did_you_mean
from hpc_fl.errors import ConfigError

Made = TypeVar("Made", bound=BaseModel)

DIGITS: Final = Path(__file__).with_name("digits.yaml")
"""The configuration that runs where none is given; configs/digits.yaml is a link to it."""


def load_config(path: Path | None = None, overrides: Sequence[str] = ()) -> Config:
    """Load a run's configuration from a YAML file and command-line style overrides.

    Keys that are not set have the defaults of :class:`Config`. If neither ``data`` nor ``model`` is set, they
    have the values of the digits example.

    Args:
        path: The YAML file, or None to start from the defaults.
        overrides: Settings of the form ``key.sub=value``, with values in YAML. Setting ``section.name`` to
            another component drops the previous component's keys.

    Returns:
        The validated configuration.

    Raises:
        ConfigError: If the file or a setting is invalid. The message names the key and what is allowed.

    Example:
        ```python
        config = load_config(overrides=["strategy=fedadam", "training.optimizer.lr=0.05"])
        ```
    """
    return apply_overrides({} if path is None else upgrade_config(read_yaml(path), path), overrides)


def apply_overrides(tree: dict[str, Any], overrides: Sequence[str]) -> Config:
    """Apply ``key.sub=value`` overrides to ``tree`` in place, and validate it as :func:`load_config` does."""
    for override in overrides:
        key, sign, value = override.partition("=")
        if not sign or not key:
            raise ConfigError(f"{override!r}: expected key.sub=value, e.g. training.optimizer.lr=0.05")
        _set_key(tree, key.split("."), _parse_value(value))
    if not tree.keys() & {"data", "model"}:
        example = read_yaml(DIGITS)
        tree = example | {key: _merged(example.get(key), value) for key, value in tree.items()}
    return make_config(tree)


def _parse_value(text: str) -> Any:
    """Parse an override's value as YAML. Text that is not valid YAML, such as [ab].csv, stays text."""
    try:
        return read_value(text)
    except yaml.YAMLError:
        return text


def make_config(tree: Mapping[str, Any]) -> Config:
    """Validate a nested mapping as a run's configuration.

    Args:
        tree: The keys and values, as in a YAML file. Missing keys have the defaults of :class:`Config`.

    Returns:
        The validated configuration.

    Raises:
        ConfigError: If a key, a value or a combination of options is invalid.

    Example:
        ```python
        config = make_config({"rounds": 10, "strategy": {"name": "fedprox", "mu": 0.1}})
        ```
    """
    return with_private_partition(make_section(Config, upgrade_config(tree)))


def make_section(kind: type[Made], tree: Mapping[str, Any]) -> Made:
    """Validate a nested mapping as a section of class ``kind``, or raise :class:`ConfigError`."""
    try:
        return kind.model_validate(tree)
    except ValidationError as error:
        raise ConfigError(_explain(error, kind)) from error


def dump_config(config: Config) -> str:
    """Serialise a configuration as YAML, with every default filled in.

    Args:
        config: The configuration.

    Returns:
        YAML text that :func:`load_config` reads back to an equal configuration.
    """
    dumper = yaml.CSafeDumper if yaml.__with_libyaml__ else yaml.SafeDumper
    return yaml.dump(config.model_dump(mode="json"), Dumper=dumper, sort_keys=False)


def read_yaml(path: Path) -> dict[str, Any]:
    """Read a YAML file whose top level is a mapping, or raise :class:`ConfigError`."""
    try:
        tree = read_value(path.read_text())
    except OSError as error:
        raise ConfigError(
            f"{path}: cannot be read ({error.strerror}); give the path of a YAML file"
        ) from error
    except yaml.YAMLError as error:
        where = " ".join(str(error).split())
        raise ConfigError(f"{path}: not YAML: {where}") from error
    if tree is None:
        return {}
    if not isinstance(tree, dict):
        raise ConfigError(f"{path}: got a {type(tree).__name__}, expected keys and values at the top level")
    return tree


def _set_key(tree: dict[str, Any], path: Sequence[str], value: Any) -> None:
    *sections, last = path
    for section in sections:
        inner = tree.get(section)
        if isinstance(inner, str):
            inner = {"name": inner}
        tree[section] = inner = dict(inner) if isinstance(inner, dict) else {}
        tree = inner
    if last == "name" and sections and tree.get("name") not in (None, value):
        tree.clear()
    tree[last] = value


def _merged(before: Any, value: Any) -> Any:
    """Merge ``value`` into ``before`` recursively, or replace ``before`` if it names another component."""
    before = expand(before)
    if not (isinstance(before, dict) and isinstance(value, dict)):
        return value
    if value.get("name", before.get("name")) != before.get("name"):
        return value
    return before | {key: _merged(before.get(key), inner) for key, inner in value.items()}


def _explain(error: ValidationError, root: type[BaseModel]) -> str:
    """Format validation errors, one line each: the key, its value, what is allowed and a suggestion."""
    return "\n".join(dict.fromkeys(_explain_one(item, root) for item in error.errors(include_url=False)))


def _explain_one(item: Any, root: type[BaseModel]) -> str:
    (path, section), kind = _locate_key(item["loc"], root), item["type"]
    if kind == "extra_forbidden":
        known = list(section.model_fields)
        hint = did_you_mean(str(item["loc"][-1]), known)
        return f"{path}: unknown key; allowed here: {', '.join(known)}{hint}"
    if kind in ("union_tag_invalid", "union_tag_not_found"):
        given = item["input"].get("name") if isinstance(item["input"], dict) else item["input"]
        known = [tag.strip("'") for tag in item["ctx"]["expected_tags"].split(", ") if tag != "'custom'"]
        return (
            f"{path}.name: got {given!r}, expected one of {', '.join(known)}{did_you_mean(str(given), known)}"
        )
    if kind == "missing":
        return f"{path}: missing; this key is needed"
    message = str(item["msg"]).removeprefix("Value error, ")
    if not path:
        return message  # a compatibility check: the message names the keys itself
    if kind == "value_error":
        return f"{path}: {message}"
    expected = re.sub(
        "^Input should be (a valid )?|, unable to parse string as an? (integer|number)", "", message
    )
    return f"{path}: got {item['input']!r}, expected {expected}"


def _locate_key(loc: Sequence[str | int], root: type[BaseModel]) -> tuple[str, type[BaseModel]]:
    """Return the dotted key for a pydantic error location, and the section class that holds the key.

    Pydantic inserts component names and union member types into ``loc``. They are dropped from the key.
    """
    path: list[str] = []
    members: dict[str, type[BaseModel]] = {}
    holder = section = root
    for part in map(str, loc):
        if part in members:
            section, members = members[part], {}
        elif not part.startswith(("literal[", "function-", "constrained-")):
            path.append(part)
            holder = section
            if part in section.model_fields:
                members = {name_of(one): one for one in sections_in(section.model_fields[part].annotation)}
                section = next(iter(members.values()), section)
    return ".".join(path), holder


def sections_in(annotation: Any) -> Iterator[type[BaseModel]]:
    """Yield the section classes within a type annotation, looking inside unions and ``Annotated``."""
    if isinstance(annotation, type) and issubclass(annotation, BaseModel):
        yield annotation
    for inner in get_args(annotation):
        yield from sections_in(inner)
