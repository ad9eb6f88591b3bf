"""Ties the record of opened secure sums to the round loop, and keeps an evaluation from being repeated."""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final

from hpc_fl.engine.callbacks.server import ServerCallback
from hpc_fl.exchange import ExchangeResult
from hpc_fl.privacy.opened import OpenedSums
from hpc_fl.privacy.opened_scores import keep_scores, pooled_scores
from hpc_fl.training.evaluation.evaluate import Evaluator, Scores

logger = logging.getLogger(__name__)

_CHANGED: Final = "last changed in round"


@dataclass(eq=False)
class OpenedRounds(ServerCallback):
    """Tells :class:`OpenedSums` which round is running, and deletes results that no resume can need.

    Attributes:
        opened: The rules of the run's secure sums.
        parties: The ids of this rank's parties that have samples.
        horizon: The number of rounds back to the oldest checkpoint that is kept, or None for all rounds.
    """

    opened: OpenedSums
    parties: Sequence[int]
    horizon: int | None
    _changed: int = field(default=0, init=False)
    """The last round that changed the model. Later rounds have its scores, and so share its record."""

    def checkpoint_meta(self) -> Mapping[str, Any]:
        return {_CHANGED: self._changed}

    def restore_meta(self, meta: Mapping[str, Any]) -> None:
        self._changed = meta.get(_CHANGED, -1)

    def on_resume(self, rounds_done: int) -> None:
        self.opened.round = rounds_done
        if self._changed < 0:
            self._changed = rounds_done

    def before_round(self, round_: int) -> None:
        self.opened.round = round_ + 1
        self.opened.prune(0 if self.horizon is None else round_ - self.horizon)

    def after_round(self, round_: int, cohort: Sequence[int], result: ExchangeResult) -> None:
        if result.changes:
            self._changed = round_ + 1

    def evaluate(self, evaluator: Evaluator) -> Scores:
        """Evaluate the round, unless other sites have: then return their pooled scores (collective)."""
        claim = self.opened.claim("scores", self.parties, {}, optional=True, round_=self._changed)
        if claim.result:
            return replace(evaluator.unpooled(), **pooled_scores(claim))
        if claim.repeated:
            logger.warning(
                "round %d has no scores: other sites have evaluated it, and no rank has kept their scores",
                self.opened.round,
            )
            return evaluator.unpooled()
        claim.record()
        scores = evaluator()
        keep_scores(claim, scores)
        return scores
