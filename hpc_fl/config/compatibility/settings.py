"""Find the options that a configuration sets.

An option is a dotted key that differs from its default, such as ``training.dp``, or one value of a key in
``CHOICES``, such as ``strategy=fedavg``. Modes and privacy features list the options that they support.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from hpc_fl.config.modes import Mode
from hpc_fl.config.options import CHOICES, EXACT, PARAMETERS, UNRESTRICTED
from hpc_fl.config.schema import RunSchema
from hpc_fl.config.section import Custom, Named, Section
from hpc_fl.config.values import yaml_values

_OWNERS: Final = {key: option for option, keys in PARAMETERS.items() for key in keys}
"""For each key that only tunes an option, that option."""
_CLASSIFIED: Final = UNRESTRICTED.union(_OWNERS, *(mode.options for mode in Mode))


@dataclass(frozen=True)
class Setting:
    """An ``option`` that is set, with the ``key`` and the ``value`` that set it."""

    option: str
    key: str
    value: object

    def __str__(self) -> str:
        """Return the beginning of an error message, such as ``strategy.name: got 'fedavg'``."""
        return f"{self.key}: got {show(self.value)}"


def show(value: object) -> str:
    """Format a value for an error message, close to how it is written in a configuration file."""
    if isinstance(value, Named):
        return repr(value.name)
    if isinstance(value, Section):
        return str(yaml_values(value.model_dump(exclude_unset=True)))
    if value is None or isinstance(value, bool):
        return "null" if value is None else str(value).lower()
    return repr(list(value) if isinstance(value, tuple) else value)


def restricted_settings(config: RunSchema) -> list[Setting]:
    """Return the settings of ``config`` that its mode and its privacy features have to support."""
    inactive = UNRESTRICTED | {"parallel.stages"}  # Several keys can imply stages, so they are added below.
    if config.timing is None:  # `simulate` with only an attack leaves the clock alone.
        inactive |= {"simulate"}
    if not config.exchange.exact:  # An empty list only switches the default off.
        inactive |= EXACT

    settings = [setting for setting in _walk(config, "") if setting.option not in inactive]
    if config.parallel.total > 1:
        settings.append(Setting("parallel.stages", "parallel.stages", config.parallel.total))
    return settings


def _walk(section: Section, prefix: str) -> Iterator[Setting]:
    """Yield the settings of a section and of its subsections, whose keys start with ``prefix``."""
    for name, field in type(section).model_fields.items():
        key = prefix + name
        value = getattr(section, name)
        if isinstance(section, Named) and key not in _CLASSIFIED:
            continue  # An argument of a component belongs to the component.

        if field.default_factory is None:
            default = field.default
        else:
            default = field.get_default(call_default_factory=True)
        # A section that is always present, such as `training`, is no option itself. Only its keys are.
        only_groups_keys = isinstance(default, Section) and not isinstance(default, Named)
        if key in CHOICES:
            chosen = value if isinstance(value, tuple) else (value,)
            yield from (_choice(key, choice) for choice in chosen if choice is not None)
        elif value != default and not only_groups_keys:
            yield Setting(_OWNERS.get(key, key), key, value)
        if isinstance(value, Section):
            yield from _walk(value, f"{key}.")


def _choice(key: str, value: Named | str) -> Setting:
    """Return the setting ``key=name`` for a chosen component, where the user's own code is "custom"."""
    if isinstance(value, str):
        name = value
    elif isinstance(value, Custom):
        name = "custom"
    else:
        name = value.name
    shown_key = f"{key}.name" if key in ("strategy", "cohort") else key
    return Setting(f"{key}={name}", shown_key, value)
