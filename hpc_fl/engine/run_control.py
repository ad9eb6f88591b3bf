"""Decides after each round whether the run writes a checkpoint, and whether it continues."""

from collections.abc import Callable
from dataclasses import dataclass, field

from hpc_fl.comm.runtime import StopSignals
from hpc_fl.engine.callbacks.base import Callback, PartyPlacement
from hpc_fl.engine.checkpoints import RoundCheckpoints
from hpc_fl.engine.round_clock import Due, RoundClock
from hpc_fl.training.evaluation.evaluate import Scores


@dataclass(eq=False, kw_only=True)
class RunControl:
    """The round loop's decisions, which are equal on all ranks. Every rank must make the same calls.

    A run *ends* when it is complete or has failed. It is *stopped*, and can resume, when a signal, the job's
    time limit or a callback interrupts it.

    Attributes:
        signals: The signals that ask this rank to stop.
        clock: Agrees with the other ranks on signals, the time limit and timed checkpoints.
        checkpoints: Writes the checkpoints.
        callbacks: Report a failure, and may move parties after a checkpoint.
        is_complete: Returns whether the run has reached its last round or a target.
        before_scheduled: Runs before each checkpoint of ``checkpoint.every``.
        failure: Why the run cannot continue, or None.
        stopped: What has interrupted the run, or None.
        placement: The placement with which a new session is to continue, or None.
        ends: Whether the run is complete or has failed.
        stopped_while_saving: Whether the stop came during the round's checkpoint, and so after its record.
    """

    signals: StopSignals
    clock: RoundClock
    checkpoints: RoundCheckpoints
    callbacks: Callback
    is_complete: Callable[[], bool]
    before_scheduled: Callable[[], None]
    failure: str | None = field(default=None, init=False)
    stopped: str | None = field(default=None, init=False)
    placement: PartyPlacement | None = field(default=None, init=False)
    ends: bool = field(default=False, init=False)
    stopped_while_saving: bool = field(default=False, init=False)
    _is_scheduled: bool = field(default=False, init=False)
    _is_timed: bool = field(default=False, init=False)

    @property
    def continues(self) -> bool:
        """Whether this session trains another round."""
        return not self.ends and self.stopped is None and self.placement is None

    @property
    def plans_checkpoint(self) -> bool:
        """Whether the round is saved whatever the clocks say. Only such a checkpoint may be the best one."""
        return self.ends or self._is_scheduled

    def begin(self, rounds_done: int) -> None:
        """Write the checkpoint that a restored state may lack, and decide whether any round is left."""
        self.stopped = self.checkpoints.save_start(rounds_done, continues=not self.is_complete())
        self.ends = self.is_complete()

    def after_training(self, rounds_done: int) -> None:
        """Decide what follows the round that has just been trained."""
        self.failure = self.callbacks.failure()
        self.ends = self.is_complete() or self.failure is not None
        self._is_scheduled = self.checkpoints.is_scheduled(rounds_done)
        self._ask_clocks()

    def after_evaluation(self) -> None:
        """Decide again, because an evaluation can take minutes, and its scores may complete the run."""
        self.ends = self.ends or self.is_complete()
        self._ask_clocks()

    def checkpoint(self, rounds_done: int, scores: Scores | None) -> None:
        """Save the round if anything asks for that. Its ``scores`` decide whether it is the best so far."""
        if self._is_scheduled:
            self.before_scheduled()
        stop_of_callback = self.checkpoints.save_round(
            rounds_done,
            scores,
            due=self.plans_checkpoint,
            continues=self.continues,
            timed=self._is_timed,
            stops=self.stopped is not None,
        )
        if stop_of_callback is not None:
            self.stopped = stop_of_callback
        if self.continues and (self._is_scheduled or self._is_timed):  # Writing can take minutes too.
            self._ask_clocks()
            self.stopped_while_saving = self.stopped is not None
        if self.continues and self._is_scheduled:
            self.placement = self.callbacks.after_checkpoint()

    def _ask_clocks(self) -> None:
        """Learn whether any rank wants a stop or a timed checkpoint. A run that ends needs neither."""
        due = Due.NOTHING
        if self.failure is None and not self.is_complete():
            due = self.clock.due(self.signals)
        self.stopped = due.stop_reason(self.signals)
        self._is_timed = due is Due.CHECKPOINT
