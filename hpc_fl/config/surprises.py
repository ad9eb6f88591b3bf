"""Warnings about valid settings that do something else than a user of PyTorch would expect."""

from __future__ import annotations

from collections.abc import Iterator

from hpc_fl.config.run import Config


def setting_warnings(config: Config) -> Iterator[str]:
    """Yield the warnings for a configuration as the user made it, before its defaults are written out."""
    yield from config.origin.warnings
    schedule = config.training.schedule
    if schedule is not None and schedule.cycles_momentum and config.forbids_momentum:
        yield (
            f"training.schedule: {schedule.name} does not cycle the momentum as it does in torch, because "
            f"{config.forbids_momentum} needs steps without momentum. Set "
            "training.schedule.cycle_momentum=false."
        )
