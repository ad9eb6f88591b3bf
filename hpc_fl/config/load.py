"""Configuration from a YAML file and ``key.sub=value`` settings."""

from __future__ import annotations

import logging
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import yaml
from pydantic import BaseModel, ValidationError

from hpc_fl.config.data import DIVISION, Files, Npz, unset_division, with_private_partition
from hpc_fl.config.functions import search_first
from hpc_fl.config.hints import key_hint, value_hint
from hpc_fl.config.overrides import overridden
from hpc_fl.config.run import Config
from hpc_fl.config.section import Custom, expand, name_of, sections_in
from hpc_fl.config.stored import upgrade_config
from hpc_fl.config.torch_names import then_allowed
from hpc_fl.config.values import write_value, write_yaml
from hpc_fl.config.yaml_limits import MAX_DEPTH, MAX_SIZE, YamlLimitError
from hpc_fl.config.yaml_loader import read_value
from hpc_fl.core.text_input import decode
from hpc_fl.errors import ConfigError, few

DIGITS: Final = Path(__file__).with_name("digits.yaml")
"""The configuration that runs where none is given; configs/digits.yaml is a link to it."""
_MOST_ERRORS: Final = 20
_LONGEST_QUOTE: Final = 400

logger = logging.getLogger(__name__)


def load_config(path: Path | str | None = None, overrides: Sequence[str] = ()) -> Config:
    """Load a run's configuration from a YAML file and command-line style overrides.

    Keys that are not set have the defaults of :class:`Config`. If neither ``data`` nor ``model`` is set, they
    have the values of the digits example. The folder ``pythonpath`` is put first on ``sys.path``. In a file,
    it is relative to that file.

    Args:
        path: The YAML file, or None to start from the defaults.
        overrides: Settings of the form ``key.sub=value``, with values in YAML. Setting ``section.name`` to
            another component drops the previous component's keys, which the run then lists.

    Returns:
        The validated configuration.

    Raises:
        ConfigError: If the file or a setting is invalid. The message names the key and what is allowed.

    Example:
        ```python
        config = load_config(overrides=["strategy=fedadam", "training.optimizer.lr=0.05"])
        ```
    """
    tree = {} if path is None else read_config_file(Path(path))
    return apply_overrides(tree, overrides)


def read_config_file(file: Path) -> dict[str, Any]:
    """Return the keys of a run's YAML file in today's format, with ``pythonpath`` as an absolute path."""
    tree = upgrade_config(read_yaml(file), file)
    if isinstance(tree.get("pythonpath"), str):
        tree["pythonpath"] = str((file.resolve().parent / tree["pythonpath"]).resolve())
    return tree


def apply_overrides(tree: dict[str, Any], overrides: Sequence[str]) -> Config:
    """Validate a copy of ``tree`` with ``key.sub=value`` overrides, as :func:`load_config` does."""
    tree, origin = overridden(tree, [parse_override(override) for override in overrides], _on_digits)
    config = _on_digits(tree).with_origin(origin)
    search_first(config.pythonpath)
    return config


def _on_digits(tree: dict[str, Any]) -> Config:
    """Validate ``tree``, on top of the digits example if it has neither data nor a model."""
    if not tree.keys() & {"data", "model"}:
        # The example divides its data as the defaults do. Data from Python may come divided already.
        example = {key: value for key, value in read_yaml(DIGITS).items() if key not in DIVISION}
        tree = example | {key: _merged(example.get(key), value) for key, value in tree.items()}
    return make_config(tree)


def parse_override(override: str) -> tuple[str, Any]:
    """Return the dotted key and the value of a ``key.sub=value`` setting, or raise :class:`ConfigError`."""
    key, sign, value = override.partition("=")
    if not sign or not key:
        raise ConfigError(f"{override!r}: expected key.sub=value, e.g. training.optimizer.lr=0.05")
    if key.count(".") >= MAX_DEPTH:
        raise ConfigError(f"{_shortened(key)}: a key has at most {MAX_DEPTH} parts")
    return key, _parse_value(key, value)


def _parse_value(key: str, text: str) -> Any:
    """Parse an override's value as YAML. Text that is not valid YAML, such as [ab].csv, stays text."""
    try:
        return _read(text, key, unique_keys=False)
    except yaml.YAMLError:
        return text


def make_config(tree: Mapping[str, Any], overrides: Sequence[str] = ()) -> Config:
    """Validate a nested mapping as a run's configuration.

    Args:
        tree: The keys and values, as in a YAML file. Missing keys have the defaults of :class:`Config`.
        overrides: Settings of the form ``key.sub=value``, as for :func:`load_config`.

    Returns:
        The validated configuration.

    Raises:
        ConfigError: If a key, a value or a combination of options is invalid.

    Example:
        ```python
        config = make_config({"rounds": 10, "strategy": {"name": "fedprox", "mu": 0.1}})
        ```
    """
    if overrides:
        tree, origin = overridden(tree, [parse_override(override) for override in overrides], make_config)
        return make_config(tree).with_origin(origin)
    return with_private_partition(make_section(Config, upgrade_config(tree)))


def make_section[Model: BaseModel](kind: type[Model], tree: Mapping[str, Any]) -> Model:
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
    return write_yaml(config.tree())


def dump_settings(config: Config) -> str:
    """Serialise a configuration for a later job, without the defaults that it may replace."""
    # The user's own data may decide the partition and the number of parties, unless those are written out.
    open_keys = unset_division(config) if isinstance(config.data, Custom | Files | Npz) else ()
    return write_yaml({key: value for key, value in config.tree().items() if key not in open_keys})


def pack_sections(config: Config) -> dict[str, str]:
    """Return the YAML text of each top-level key, for a file or a message in JSON."""
    return {key: write_value(value) for key, value in config.tree().items()}


def unpack_sections(packed: Mapping[str, Any]) -> dict[str, Any]:
    """Return the nested keys that :func:`pack_sections` has written."""
    return {key: _parse_value(key, text) if isinstance(text, str) else text for key, text in packed.items()}


def read_yaml(path: Path, *, unique_keys: bool = False) -> dict[str, Any]:
    """Read a YAML file whose top level is a mapping, as :func:`parse_yaml` reads text."""
    return parse_yaml(yaml_text(path), path, unique_keys=unique_keys)


def yaml_text(path: Path) -> str:
    """Return the text of a YAML file in UTF-8.

    Raises:
        ConfigError: If the file cannot be read, is too large, or has another encoding.
    """
    try:
        with path.open("rb") as file:
            content = file.read(MAX_SIZE + 1)
    except OSError as error:
        raise ConfigError(
            f"{path}: cannot be read ({error.strerror}); give the path of a YAML file"
        ) from error
    if len(content) > MAX_SIZE:
        raise ConfigError(f"{path}: is larger than the limit of {MAX_SIZE >> 20} MiB for a YAML file")
    try:
        return decode(content)
    except UnicodeError as error:
        raise ConfigError(f"{path}: {error}") from None


def parse_yaml(text: str, source: object, *, unique_keys: bool = False) -> dict[str, Any]:
    """Parse YAML text whose top level is a mapping. The text may come from an untrusted source.

    Args:
        text: The YAML text.
        source: Where the text comes from, for messages.
        unique_keys: Whether a repeated key is an error. Otherwise its last value counts, with a warning.

    Raises:
        ConfigError: If the text is not such YAML, or exceeds a limit of :mod:`hpc_fl.config.yaml_limits`.
    """
    try:
        tree = _read(text, source, unique_keys=unique_keys)
    except yaml.YAMLError as error:
        raise ConfigError(f"{source}: not YAML: {_shortened(' '.join(str(error).split()))}") from error
    if tree is None:
        return {}
    if not isinstance(tree, dict):
        raise ConfigError(f"{source}: got a {type(tree).__name__}, expected keys and values at the top level")
    return tree


def _read(text: str, source: object, *, unique_keys: bool) -> Any:
    """Parse YAML and report repeated keys and exceeded limits. Syntax errors are left to the caller."""
    repeated: list[str] = []
    try:
        value = read_value(text, repeated.append)
    except YamlLimitError as error:
        raise ConfigError(f"{source}: cannot be read: {error}") from error
    if repeated and unique_keys:
        raise ConfigError(f"{source}: {few(repeated, 3)}; give each key once")
    if repeated:
        logger.warning("%s: %s; only the last value counts", source, few(repeated, 3))
    return value


def _merged(before: Any, value: Any) -> Any:
    """Merge ``value`` into ``before`` recursively, or replace ``before`` if it names another component."""
    before = expand(before)
    if not (isinstance(before, dict) and isinstance(value, dict)):
        return value
    if value.get("name", before.get("name")) != before.get("name"):
        return value
    return before | {key: _merged(before.get(key), inner) for key, inner in value.items()}


def _explain(error: ValidationError, root: type[BaseModel]) -> str:
    """Format validation errors, one line each: the key, its value, a suggestion and what is allowed."""
    items = error.errors(include_url=False)
    lines = list(dict.fromkeys(_explain_one(item, root) for item in items[:_MOST_ERRORS]))
    if len(items) > _MOST_ERRORS:
        lines.append(f"and {len(items) - _MOST_ERRORS:,} more errors")
    return "\n".join(lines)


def _shortened(text: str) -> str:
    half = _LONGEST_QUOTE // 2
    return text if len(text) <= _LONGEST_QUOTE else f"{text[:half]} ... {text[-half:]}"


def _explain_one(item: Any, root: type[BaseModel]) -> str:
    """Return the line for one entry of pydantic's ``ValidationError.errors()``."""
    path, section = _locate_key(item["loc"], root)
    kind = item["type"]

    # An unknown key, an unknown component or a missing key.
    if kind == "extra_forbidden":
        known = list(section.model_fields)
        hint = key_hint(root, path, known)
        return then_allowed(f"{path}: unknown key{hint}", "; ", f"allowed here: {', '.join(known)}")
    if kind in ("union_tag_invalid", "union_tag_not_found"):
        given = item["input"].get("name") if isinstance(item["input"], dict) else item["input"]
        known = [tag.strip("'") for tag in item["ctx"]["expected_tags"].split(", ") if tag != "'custom'"]
        hint = value_hint(root, path, _shortened(str(given)), known)
        problem = f"{path}.name: got {_shortened(repr(given))}{hint}"
        return then_allowed(problem, ", ", f"expected one of {', '.join(known)}")
    if kind == "missing":
        return f"{path}: missing; this key is needed"

    # A validator's own message.
    message = str(item["msg"]).removeprefix("Value error, ")
    if not path:
        return message  # a compatibility check: the message names the keys itself
    if kind == "value_error":
        return f"{path}: {message}"

    # A value of the wrong type or range: pydantic's message says what is expected.
    expected = re.sub(
        "^Input should be (a valid )?|, unable to parse string as an? (integer|number)", "", message
    )
    problem = f"{path}: got {_shortened(repr(item['input']))}"
    if kind == "string_pattern_mismatch":  # The last part of a list's entry is its index.
        field_name = path.rstrip(".0123456789").rpartition(".")[2]
        field = section.model_fields.get(field_name)
        if field and field.description:  # The description says in words what the pattern allows.
            expected = field.description
    elif kind in ("literal_error", "model_type") and isinstance(item["input"], str):
        allowed_values = re.findall("'(.+?)'", expected)  # pydantic's message has them in quotes
        problem += value_hint(root, path, _shortened(item["input"]), allowed_values)
    return then_allowed(problem, ", ", f"expected {expected}")


def _locate_key(loc: Sequence[str | int], root: type[BaseModel]) -> tuple[str, type[BaseModel]]:
    """Return the dotted key for a pydantic error location, and the section class that holds the key.

    Pydantic inserts component names and union member types into ``loc``. They are dropped from the key.
    """
    path: list[str] = []
    members: dict[str, type[BaseModel]] = {}  # the components that the last key can select, by name
    holder = section = root  # `holder` has the last key, and `section` would have the next.
    for part in map(str, loc):
        if part in members:  # A component's name only says which class the next key belongs to.
            section = members[part]
            members = {}
        elif not part.startswith(("literal[", "function-", "constrained-")):
            path.append(part)
            holder = section
            if part in section.model_fields:
                annotation = section.model_fields[part].annotation
                members = {name_of(member): member for member in sections_in(annotation)}
                section = next(iter(members.values()), section)
    return _shortened(".".join(path)), holder
