"""The evaluation step of the round loop: which rounds are scored, and when an estimate is not enough."""

from dataclasses import dataclass, field

from hpc_fl.core.telemetry.spans import Spans
from hpc_fl.engine.callbacks.base import Callback
from hpc_fl.engine.rounds import Rounds
from hpc_fl.engine.run_control import RunControl
from hpc_fl.training.evaluation.evaluate import Scores


@dataclass(eq=False)
class RoundEvaluations:
    """Scores the model between rounds. Every rank must make the same calls.

    A stop must not change what a resumed run does. The callbacks and the best checkpoint therefore get only
    the *planned* evaluations, which a run without a stop has too.

    Attributes:
        rounds: Computes the scores. Under gossip, it may score an estimate of the mean model.
        callbacks: Get the scores, and may complete the run.
        control: Says whether the run ends or stops.
        spans: Times the evaluations.
        every: The number of rounds between two planned evaluations.
        planned: The last round's planned evaluation, if it had one.
    """

    rounds: Rounds
    callbacks: Callback
    control: RunControl
    spans: Spans
    every: int
    planned: Scores | None = field(default=None, init=False)
    _latest: Scores | None = field(default=None, init=False)

    def begin(self) -> None:
        """Score a resumed run that has no round left."""
        if self.control.ends:
            self._latest = self.callbacks.final_scores(self._evaluate())

    def after_round(self, rounds_done: int) -> Scores | None:
        """Return the scores for the round's record, or None if the round is not evaluated."""
        self.planned = None
        if self.control.ends or rounds_done % self.every == 0:
            self.planned = self._evaluate_as_planned(exact=self.control.plans_checkpoint)
            self.control.after_evaluation()
        scores = self.planned
        if self.control.stopped is not None and (scores is None or scores.estimated):
            scores = self._evaluate()
            self.callbacks.on_interrupt(scores)
        self._latest = scores or self._latest
        return scores

    def final(self) -> Scores | None:
        """Return the scores of the run's result. A stop that came late may need one more evaluation."""
        is_missing = self.control.stopped_while_saving and self.planned is None
        if is_missing or (self._latest is not None and self._latest.estimated):
            return self._evaluate()
        return self._latest

    def _evaluate_as_planned(self, *, exact: bool) -> Scores:
        """Evaluate and tell the callbacks, which may add to the scores of a completed run."""
        scores = self._evaluate(exact=exact)
        self.callbacks.after_evaluation(scores)
        if not self.control.is_complete():
            return scores
        if scores.estimated:  # Only exact scores may complete a run.
            return self._evaluate_as_planned(exact=True)
        if self.control.failure is not None:
            return scores
        return self.callbacks.final_scores(scores)

    def _evaluate(self, *, exact: bool = True) -> Scores:
        with self.spans("evaluate"), self.control.clock.timing("evaluate"):
            if exact:
                return self.rounds.evaluate()
            return self.rounds.estimate()
