"""Refuses settings that have two readings. A stored run continues with the reading that it began with."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from inspect import Parameter
from typing import Any, Final

from pydantic import BaseModel

from hpc_fl.config.accept import SCALED_GROUP_RATES, how_to_accept
from hpc_fl.config.functions import import_function
from hpc_fl.config.run import Config
from hpc_fl.config.section import Custom
from hpc_fl.config.training import Training
from hpc_fl.core.signatures import signature
from hpc_fl.errors import ConfigError

_WORDS_FOR_FALSE: Final = frozenset(("false", "f", "no", "n", "off", "0", "none", "null"))


def require_clear_settings(config: Config) -> None:
    """Raise ConfigError if a new run would have to guess what a setting means."""
    problems = [
        *_text_for_torch(config.training),
        *_text_for_functions(config),
        *_replaced_rates(config),
    ]
    if problems:
        raise ConfigError("\n".join(problems))


def _text_for_torch(training: Training) -> Iterator[str]:
    """Yield an error for each option that says false as text, which torch would take for true."""
    sections = {
        f"optimizer_groups.{pattern}": options for pattern, options in training.optimizer_groups.items()
    }
    for key in ("optimizer", "optimizer_rest", "schedule"):
        if section := getattr(training, key):
            sections[key] = section.options()
    for key, options in sections.items():
        for name, value in options.items():
            if _says_false(value):
                yield (
                    f"training.{key}.{name}: got the text {value!r}, which torch takes for true. Write "
                    "false, null or the number without quotes."
                )


def _text_for_functions(config: Config) -> Iterator[str]:
    """Yield an error for each argument that says false as text, unless its function expects text."""
    for key, section in _custom_sections(config, ""):
        for name, value in section.args.items():
            if not _says_false(value):
                continue
            declared = _declared_type(import_function(section.name, f"{key}.name"), name)
            if "str" in declared or "Literal" in declared:
                continue
            # A word such as "none" or "no" is ordinary text, except for a switch.
            if "bool" in declared or value.casefold() == "false":
                yield (
                    f"{key}.args.{name}: got {value!r}, but text counts as true in Python. Write false "
                    f"without quotes. If {section.name} expects text, annotate its parameter {name} with str."
                )


def _custom_sections(value: object, key: str) -> Iterator[tuple[str, Custom]]:
    """Yield the sections in ``value`` that name a user's function, with their keys."""
    if isinstance(value, Custom):
        yield key, value
    elif isinstance(value, BaseModel):
        for name, inner in value:
            yield from _custom_sections(inner, f"{key}.{name}" if key else name)
    elif isinstance(value, tuple):
        for inner in value:
            yield from _custom_sections(inner, key)


def _says_false(value: object) -> bool:
    return isinstance(value, str) and value.casefold() in _WORDS_FOR_FALSE


def _declared_type(function: Callable[..., Any], name: str) -> str:
    """Return the text of a parameter's annotation, or else its default's type. It is "" without either."""
    try:
        parameters = signature(function).parameters
    except ValueError:  # A function written in C may have no signature.
        return ""
    parameter = parameters.get(name)
    if parameter is None:
        return ""
    if parameter.annotation is not Parameter.empty:
        return str(parameter.annotation)
    return "" if parameter.default is Parameter.empty else type(parameter.default).__name__


def _replaced_rates(config: Config) -> Iterator[str]:
    """Yield an error for each group whose own rate torch would replace by a schedule's ``max_lr``."""
    training = config.training
    if training.schedule is None or "max_lr" not in training.schedule.options():
        return
    if SCALED_GROUP_RATES in config.accept:
        return
    rates = {
        f"training.optimizer_groups.{pattern}": options.get("lr")
        for pattern, options in training.optimizer_groups.items()
    }
    if training.rest is not None:
        rates["training.optimizer_rest"] = training.rest.lr
    base_rate = training.optimizer.lr
    for key, rate in rates.items():
        if isinstance(rate, int | float) and rate != base_rate:
            yield (
                f"{key}.lr: got {rate:g}, but in torch, {training.schedule.name} gives all groups the same "
                f"rates. For that, set it to training.optimizer.lr, which is {base_rate:g}. Otherwise the "
                f"group trains at {rate / base_rate:g} times the scheduled rate. "
                + how_to_accept(SCALED_GROUP_RATES, config.accept)
            )
