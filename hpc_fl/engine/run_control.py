"""Decides after each round whether the run writes a checkpoint, and whether it continues."""

from collections.abc import Callable
from dataclasses import dataclass, replace

from hpc_fl.comm.runtime import StopSignals
from hpc_fl.engine.callbacks.base import Callback
from hpc_fl.engine.checkpoints import RoundCheckpoints
from hpc_fl.engine.decision import Decision
from hpc_fl.engine.round_clock import TIME_LIMIT, Due, RoundClock
from hpc_fl.training.evaluation.evaluate import Scores


@dataclass(frozen=True, eq=False, kw_only=True)
class RunControl:
    """Returns a new :class:`Decision` after each slow step of a round. Every rank must make the same calls.

    Attributes:
        signals: The signals that ask this rank to stop.
        clock: Agrees with the other ranks on signals, the time limit and timed checkpoints.
        checkpoints: Writes the checkpoints.
        callbacks: Report a failure, and may move parties after a checkpoint.
        is_complete: Returns whether the run has reached its last round or a target.
        before_scheduled: Runs before each checkpoint of ``checkpoint.every``.
    """

    signals: StopSignals
    clock: RoundClock
    checkpoints: RoundCheckpoints
    callbacks: Callback
    is_complete: Callable[[], bool]
    before_scheduled: Callable[[], None]

    def begin(self, rounds_done: int) -> Decision:
        """Write the checkpoint that a restored state may lack, and decide whether any round is left."""
        stop_of_callback = self.checkpoints.save_start(rounds_done, continues=not self.is_complete())
        return Decision(ends=self.is_complete(), stopped=stop_of_callback)

    def after_training(self, rounds_done: int) -> Decision:
        """Decide what follows the round that has just been trained."""
        failure = self.callbacks.failure()
        decision = Decision(
            ends=self.is_complete() or failure is not None,
            failure=failure,
            is_scheduled=self.checkpoints.is_scheduled(rounds_done),
        )
        return self._with_clocks(decision)

    def after_evaluation(self, decision: Decision) -> Decision:
        """Decide again, because an evaluation can take minutes, and its scores may complete the run."""
        ends = decision.ends or self.is_complete()
        return self._with_clocks(replace(decision, ends=ends))

    def after_error(self) -> Decision | None:
        """Return the decision to stop if any rank has been asked to, and otherwise None."""
        stopped = self.clock.due(self.signals).stop_reason(self.signals)
        return None if stopped in (None, TIME_LIMIT) else Decision(ends=False, stopped=stopped)

    def checkpoint(self, rounds_done: int, scores: Scores | None, decision: Decision) -> Decision:
        """Save the round if anything asks for that, and return the round's final decision.

        The round's ``scores`` decide whether it is the best so far.
        """
        if decision.is_scheduled:
            self.before_scheduled()
        stop_of_callback = self.checkpoints.save_round(rounds_done, scores, decision)
        if stop_of_callback is not None:
            return replace(decision, stopped=stop_of_callback)

        has_saved = decision.is_scheduled or decision.is_timed
        if not decision.continues or not has_saved:
            return decision

        # Writing can take minutes too, so a signal may have come since.
        decision = self._with_clocks(decision)
        if decision.stopped is not None:
            return replace(decision, stopped_while_saving=True)
        if decision.is_scheduled:
            return replace(decision, placement=self.callbacks.after_checkpoint())
        return decision

    def _with_clocks(self, decision: Decision) -> Decision:
        """Add whether any rank wants a stop or a timed checkpoint. A run that ends needs neither."""
        due = Due.NOTHING
        if decision.failure is None and not self.is_complete():
            due = self.clock.due(self.signals)
        return replace(decision, stopped=due.stop_reason(self.signals), is_timed=due is Due.CHECKPOINT)
