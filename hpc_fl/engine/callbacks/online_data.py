"""Reloads the parties' data between rounds."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from hpc_fl.engine.callbacks.base import Callback
from hpc_fl.training.cohort import Cohort


@dataclass(frozen=True)
class OnlineData(Callback):
    """Reloads the data when ``data.online`` says so, and hands the rounds the cohort rule for the new sizes.

    Attributes:
        reload: Given the next round, reloads the data if that is due and returns the new rule.
        reload_on_resume: Given the next round, loads the data that were current at the checkpoint.
        renew: Receives the new rule.
    """

    reload: Callable[[int], Cohort | None]
    reload_on_resume: Callable[[int], Cohort | None]
    renew: Callable[[Cohort], None]

    def before_round(self, round_: int) -> None:
        if (cohort := self.reload(round_)) is not None:
            self.renew(cohort)

    def on_resume(self, rounds_done: int) -> None:
        if (cohort := self.reload_on_resume(rounds_done)) is not None:
            self.renew(cohort)
