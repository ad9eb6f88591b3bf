"""The evaluation step of the round loop: which rounds are scored, and when inexact scores are not enough."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from hpc_fl.core.generators import seeded_numpy
from hpc_fl.core.gradients import preserved_freezing
from hpc_fl.core.rng import key
from hpc_fl.core.telemetry.spans import Spans
from hpc_fl.engine.callbacks.base import Callback
from hpc_fl.engine.decision import Decision
from hpc_fl.engine.round_clock import RoundClock
from hpc_fl.engine.rounds import Rounds
from hpc_fl.training.evaluation.evaluate import Scores
from hpc_fl.training.executor import LocalWork
from hpc_fl.training.seeding import Stream


@dataclass(eq=False, kw_only=True)
class RoundEvaluations:
    """Scores the model between rounds. Every rank must make the same calls.

    A stop must not change what a resumed run does. The callbacks and the best round therefore get only
    the *planned* evaluations, which a run without a stop has too. Likewise, they judge the last round by the
    same samples as all others, even if its record and the run's result get scores of all samples.

    Attributes:
        rounds: Computes the scores. Under gossip, it may score an estimate of the mean model.
        callbacks: Get the scores, and may complete the run.
        is_complete: Returns whether the run has reached its last round or a target.
        clock: Learns how long an evaluation takes, in order to stop before the job's time limit.
        spans: Times the evaluations for the records.
        every: The number of rounds between two planned evaluations.
        work: Has the seed for a model that draws from NumPy or :mod:`random` in evaluation.
    """

    rounds: Rounds
    callbacks: Callback
    is_complete: Callable[[], bool]
    clock: RoundClock
    spans: Spans
    every: int
    work: LocalWork
    _latest: Scores | None = field(default=None, init=False)
    _in_full: Scores | None = field(default=None, init=False)
    _last_round_has_scores: bool = field(default=False, init=False)

    def begin(self, rounds_done: int, decision: Decision) -> None:
        """Score a resumed run that has no round left."""
        if decision.ends:
            scores = self._complete(rounds_done, self._evaluate())
            self._latest = self._in_full or scores

    def as_planned(self, rounds_done: int, decision: Decision) -> Scores | None:
        """Return the round's planned evaluation, or None if it has none."""
        if not decision.ends and rounds_done % self.every != 0:
            return None
        # An estimate cannot be the best round, so at least the checkpoints get exact scores.
        return self._evaluate_for_callbacks(rounds_done, decision, exact=decision.plans_checkpoint)

    def for_record(self, planned: Scores | None, decision: Decision) -> Scores | None:
        """Return the scores for the round's record: the ``planned`` ones, or better ones at a stop or end."""
        scores = self._in_full or planned
        if decision.stopped is not None and (scores is None or scores.estimated):
            scores = self._evaluate()
            self.callbacks.on_interrupt(scores)
        self._latest = scores or self._latest
        self._last_round_has_scores = scores is not None
        return scores

    def final(self, decision: Decision) -> Scores | None:
        """Return the scores of the run's result. A stop that came late may need one more evaluation."""
        is_missing = decision.stopped_while_saving and not self._last_round_has_scores
        is_estimate = self._latest is not None and self._latest.estimated
        if is_missing or is_estimate:
            return self._evaluate()
        return self._latest

    def _evaluate_for_callbacks(self, rounds_done: int, decision: Decision, *, exact: bool) -> Scores:
        """Evaluate and tell the callbacks, which may add to the scores of a completed run."""
        scores = self._evaluate(exact=exact)
        self.callbacks.after_evaluation(scores)
        if not self.is_complete():
            return scores
        if scores.estimated:  # Only exact scores may complete a run.
            return self._evaluate_for_callbacks(rounds_done, decision, exact=True)
        if decision.failure is not None:
            return scores
        return self._complete(rounds_done, scores)

    def _complete(self, rounds_done: int, scores: Scores) -> Scores:
        """Let the callbacks add to a completed run's scores, and return those that judge its last round."""
        in_full = None
        if scores.sampled:
            with self._evaluating():
                in_full = self.rounds.evaluate_in_full(rounds_done, self.clock.has_time_for)
        if in_full is None:
            return self.callbacks.final_scores(scores)
        self._in_full = self.callbacks.final_scores(in_full)
        return scores

    def _evaluate(self, *, exact: bool = True) -> Scores:
        with self._evaluating():
            if exact:
                return self.rounds.evaluate()
            return self.rounds.estimate()

    @contextmanager
    def _evaluating(self) -> Iterator[None]:
        guarded_parameters = self.rounds.model.parameters if self.rounds.is_private else ()
        with (
            self.spans("evaluate"),
            self.clock.timing("evaluate"),
            self.rounds.buffers.attributes.outside_parties(),
            seeded_numpy(key(self.work.seed, Stream.EVALUATION), enabled=self.work.seeds_numpy),
            preserved_freezing(guarded_parameters),
        ):
            yield
