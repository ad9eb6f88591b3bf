"""Ends a run whose rounds no longer change the model."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from hpc_fl.engine.callbacks.base import Callback
from hpc_fl.exchange import ExchangeResult


@dataclass(eq=False)
class FailedRoundLimit(Callback):
    """Fails the run after ``limit`` consecutive rounds in which no update counted.

    A round with an empty cohort, which Poisson sampling may draw, is not a failure.
    """

    may_run_late = True

    limit: int
    failed: int = 0

    def after_round(self, round_: int, cohort: Sequence[int], result: ExchangeResult) -> None:
        if self.failed < self.limit:  # Gossip may have run further rounds before the failure is known.
            self.failed = 0 if result.changes else self.failed + bool(cohort or result.refused)

    def checkpoint_meta(self) -> Mapping[str, Any]:
        # A run that has failed gets all its attempts again when it is resumed.
        return {"failed rounds": self.failed} if 0 < self.failed < self.limit else {}

    def restore_meta(self, meta: Mapping[str, Any]) -> None:
        self.failed = min(meta.get("failed rounds", 0), self.limit - 1)

    def failure(self) -> str | None:
        if self.failed < self.limit:
            return None
        return (
            f"no party's update counted in {self.failed} rounds in a row, and the model did not change. See "
            "the warnings above. If updates are not finite, lower training.optimizer.lr or set "
            "training.clip_norm. If none arrived in time, raise cohort.within. max_failed_rounds sets how "
            "many rounds may fail."
        )
