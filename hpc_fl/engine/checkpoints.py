"""The checkpoint step of the round loop: when a round is saved, which one is the best, and its metadata."""

from __future__ import annotations

import math
import time
from functools import partial
from typing import Any, Final

from hpc_fl.checkpoint import Snapshot
from hpc_fl.checkpoint.layout import TIMED
from hpc_fl.comm.control import allgather_json
from hpc_fl.comm.gate import declare
from hpc_fl.comm.gate.kinds.control import CHECKPOINTS
from hpc_fl.core.telemetry.events import CheckpointWritten, Recorder
from hpc_fl.engine.advice.notices import CheckpointWatch
from hpc_fl.engine.assemble import RunContext
from hpc_fl.engine.callbacks.base import Callback, PendingCheckpoint
from hpc_fl.engine.callbacks.group import CallbackGroup
from hpc_fl.engine.callbacks.party_names import PartyNames
from hpc_fl.engine.decision import Decision
from hpc_fl.engine.metrics import RoundRecords
from hpc_fl.engine.plan.data.data_privacy import is_private
from hpc_fl.engine.round_clock import RoundClock
from hpc_fl.engine.rounds.monitor import Monitor
from hpc_fl.engine.saving.checkpointer import Checkpointer
from hpc_fl.errors import CheckpointError
from hpc_fl.training.evaluation.evaluate import Scores

UNSAVED: Final = "unsaved"
"""The key, in a snapshot's metadata, that is set while its checkpoint is due: True for the best so far."""
_BEST_ROUND: Final = "best round"


class RoundCheckpoints:
    """Writes the checkpoints of one run, and its best round. Every rank must make the same calls.

    Args:
        context: The run's objects on this rank.
        checkpointer: Writes the tensors.
        callbacks: Add to the metadata, and may ask for a checkpoint or a stop.
        records: Supplies the run's elapsed time and its bytes.
        recorder: Receives an event for each checkpoint.
        monitor: The score that ``evaluate.monitor`` names, or None for the accuracy or else the loss.
        clock: Times the checkpoints.
    """

    def __init__(
        self,
        context: RunContext,
        checkpointer: Checkpointer,
        callbacks: CallbackGroup,
        records: RoundRecords,
        recorder: Recorder,
        monitor: Monitor | None,
        clock: RoundClock | None = None,
    ) -> None:
        self._settings = context.config.checkpoint
        self._spans = context.spans
        self._world = declare(context.world, CHECKPOINTS)
        self._is_private = is_private(context.config)
        self._clock = clock or RoundClock(context.world, self._settings.seconds)
        self._checkpointer = checkpointer
        self._callbacks = callbacks
        self._party_names = callbacks.find(PartyNames) or Callback()
        self._records = records
        self._recorder = recorder
        self._default_monitor = Monitor.built_in(context.default_score)
        self._monitor = monitor or self._default_monitor
        self._best: float | None = None
        """The best score so far, with the sign that makes higher better."""
        self._best_round: int | None = None
        self._unsaved: bool | None = None
        """The ``UNSAVED`` entry of the restored snapshot."""
        self._watch = CheckpointWatch(self._settings)
        self._first_round = 0
        self._began = time.perf_counter()

    def is_scheduled(self, rounds_done: int) -> bool:
        """Return whether ``checkpoint.every`` asks for a checkpoint after this number of rounds."""
        return self._settings.every is not None and rounds_done % self._settings.every == 0

    def save_start(self, rounds_done: int, *, continues: bool) -> str | None:
        """Write the checkpoint that a restored state still lacks, if any. Return a callback's stop reason."""
        self._first_round = rounds_done
        is_missing = self._unsaved is not None
        self._unsaved = None
        self._resume_best(rounds_done, continues=continues)
        pending = PendingCheckpoint(
            due=is_missing,
            best=is_missing and self._best_round == rounds_done,
            continues=continues,
            is_start=True,
            prepare_commit=partial(self._prepare_commit, rounds_done),
        )

        with self._callbacks.around_checkpoint(pending):
            stop_of_callback = pending.stop if continues else None
            pending.due = is_missing or pending.due or stop_of_callback is not None
            if pending.due:
                self._write(rounds_done)
        return stop_of_callback

    def _resume_best(self, rounds_done: int, *, continues: bool) -> None:
        """Make the stored best round that of the restored state. A kill may have come before or after it."""
        kept_here = self._checkpointer.best.resume_from(rounds_done, continues=continues)
        if self._best_round is None:
            return
        kept_by_rank = allgather_json(self._world, kept_here)
        if self._best_round == rounds_done and not all(rounds_done in kept for kept in kept_by_rank):
            self._write_best(rounds_done, is_evaluated=False, at_once=True)
        elif not any(kept_by_rank):  # No model is left, so the next evaluated round is the best.
            self._best = self._best_round = None

    def save_round(self, rounds_done: int, scores: Scores | None, decision: Decision) -> str | None:
        """Write the round's checkpoint if ``decision`` or a callback asks, and its model if it is the best.

        Under differential privacy, only the checkpoints that do not depend on the clock compete for the best.

        Returns:
            A callback's reason to stop, or None.
        """
        is_stopped = decision.stopped is not None
        is_due = decision.plans_checkpoint or is_stopped
        if decision.plans_checkpoint or not self._is_private:
            self._update_best(rounds_done, scores)
        pending = PendingCheckpoint(
            due=is_due,
            best=is_due and self._best_round == rounds_done,
            continues=decision.continues,
            is_start=False,
            prepare_commit=partial(self._prepare_commit, rounds_done),
        )

        # On entering, a callback may ask for a checkpoint or for a stop.
        with self._callbacks.around_checkpoint(pending):
            stop_of_callback = pending.stop if decision.continues else None
            if pending.due and not is_due:  # Only a callback has asked for this checkpoint.
                self._update_best(rounds_done, scores)
            pending.due = is_due or pending.due or stop_of_callback is not None

            # Until a round has competed, that of a stop stands in, so that the best one can be exported.
            has_exact_scores = scores is not None and not scores.estimated
            is_scored_stop = is_stopped or (stop_of_callback is not None and has_exact_scores)
            if is_scored_stop and self._settings.best and self._best is None:
                self._best_round = rounds_done

            is_best = self._best_round == rounds_done
            ends_with_best = is_best and pending.due and not decision.continues
            is_saved = pending.due or decision.is_timed
            if is_saved:
                self._write(rounds_done, timed=not pending.due, marks_best=ends_with_best)
            if is_best and not ends_with_best:
                # An evaluation may have written private values into the weights that it has scored.
                self._write_best(rounds_done, is_evaluated=not self._is_private, at_once=is_saved)
            self._checkpointer.best.watch()
        return stop_of_callback

    def _prepare_commit(self, rounds_done: int) -> tuple[Snapshot, int]:
        """Return the state that an elastic run commits, and the bytes of all ranks so far (collective)."""
        self._checkpointer.best.flush()  # A recovery can write only the committed round's own model again.
        self._callbacks.before_commit()
        meta = self.meta()
        _, bytes_sent = self._records.cost()
        return self._checkpointer.state(rounds_done, meta), bytes_sent

    def _update_best(self, rounds_done: int, scores: Scores | None) -> None:
        """Remember the round and its score, if that is the best so far."""
        if scores is None or scores.estimated:
            return
        score = self._monitor.value(scores)
        if score is None or not self._settings.best:
            return

        signed_score = self._monitor.sign * score
        best_so_far = -math.inf if self._best is None else self._best  # NaN never becomes the best
        if signed_score > best_so_far:
            self._best = signed_score
            self._best_round = rounds_done

    def _write_best(self, rounds_done: int, *, is_evaluated: bool, at_once: bool) -> None:
        meta = {"monitor": [self._monitor.key, self._monitor.sign], **self._party_names.checkpoint_meta()}
        with self._spans("checkpoint"):
            self._checkpointer.write_best(rounds_done, meta, is_evaluated=is_evaluated, at_once=at_once)

    def _write(self, rounds_done: int, *, timed: bool = False, marks_best: bool = False) -> None:
        began = time.perf_counter()
        is_best = self._best_round == rounds_done
        with self._spans("checkpoint"), self._clock.timing("checkpoint"):
            meta = self.meta()
            if timed:
                meta[TIMED] = True
            path = self._checkpointer.write(rounds_done, meta, is_best=is_best, best=marks_best)
        now = time.perf_counter()
        self._recorder.emit(CheckpointWritten(rounds_done, path, is_best, now - began))
        if timed or self.is_scheduled(rounds_done):
            rounds = rounds_done - self._first_round
            for notice in self._watch.notices(now - began, now - self._began, rounds, timed=timed):
                self._recorder.emit(notice)

    def meta(self) -> dict[str, Any]:
        """Return a checkpoint's metadata: the best score, the elapsed time and the callbacks' entries."""
        best: dict[str, Any] = {"best": self._best, "monitor": [self._monitor.key, self._monitor.sign]}
        best[_BEST_ROUND] = self._best_round
        return {**best, "elapsed": self._records.elapsed, **self._callbacks.checkpoint_meta()}

    def restore_meta(self, snapshot: Snapshot) -> float:
        """Load what :meth:`meta` has stored, and return the seconds that the run had taken.

        The best score is forgotten if the run now monitors another score.

        Raises:
            CheckpointError: If the checkpoint is damaged, or belongs to parties with other names.
        """
        self._callbacks.restore_meta(snapshot.meta)
        best = snapshot.meta.get("best")
        elapsed = snapshot.meta.get("elapsed")
        if not isinstance(best, float | None) or not isinstance(elapsed, float):
            raise CheckpointError(
                f"the checkpoint of round {snapshot.round} is damaged: it has best={best!r} and "
                f"elapsed={elapsed!r}. Remove it to resume from the one before."
            )
        monitor = snapshot.meta.get("monitor", [self._default_monitor.key, self._default_monitor.sign])
        self._best = best if monitor == [self._monitor.key, self._monitor.sign] else None
        self._unsaved = snapshot.meta.get(UNSAVED)
        # Up to format 14, the metadata tell only whether an unsaved commit is the best.
        self._best_round = snapshot.meta.get(_BEST_ROUND, snapshot.round if self._unsaved else None)
        return elapsed
