"""Warnings about valid settings that do something else than a user of PyTorch would expect."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from hpc_fl.config.run import Config
from hpc_fl.config.torch_names import default_rate
from hpc_fl.config.training import Optimizer, Training

_ABSOLUTE_RATES: Final = ("eta_min", "base_lr", "max_lr")
"""The arguments of torch's schedules that are learning rates, and not factors of a group's own rate."""


def setting_warnings(config: Config) -> Iterator[str]:
    """Yield the warnings for a configuration as the user made it, before its defaults are written out."""
    yield from config.origin.warnings
    for key, optimizer in surprising_rates(config).items():
        rate = default_rate(optimizer.name)
        yield (
            f"training.{key}.lr is not set, so {optimizer.name} trains at {optimizer.lr:g}, and not at "
            f"torch's default of {rate:g}. Set training.{key}.lr={rate:g}, or the rate that you want."
        )
    yield from _scaled_groups(config.training)
    schedule = config.training.schedule
    if schedule is not None and schedule.cycles_momentum and config.forbids_momentum:
        yield (
            f"training.schedule: {schedule.name} does not cycle the momentum as it does in torch, because "
            f"{config.forbids_momentum} needs steps without momentum. Set "
            "training.schedule.cycle_momentum=false."
        )


def surprising_rates(config: Config) -> dict[str, Optimizer]:
    """Return the optimisers other than SGD that train at a default rate which is not torch's, by key."""
    training = config.training
    # The rate does not matter without local steps, or if a schedule's max_lr replaces it in all groups.
    is_replaced = training.schedule is not None and "max_lr" in training.schedule.options()
    if config.strategy.spec.gradient_only or (is_replaced and not _other_rates(training)):
        return {}

    surprising: dict[str, Optimizer] = {}
    for key, optimizer in (("optimizer", training.optimizer), ("optimizer_rest", training.optimizer_rest)):
        if not optimizer or optimizer.name == "SGD" or "lr" in optimizer.model_fields_set:
            continue
        if optimizer.lr != default_rate(optimizer.name):
            surprising[key] = optimizer
    return surprising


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
