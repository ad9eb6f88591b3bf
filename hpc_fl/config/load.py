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
from hpc_fl.config.torch_names import nearest
from hpc_fl.errors import ConfigError

Made = TypeVar("Made", bound=BaseModel)

DIGITS: Final = Path(__file__).with_name("digits.yaml")
"""The configuration that runs where none is given; configs/digits.yaml is a link to it."""


def load_config(path: Path | None = None, overrides: Sequence[str] = ()) -> Config:
    """The configuration of a run: the keys of the file, if there is one, then the overrides.

    Overrides are ``training.optimizer.lr=0.05``, their values in YAML. Keys that are not set have the
    defaults of :class:`Config`; where neither ``data`` nor ``model`` is set, those of the digits example.
    Setting ``section.name`` to another component drops the keys that belonged to the one before. Raises
    :class:`ConfigError` naming the key, what was given, what is allowed.
    """
    return change({} if path is None else upgrade_config(read_yaml(path), path), overrides)


def change(tree: dict[str, Any], overrides: Sequence[str]) -> Config:
    """The configuration that ``tree`` describes after ``overrides``; see :func:`load_config`."""
    for override in overrides:
        key, sign, value = override.partition("=")
        if not sign or not key:
            raise ConfigError(f"{override!r}: expected key.sub=value, e.g. training.optimizer.lr=0.05")
        _set(tree, key.split("."), _value(value))
    if not tree.keys() & {"data", "model"}:
        example = read_yaml(DIGITS)
        tree = example | {key: _merged(example.get(key), value) for key, value in tree.items()}
    return make_config(tree)


def _value(text: str) -> Any:
    """What YAML makes of it, or the text itself where that is none, as a comma or [ab].csv."""
    try:
        return read_value(text)
    except yaml.YAMLError:
        return text


def make_config(tree: Mapping[str, Any]) -> Config:
    """The configuration that a nested mapping describes. Raises :class:`ConfigError`."""
    return with_private_partition(make_section(Config, upgrade_config(tree)))


def make_section(kind: type[Made], tree: Mapping[str, Any]) -> Made:
    """A section of this kind, as a nested mapping describes it. Raises :class:`ConfigError`."""
    try:
        return kind.model_validate(tree)
    except ValidationError as error:
        raise ConfigError(_explain(error, kind)) from error


def dump_config(config: Config) -> str:
    """The resolved configuration as YAML; :func:`load_config` reads it back to an equal one."""
    dumper = yaml.CSafeDumper if yaml.__with_libyaml__ else yaml.SafeDumper
    return yaml.dump(config.model_dump(mode="json"), Dumper=dumper, sort_keys=False)


def read_yaml(path: Path) -> dict[str, Any]:
    """The keys and values of a YAML file. Raises :class:`ConfigError` where it cannot be read as such."""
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


def _set(tree: dict[str, Any], path: Sequence[str], value: Any) -> None:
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
    """``value`` in place of ``before``, whose other keys stay unless it names another component."""
    before = expand(before)
    if not (isinstance(before, dict) and isinstance(value, dict)):
        return value
    if value.get("name", before.get("name")) != before.get("name"):
        return value
    return before | {key: _merged(before.get(key), inner) for key, inner in value.items()}


def _explain(error: ValidationError, root: type[BaseModel]) -> str:
    """One line for each mistake: the key, what was given, what is allowed, the nearest name."""
    return "\n".join(dict.fromkeys(_line(item, root) for item in error.errors(include_url=False)))


def _line(item: Any, root: type[BaseModel]) -> str:
    (path, section), kind = _place(item["loc"], root), item["type"]
    if kind == "extra_forbidden":
        known = list(section.model_fields)
        return f"{path}: unknown key; allowed here: {', '.join(known)}{nearest(str(item['loc'][-1]), known)}"
    if kind in ("union_tag_invalid", "union_tag_not_found"):
        given = item["input"].get("name") if isinstance(item["input"], dict) else item["input"]
        known = [tag.strip("'") for tag in item["ctx"]["expected_tags"].split(", ") if tag != "'custom'"]
        return f"{path}.name: got {given!r}, expected one of {', '.join(known)}{nearest(str(given), known)}"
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


def _place(loc: Sequence[str | int], root: type[BaseModel]) -> tuple[str, type[BaseModel]]:
    """The dotted path of the key that ``loc`` names under ``root``, and the section in which this key stands.

    Where a key holds one of several components, pydantic puts the component's name behind the key, and the
    type where there is a choice of types; nobody has written these.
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
    """The section classes within a (possibly annotated, possibly union) type."""
    if isinstance(annotation, type) and issubclass(annotation, BaseModel):
        yield annotation
    for inner in get_args(annotation):
        yield from sections_in(inner)
