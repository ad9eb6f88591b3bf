"""The checkpoint step of the round loop: when a round is saved, which one is the best, and its metadata."""

from __future__ import annotations

import math
import time
from functools import partial
from typing import Any, Final

from hpc_fl.checkpoint import Snapshot
from hpc_fl.checkpoint.layout import TIMED
from hpc_fl.core.telemetry.events import CheckpointWritten, Recorder
from hpc_fl.engine.assemble import RunContext
from hpc_fl.engine.assemble.checkpointer import Checkpointer
from hpc_fl.engine.callbacks.base import Callback, PendingCheckpoint
from hpc_fl.engine.decision import Decision
from hpc_fl.engine.metrics import RoundRecords
from hpc_fl.engine.notices import CheckpointWatch
from hpc_fl.engine.round_clock import RoundClock
from hpc_fl.engine.rounds.monitor import Monitor
from hpc_fl.errors import CheckpointError
from hpc_fl.training.evaluation.evaluate import Scores

UNSAVED: Final = "unsaved"
"""The key, in a snapshot's metadata, that is set while its checkpoint is due: True for the best so far."""


class RoundCheckpoints:
    """Writes the checkpoints of one run, and tracks the best of them. Every rank must make the same calls.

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
        callbacks: Callback,
        records: RoundRecords,
        recorder: Recorder,
        monitor: Monitor | None,
        clock: RoundClock | None = None,
    ) -> None:
        self._settings = context.config.checkpoint
        self._spans = context.spans
        self._clock = clock or RoundClock(context.world, self._settings.seconds)
        self._checkpointer = checkpointer
        self._callbacks = callbacks
        self._records = records
        self._recorder = recorder
        self._default_monitor = Monitor.built_in(context.default_score)
        self._monitor = monitor or self._default_monitor
        self._best: float | None = None
        """The best score so far, with the sign that makes higher better."""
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
        is_best = bool(self._unsaved)
        self._unsaved = None
        pending = PendingCheckpoint(
            due=is_missing,
            best=is_best,
            continues=continues,
            is_start=True,
            prepare_commit=partial(self._prepare_commit, rounds_done),
        )

        with self._callbacks.around_checkpoint(pending):
            stop_of_callback = pending.stop if continues else None
            pending.due = is_missing or pending.due or stop_of_callback is not None
            if pending.due:
                self._write(rounds_done, best=is_best)
        return stop_of_callback

    def save_round(self, rounds_done: int, scores: Scores | None, decision: Decision) -> str | None:
        """Write the round's checkpoint if ``decision`` or a callback asks. Return a callback's stop reason.

        A checkpoint that is written only because it is timed, or because the run stops unfinished, does not
        compete for the best one, which would then depend on the clock.
        """
        is_stopped = decision.stopped is not None
        is_due = decision.plans_checkpoint or is_stopped
        is_best = decision.plans_checkpoint and self._update_best(scores)
        pending = PendingCheckpoint(
            due=is_due,
            best=is_best,
            continues=decision.continues,
            is_start=False,
            prepare_commit=partial(self._prepare_commit, rounds_done),
        )

        # On entering, a callback may ask for a checkpoint or for a stop.
        with self._callbacks.around_checkpoint(pending):
            stop_of_callback = pending.stop if decision.continues else None
            if pending.due and not is_due:  # Only a callback has asked for this checkpoint.
                is_best = self._update_best(scores)
            pending.due = is_due or pending.due or stop_of_callback is not None

            if pending.due:
                # Until a checkpoint has competed, a stop's stands in, so that the best one can be exported.
                has_exact_scores = scores is not None and not scores.estimated
                is_scored_stop = is_stopped or (stop_of_callback is not None and has_exact_scores)
                stands_in = is_scored_stop and self._settings.best and self._best is None
                self._write(rounds_done, best=is_best or stands_in)
            elif decision.is_timed:
                self._write(rounds_done, best=False, timed=True)
        return stop_of_callback

    def _prepare_commit(self, rounds_done: int) -> tuple[Snapshot, int]:
        """Return the state that an elastic run commits, and the bytes of all ranks so far (collective)."""
        self._callbacks.before_commit()
        meta = self.meta()
        _, bytes_sent = self._records.cost()
        return self._checkpointer.state(rounds_done, meta), bytes_sent

    def _update_best(self, scores: Scores | None) -> bool:
        """Return whether the round's checkpoint is the best so far, and if so remember its score."""
        if scores is None or scores.estimated:
            return False
        score = self._monitor.value(scores)
        if score is None or not self._settings.best:
            return False

        signed_score = self._monitor.sign * score
        best_so_far = -math.inf if self._best is None else self._best  # NaN never becomes the best
        is_best = signed_score > best_so_far
        if is_best:
            self._best = signed_score
        return is_best

    def _write(self, rounds_done: int, *, best: bool, timed: bool = False) -> None:
        began = time.perf_counter()
        with self._spans("checkpoint"), self._clock.timing("checkpoint"):
            meta = self.meta()
            if timed:
                meta[TIMED] = True
            path = self._checkpointer.write(rounds_done, meta, best=best)
        now = time.perf_counter()
        self._recorder.emit(CheckpointWritten(rounds_done, path, best, now - began))
        if timed or self.is_scheduled(rounds_done):
            rounds = rounds_done - self._first_round
            for notice in self._watch.notices(now - began, now - self._began, rounds, timed=timed):
                self._recorder.emit(notice)

    def meta(self) -> dict[str, Any]:
        """Return a checkpoint's metadata: the best score, the elapsed time and the callbacks' entries."""
        best = {"best": self._best, "monitor": [self._monitor.key, self._monitor.sign]}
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
        return elapsed
