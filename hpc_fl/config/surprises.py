"""Warnings about valid settings that do something else than a user of PyTorch would expect."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from hpc_fl.config.run import Config
from hpc_fl.config.training import Training

_ABSOLUTE_RATES: Final = ("eta_min", "base_lr", "max_lr")
"""The arguments of torch's schedules that are learning rates, and not factors of a group's own rate."""


def setting_warnings(config: Config) -> Iterator[str]:
    """Yield the warnings for a configuration as the user made it, before its defaults are written out."""
    yield from config.origin.warnings
    yield from _scaled_groups(config.training)
    schedule = config.training.schedule
    if schedule is not None and schedule.cycles_momentum and config.forbids_momentum:
        yield (
            f"training.schedule: {schedule.name} does not cycle the momentum as it does in torch, because "
            f"{config.forbids_momentum} needs steps without momentum. Set "
            "training.schedule.cycle_momentum=false."
        )


def _other_rates(training: Training) -> dict[str, float]:
    """Return the rates that differ from ``training.optimizer.lr``, by the group that has them."""
    rates = {
        f"the group {pattern!r}": options.get("lr") for pattern, options in training.optimizer_groups.items()
    }
    if training.rest is not None:
        rates["training.optimizer_rest"] = training.rest.lr
    return {
        group: rate
        for group, rate in rates.items()
        if isinstance(rate, int | float) and rate != training.optimizer.lr
    }


def _scaled_groups(training: Training) -> Iterator[str]:
    """Yield a warning for each group whose own rate also scales a schedule's absolute rates."""
    options = {} if training.schedule is None else training.schedule.options()
    absolute = " and ".join(f"{key}={options[key]}" for key in _ABSOLUTE_RATES if options.get(key))
    if absolute:
        for group, rate in _other_rates(training).items():
            yield (
                f"training.schedule: {group} always trains at {rate / training.optimizer.lr:g} times the "
                f"scheduled rate, which also scales {absolute}. In torch, all groups would share that value."
            )
