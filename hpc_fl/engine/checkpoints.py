"""The checkpoint step of the round loop: when a round is saved, which one is the best, and its metadata."""

from __future__ import annotations

import math
import time
from typing import Any, Final

from hpc_fl.checkpoint import Snapshot
from hpc_fl.checkpoint.layout import TIMED
from hpc_fl.core.telemetry.events import CheckpointWritten, Recorder
from hpc_fl.engine.assemble import RunContext
from hpc_fl.engine.assemble.checkpointer import Checkpointer
from hpc_fl.engine.callbacks.base import Callback, PendingCheckpoint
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
        unsaved = self._unsaved
        self._unsaved = None
        due = unsaved is not None
        best = bool(unsaved)
        return self._save(rounds_done, None, due=due, best=best, continues=continues, is_start=True)

    def save_round(
        self,
        rounds_done: int,
        scores: Scores | None,
        *,
        due: bool,
        continues: bool,
        timed: bool = False,
        stops: bool = False,
    ) -> str | None:
        """Write the round's checkpoint if it is due or a callback asks. Return a callback's stop reason.

        A checkpoint that is written only because it is ``timed``, or because the run ``stops`` unfinished,
        does not compete for the best one, which would then depend on the clock.
        """
        best = due and self._update_best(scores)
        return self._save(
            rounds_done,
            scores,
            due=due,
            best=best,
            continues=continues,
            is_start=False,
            timed=timed,
            stops=stops,
        )

    def _save(
        self,
        rounds_done: int,
        scores: Scores | None,
        *,
        due: bool,
        best: bool,
        continues: bool,
        is_start: bool,
        timed: bool = False,
        stops: bool = False,
    ) -> str | None:
        def prepare_commit() -> tuple[Snapshot, int]:
            self._callbacks.before_commit()
            meta = self.meta()
            _, bytes_sent = self._records.cost()
            return self._checkpointer.state(rounds_done, meta), bytes_sent

        pending = PendingCheckpoint(
            due=due or stops, best=best, continues=continues, is_start=is_start, prepare_commit=prepare_commit
        )
        with self._callbacks.around_checkpoint(pending):
            stop = pending.stop if continues else None
            if pending.due and not (due or stops):  # Only a callback has asked for this checkpoint.
                best = self._update_best(scores)
            pending.due = due or pending.due or stops or stop is not None
            if pending.due:
                # Until a checkpoint has competed, a stop's stands in, so that the best one can be exported.
                is_scored_stop = stops or (stop is not None and scores is not None and not scores.estimated)
                stands_in = is_scored_stop and self._settings.best and self._best is None
                self._write(rounds_done, best=best or stands_in)
            elif timed:
                self._write(rounds_done, best=False, timed=True)
        return stop

    def _update_best(self, scores: Scores | None) -> bool:
        """Return whether the round's checkpoint is the best so far, and if so remember its score."""
        score = None if scores is None or scores.estimated else self._monitor.value(scores)
        value = None if score is None else self._monitor.sign * score
        best_so_far = -math.inf if self._best is None else self._best  # NaN never becomes the best
        is_best = self._settings.best and value is not None and value > best_so_far
        if is_best:
            self._best = value
        return is_best

    def _write(self, rounds_done: int, *, best: bool, timed: bool = False) -> None:
        began = time.perf_counter()
        with self._spans("checkpoint"), self._clock.timing("checkpoint"):
            meta = self.meta() | ({TIMED: True} if timed else {})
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
