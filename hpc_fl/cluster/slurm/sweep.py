"""The runs of a sweep: every combination of the values that ``--array`` gives."""

import itertools
import json
import math
import re
import shlex
from dataclasses import dataclass
from typing import Any, Final

import yaml

from hpc_fl.config.values import write_value
from hpc_fl.config.yaml_limits import YamlLimitError
from hpc_fl.config.yaml_loader import NumberWithText, convert_exponents, read_value
from hpc_fl.errors import ConfigError

_RANGE: Final = re.compile(r"(-?\d+)\.\.(-?\d+)")
_AT_ONCE: Final = re.compile(r"%([1-9]\d*)")
_WORD: Final = re.compile(r"""(?:\\.|'[^']*'|"(?:\\.|[^"\\])*"|\S)+""")
_SCALAR: Final = r"""[^\s,'"\\{}\[\]]+"""
_AXIS_OF_SCALARS: Final = re.compile(rf"""[\w.]+=(?:(["']?){_SCALAR}\1(?:,|$))+""")
_UNSAFE_IN_NAME: Final = re.compile(r"[^\w,.+-]+")
"""Characters to replace in folder names. They include "=", which a command line would read as a setting."""
_NAME_LENGTH: Final = 120
_MOST_RUNS: Final = 100_000
_EXAMPLE: Final = "expected e.g. 'seed=0..4 exchange.codec=fourbit,onebit %8'"


@dataclass(frozen=True)
class SweepTask:
    """One run of a sweep: its folder's name after the number, and its ``key.sub=value`` overrides."""

    label: str
    settings: tuple[str, ...]


@dataclass(frozen=True)
class Sweep:
    """The runs of a sweep. `at_once` limits how many execute at the same time; None sets no limit."""

    tasks: tuple[SweepTask, ...]
    at_once: int | None = None


def read_sweep(text: str) -> Sweep:
    """Parse an ``--array`` value into the grid of runs that it describes.

    ``seed=0..4 exchange.codec=fourbit,bf16 %8`` gives 10 runs, 8 at a time. Values are comma-separated YAML,
    and ``a..b`` is an inclusive integer range. The last key varies fastest. Raises ConfigError if the text is
    invalid.
    """
    try:
        words = shlex.split(_WORD.sub(_keeping_quotes, text))
    except ValueError as error:
        raise ConfigError(f"--array: got {text!r} ({error}); {_EXAMPLE}") from error
    limits = [match[1] for word in words if (match := _AT_ONCE.fullmatch(word))]
    axes = dict(_parse_axis(word) for word in words if not _AT_ONCE.fullmatch(word))
    # A repeated key leaves fewer axes than words.
    if not axes or len(axes) + len(limits) != len(words) or len(limits) > 1:
        raise ConfigError(f"--array: got {text!r}; {_EXAMPLE}, each key once")
    _require_few_runs(math.prod(map(len, axes.values())))

    tasks = []
    for values in itertools.product(*axes.values()):
        pairs = list(zip(axes, values, strict=True))
        name = _UNSAFE_IN_NAME.sub("_", ",".join(f"{key}-{_label(value)}" for key, value in pairs))
        settings = tuple(f"{key}={write_value(value)}" for key, value in pairs)
        tasks.append(SweepTask(name[:_NAME_LENGTH], settings))
    return Sweep(tuple(tasks), int(limits[0]) if limits else None)


def _keeping_quotes(word: re.Match[str]) -> str:
    """Protect quotes that hold no space or comma. They can only mean that a value is text, as in "007"."""
    return shlex.quote(word[0]) if _AXIS_OF_SCALARS.fullmatch(word[0]) else word[0]


def _require_few_runs(runs: int) -> None:
    if runs > _MOST_RUNS:
        raise ConfigError(
            f"--array: gives {runs:,} runs, more than the limit of {_MOST_RUNS:,}; split the sweep"
        )


def _parse_axis(word: str) -> tuple[str, list[Any]]:
    """Parse ``key=a,b,c`` or ``key=first..last`` into the key and its values."""
    key, sign, text = word.partition("=")
    if not (key and sign and text):
        raise ConfigError(f"--array: got {word!r}; {_EXAMPLE}")
    if bounds := _RANGE.fullmatch(text):
        first = int(bounds[1])
        last = int(bounds[2])
        _require_few_runs(last + 1 - first)
        values: list[Any] = list(range(first, last + 1))
    else:
        try:
            values = read_value(f"[{text}]")
        except YamlLimitError as error:
            raise ConfigError(f"--array: {key}: cannot be read: {error}") from error
        except yaml.YAMLError as error:
            raise ConfigError(
                f"--array: {key}: {text!r} are not YAML values with commas between them"
            ) from error
    if not values:
        raise ConfigError(f"--array: {key}: {text!r} has no values; a range goes up, as in 0..4")
    if len({write_value(convert_exponents(value, float)) for value in values}) < len(values):
        raise ConfigError(
            f"--array: {key}: {text!r} has a value twice, which would be the same run; give each once"
        )
    return key, values


def _label(value: Any) -> str:
    if isinstance(value, NumberWithText):
        return value.text
    try:
        return value if isinstance(value, str) else json.dumps(value)
    except TypeError:  # Only YAML has dates, sets and bytes.
        return write_value(value)
