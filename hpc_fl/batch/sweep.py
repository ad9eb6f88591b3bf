"""The runs of a sweep: every combination of the values that ``--array`` gives."""

import itertools
import json
import re
import shlex
from dataclasses import dataclass
from typing import Any, Final

import yaml

from hpc_fl.config.numbers import Written, read_value
from hpc_fl.errors import ConfigError

_RANGE: Final = re.compile(r"(-?\d+)\.\.(-?\d+)")
_AT_ONCE: Final = re.compile(r"%([1-9]\d*)")
_ODD: Final = re.compile(r"[^\w,.+-]+")
"""No equals sign either: on a command line that would be a setting."""
_NAME_LENGTH: Final = 120
_EXAMPLE: Final = "expected e.g. 'seed=0..4 exchange.codec=topk,onebit %8'"


@dataclass(frozen=True)
class SweepTask:
    """A run of the sweep: its settings, ``key.sub=value``, and the name of its folder."""

    name: str
    settings: tuple[str, ...]


@dataclass(frozen=True)
class Sweep:
    """``at_once``: so many runs at most side by side; None: as many as Slurm finds room for."""

    tasks: tuple[SweepTask, ...]
    at_once: int | None = None


ALONE: Final = Sweep((SweepTask("", ()),))
"""A single run, without a folder of its own within that of the job."""


def read_sweep(text: str) -> Sweep:
    """The sweep that ``seed=0..4 exchange.codec=topk,onebit %8`` describes: 10 runs, 8 at once.

    Values stand between commas, in YAML; ``a..b`` are the whole numbers from a to b. The last key changes
    fastest. Raises ConfigError.
    """
    try:
        words = shlex.split(text)
    except ValueError as error:
        raise ConfigError(f"--array: got {text!r} ({error}); {_EXAMPLE}") from error
    limits = [found[1] for word in words if (found := _AT_ONCE.fullmatch(word))]
    axes = dict(_axis(word) for word in words if not _AT_ONCE.fullmatch(word))
    if not axes or len(axes) + len(limits) != len(words) or len(limits) > 1:
        raise ConfigError(f"--array: got {text!r}; {_EXAMPLE}, each key once")
    tasks = []
    for number, values in enumerate(itertools.product(*axes.values())):
        pairs = list(zip(axes, values, strict=True))
        name = _ODD.sub("_", ",".join(f"{key}-{_shown(value)}" for key, value in pairs))
        settings = tuple(f"{key}={_setting(value)}" for key, value in pairs)
        tasks.append(SweepTask(f"{number}-{name}"[:_NAME_LENGTH], settings))
    return Sweep(tuple(tasks), int(limits[0]) if limits else None)


def _axis(word: str) -> tuple[str, list[Any]]:
    key, sign, text = word.partition("=")
    if not (key and sign and text):
        raise ConfigError(f"--array: got {word!r}; {_EXAMPLE}")
    if found := _RANGE.fullmatch(text):
        first, last = int(found[1]), int(found[2])
        values: list[Any] = list(range(first, last + 1))
    else:
        try:
            values = read_value(f"[{text}]")
        except yaml.YAMLError as error:
            raise ConfigError(
                f"--array: {key}: {text!r} are not YAML values with commas between them"
            ) from error
    if not values:
        raise ConfigError(f"--array: {key}: {text!r} has no values; a range goes up, as in 0..4")
    if len({json.dumps(value) for value in values}) < len(values):
        raise ConfigError(
            f"--array: {key}: {text!r} has a value twice, which would be the same run; give each once"
        )
    return key, values


def _shown(value: Any) -> str:
    return value if isinstance(value, str) else _setting(value)


def _setting(value: Any) -> str:
    """A value as YAML on one line."""
    return value.text if isinstance(value, Written) else json.dumps(value)
