"""Check the options that are set against the allow-lists of the mode and of the privacy features."""

from __future__ import annotations

from collections.abc import Iterator

from hpc_fl.config.compatibility.protections import PROTECTIONS
from hpc_fl.config.compatibility.settings import Setting, restricted_settings
from hpc_fl.config.modes import DECLARATIONS, Mode
from hpc_fl.config.options import UNRESTRICTED, Options
from hpc_fl.config.schema import RunSchema


def check_support(config: RunSchema) -> Iterator[str]:
    """Yield an error for each option that the mode, or a privacy feature in use, does not declare."""
    settings = restricted_settings(config)
    mode = config.mode
    for setting in settings:
        if setting.option not in mode.options:
            yield (
                f"{setting} with {_selection(config)}, but {mode} mode does not implement it: "
                f"{DECLARATIONS[mode].summary}. {_remedy(setting, mode.options)}{_other_modes(setting)}."
            )

    in_use = {setting.option for setting in settings}
    for protection in PROTECTIONS:
        if protection.option not in in_use:
            continue
        for setting in settings:
            if setting.option not in protection.options and setting.option != protection.option:
                key = protection.option.replace("=", ": ")
                yield (
                    f"{setting} with {key}, but {protection.title} cannot be combined with it: "
                    f"{protection.reasons.get(setting.option, protection.requirement)}. "
                    f"{_remedy(setting, protection.options & mode.options)}, or remove {key}."
                )


def _selection(config: RunSchema) -> str:
    """Name the settings by which ``config`` selects its mode."""
    cohort = config.cohort
    mode = config.mode
    if mode is Mode.GOSSIP and config.exchange.topology is not None:
        return f"exchange.topology: {config.exchange.topology.name}"
    if mode in (Mode.VERTICAL, Mode.STREAMING, Mode.OVERLAP):
        return DECLARATIONS[mode].selected_by

    # The remaining modes also exist in virtual time, which `simulate` selects.
    if config.keeps_pace != "synchronous":
        chosen = f"strategy: {config.strategy.name}" if config.pace is None else f"pace: {config.keeps_pace}"
    elif cohort.late == "next":
        chosen = "cohort.late: next"
    elif cohort.first or cohort.within:
        chosen = f"cohort.first: {cohort.first}" if cohort.first else f"cohort.within: {cohort.within}"
    else:
        chosen = "pace: synchronous"
    return f"{chosen} and simulate" if mode.virtual_time else chosen


def _remedy(setting: Setting, allowed: Options) -> str:
    """Say how to take back ``setting``, naming the other values of its key that are allowed."""
    # A choice is written key=value. For any other option, partition() finds no "=".
    key, is_choice, _ = setting.option.partition("=")
    options = sorted(allowed | UNRESTRICTED)
    values = [option.partition("=")[2] for option in options if option.startswith(f"{key}=")]
    others = [value for value in values if value != "custom"]
    if not (is_choice and others):
        return f"Remove {setting.key}"
    one_of = "one of " if len(others) > 1 else ""
    return f"Set {key} to {one_of}{', '.join(others)}"


def _other_modes(setting: Setting) -> str:
    """Return the end of a message that suggests modes which implement ``setting``, or "" if none does."""
    modes = [mode for mode in Mode if setting.option in mode.options]
    if not modes:
        return ""
    if len(modes) > 2:
        return f", or use a mode that implements it ({', '.join(modes)}; see docs/reference/compatibility.md)"
    return f", or use {modes[0]} mode ({DECLARATIONS[modes[0]].selected_by})"
