"""The interface through which optional features join the round loop."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from hpc_fl.exchange import ExchangeResult
from hpc_fl.training.context import Round
from hpc_fl.training.evaluation.evaluate import Scores
from hpc_fl.training.executor import StepHook, Trained

if TYPE_CHECKING:  # The rounds package imports this module.
    from hpc_fl.engine.rounds.registry import StateRegistry

PartyPlacement = tuple[Sequence[int], ...]
"""The ids of the parties that each rank hosts."""


class Callback:
    """An optional feature of a run. Every method does nothing unless it is overridden.

    Every rank has the same callbacks in the same order and calls the same methods, so a method may
    communicate. The exceptions are :meth:`step_hook` and :meth:`on_trained`, which concern hosted parties
    only, and :meth:`metrics`, which only rank 0 calls.

    Rounds are numbered from 0. The calls of one round are, in order::

        before_round
            step_hook, on_trained, after_server_step    (only in modes that have a global model)
        after_round
        after_evaluation                                (only in rounds that are evaluated)
        after_record, metrics
        before_commit                                   (only in elastic runs)
        checkpoint_meta, after_checkpoint               (only in rounds that are saved)
    """

    def register_state(self, registry: StateRegistry) -> None:
        """Register the tensors that belong in a checkpoint."""

    def checkpoint_meta(self) -> Mapping[str, Any]:
        """Return the entries, as JSON values, to add to a checkpoint's metadata."""
        return {}

    def restore_meta(self, meta: Mapping[str, Any]) -> None:
        """Load the entries of :meth:`checkpoint_meta`, which a checkpoint of an older release may lack."""

    def on_resume(self, rounds_done: int) -> None:
        """Run after :meth:`restore_meta`, before the checkpoint's tensors are restored."""

    def before_round(self, round_: int) -> None:
        """Run before any party trains in the round."""

    def step_hook(self) -> StepHook | None:
        """Return a hook for this round's local steps. It runs after the strategy's hook."""
        return None

    def on_trained(self, trained: Trained, params: Tensor, weights: NDArray[np.float32]) -> None:
        """Inspect hosted parties that have finished training, given the global model and their weights."""

    def after_server_step(self, params: Tensor, round_: Round) -> None:
        """Change the new global model in place, identically on every rank. Skipped if no update counted."""

    def after_round(self, round_: int, cohort: Sequence[int], result: ExchangeResult) -> None:
        """Run when the round's exchange and server step are done."""

    def after_evaluation(self, scores: Scores) -> None:
        """Receive the scores of the round that has just ended."""

    def final_scores(self, scores: Scores) -> Scores:
        """Return the last scores of a completed run, with any additions. A stop or a failure skips this."""
        return scores

    def metrics(self) -> Mapping[str, Any]:
        """Return the entries to add to the round's record."""
        return {}

    def after_record(self, rounds_done: int, bytes_sent: Mapping[str, int]) -> None:
        """Run when the round has been measured. ``bytes_sent`` holds this rank's bytes by kind."""

    def before_commit(self) -> None:
        """Run in an elastic run before each commit, when the round's record has been written."""

    def after_checkpoint(self) -> PartyPlacement | None:
        """Run after each checkpoint but the last. Return a placement to restart the run with it."""
        return None

    def stop_reason(self) -> str | None:
        """Return why the run is complete before its last round, or None. This must not communicate.

        The loop asks before the first round, and after each round and evaluation.
        """
        return None

    def failure(self) -> str | None:
        """Return why the run cannot continue after the last round, or None. This must not communicate."""
        return None

    def after_run(self) -> None:
        """Run when the loop has ended without an exception and background training has stopped."""

    def summary(self) -> Mapping[str, str]:
        """Return the rows to add to the table at the end of the run."""
        return {}
