"""The round loop: train, evaluate, record, checkpoint.

The loop is the same for every algorithm. Algorithms are in :mod:`hpc_fl.strategies`, the ways in which
parties share a model in :mod:`hpc_fl.engine.rounds`, and optional features in :mod:`hpc_fl.engine.callbacks`.
"""

from __future__ import annotations

import time
import warnings
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

from torch import Tensor, nn

from hpc_fl.checkpoint import CheckpointStore, SeparateStores, Snapshot
from hpc_fl.comm.runtime import StopSignals
from hpc_fl.core.telemetry.audit import Audit
from hpc_fl.core.telemetry.events import Notice, Recorder, RoundFinished, RoundPassed
from hpc_fl.engine.assemble import RunContext
from hpc_fl.engine.assemble.callbacks import make_loop_callbacks
from hpc_fl.engine.assemble.checkpointer import Checkpointer
from hpc_fl.engine.assemble.data.data_privacy import is_private
from hpc_fl.engine.assemble.training.own_models import judges_by_own_models
from hpc_fl.engine.callbacks.audit import AuditLogging
from hpc_fl.engine.callbacks.base import Callback, PartyPlacement
from hpc_fl.engine.callbacks.group import CallbackGroup
from hpc_fl.engine.callbacks.initial_scores import InitialScores
from hpc_fl.engine.callbacks.privacy import PrivacyCallback
from hpc_fl.engine.checkpoints import RoundCheckpoints
from hpc_fl.engine.meetings import Meetings, why_barrier
from hpc_fl.engine.metrics import Measurement, make_records
from hpc_fl.engine.notices import (
    EvaluationWatch,
    MixingWatch,
    ReplicationWatch,
    gather_causes,
    logit_warnings,
    round_notices,
)
from hpc_fl.engine.round_clock import Due, RoundClock
from hpc_fl.engine.rounds import Rounds
from hpc_fl.engine.rounds.gossip import GossipRounds, LocalRound
from hpc_fl.engine.rounds.monitor import Monitor, make_monitor
from hpc_fl.engine.rounds.rounds import FinishedRound
from hpc_fl.exchange import ExchangeResult
from hpc_fl.training.evaluation.evaluate import Scores

_MOST_UNRECORDED: Final = 1000
"""The ranks of a gossip run meet after at most this many rounds, whose records they hold until then."""


@dataclass(frozen=True)
class Outcome:
    """The final status of a run.

    Attributes:
        rounds_done: The number of completed rounds, including those before a resume.
        stopped: The signal or the time limit that ended the run early, or None.
        scores: The last evaluation.
        seconds: The wall time since the run was started or resumed.
        failure: Why the run could not continue, or None.
        reached: The early-stopping target or privacy budget that ended the run, or None.
        elapsed: The wall time of all rounds, including those before a resume.
        bytes_sent: The bytes that all ranks sent, including those before a resume.
        placement: The placement with which the run is to continue, if load balancing moves parties.
        initial_scores: The test scores of the model before the first round, or None if it was not scored.
    """

    rounds_done: int
    stopped: str | None
    scores: Scores | None
    seconds: float
    failure: str | None = None
    reached: str | None = None
    elapsed: float = 0.0
    bytes_sent: int = 0
    placement: PartyPlacement | None = None
    initial_scores: Scores | None = None

    @property
    def reason(self) -> str:
        """A short description of the reason for the run's end."""
        if self.failure is not None:
            return "failed"
        if self.stopped is not None:
            return f"stopped by {self.stopped}"
        return "completed" if self.reached is None else f"completed: {self.reached}"


class Federation:
    """The round loop of one run. Every rank builds one from equal arguments and must make the same calls.

    Args:
        context: The run's objects on this rank.
        rounds: Executes single rounds.
        checkpoints: Stores the checkpoints.
        recorder: Receives the run's events.
        callbacks: Further callbacks, which run after those that the configuration implies.
        regrouped: Whether an elastic run continues after a change of its group.

    Attributes:
        round: The number of completed rounds.
        last: The number of rounds after which the run ends.
        module: The trained module, once :meth:`run` has returned.
        barrier: Why all ranks of a gossip run meet in every round, or None if they do not. In other modes,
            and on one rank, it is empty.
    """

    def __init__(
        self,
        context: RunContext,
        rounds: Rounds,
        checkpoints: CheckpointStore | SeparateStores,
        recorder: Recorder,
        callbacks: Iterable[Callback] = (),
        *,
        regrouped: bool = False,
    ) -> None:
        self.rounds, self.model = rounds, context.model
        self.records = make_records(context)
        self.checkpointer = Checkpointer(context, rounds, checkpoints)
        loss = context.work.loss
        self._scores_logits = not loss.scores_probabilities
        monitor = make_monitor(
            context.config.evaluate,
            rounds.metrics,
            classifies=loss.classifies,
            own_models=rounds.own_test is not None,
            private=is_private(context.config),
        )
        by_own_models = judges_by_own_models(context, rounds.own_test)
        configured = make_loop_callbacks(
            context.config,
            rounds,
            context.parties,
            context.online,
            context.transport,
            loss=loss,
            monitor=monitor,
            own_models=by_own_models,
            shared_folder=isinstance(checkpoints, CheckpointStore),
            training_seconds=lambda: self.records.trained,
        )
        self.callbacks = CallbackGroup([*configured, *rounds.callbacks.members, *callbacks])
        self.callbacks.register_state(rounds.registry)
        self.round, self.last = 0, context.config.rounds
        self.module: nn.Module = context.model.module
        self._config, self._transport, self._party = context.config, context.world, context.party
        self._spans, self._recorder = context.spans, recorder
        if by_own_models:
            monitor = Monitor.built_in(loss.default_score, own=True)
        has_neighbours = isinstance(rounds, GossipRounds) and context.transport.size > 1
        self.barrier = why_barrier(context, self.callbacks.members) if has_neighbours else ""
        self._clock = RoundClock(context.world, context.config.checkpoint.seconds)
        self._checkpoints = RoundCheckpoints(
            context, self.checkpointer, self.callbacks, self.records, recorder, monitor, self._clock
        )
        self._elapsed = 0.0
        replication = ReplicationWatch(context.config.elastic, regrouped=regrouped)
        self._watches = replication, MixingWatch(), EvaluationWatch(context.config)

    @property
    def params(self) -> Tensor:
        """The global model (n,), identical on every rank. Under gossip, the last evaluated average."""
        return self.rounds.params

    @property
    def privacy(self) -> PrivacyCallback | None:
        """The privacy accountant, or None for a run without noise."""
        return self.callbacks.find(PrivacyCallback)

    @property
    def audit(self) -> Audit | None:
        """This rank's audit log, or None if it keeps none."""
        callback = self.callbacks.find(AuditLogging)
        return None if callback is None else callback.log

    def run(self, signals: StopSignals) -> Outcome:
        """Run the remaining rounds, unless a callback, a signal or the job's time limit stops the run.

        The last round is always saved in a checkpoint. Its record also has its scores, unless the stop came
        during the round's checkpoint.
        """
        if self.barrier is not None:
            return self._run(signals, None)
        meetings = Meetings(self._transport, signals, self.round, self._config.comm.timeout, self._clock)
        with meetings.open():
            return self._run(signals, meetings)

    def _run(self, signals: StopSignals, meetings: Meetings | None) -> Outcome:
        began, failure, placement = time.perf_counter(), None, None
        self.checkpointer.store_frozen()
        self.begin()
        stopped = self._checkpoints.save_start(self.round, continues=not self._complete)
        done = self._complete or stopped is not None
        scores = self.callbacks.final_scores(self._evaluate()) if self._complete else None

        while not done and placement is None:
            # 1. Train.
            if meetings is None:
                with self._clock.timing("train"):
                    cohort, mixed = self.step(stop=False)
                mixed = replace(mixed, buffers={})  # Holding the aggregate could cost a copy of it.
            else:
                cohort, mixed = self._train_until_meeting(meetings, signals)
            failure = self.callbacks.failure()
            due = self._due(signals, failure)
            scheduled = self._checkpoints.is_scheduled(self.round)

            # 2. Evaluate, as a run without a stop would. The scores may complete the run.
            ends, round_scores = self._complete or failure is not None, None
            if ends or self._is_evaluated:
                round_scores = self._evaluate_round(exact=ends or scheduled, failed=failure is not None)
                due = self._due(signals, failure)  # An evaluation can take minutes.
            ends, stopped = ends or self._complete, due.stop_reason(signals)
            recorded = round_scores if stopped is None else self._scores_at_stop(round_scores)
            scores, done = recorded or scores, ends or stopped is not None

            # 3. Record. This precedes the checkpoint, so that no saved round lacks its record.
            self.report(cohort, mixed, recorded)

            # 4. Checkpoint.
            timed, stops = due is Due.CHECKPOINT, stopped is not None
            if scheduled:
                self.rounds.restart_estimate()
            reason = self._checkpoints.save_round(
                self.round, round_scores, due=ends or scheduled, continues=not done, timed=timed, stops=stops
            )
            # Writing a checkpoint can take minutes, so check the signals and the time limit again.
            if not done and reason is None and (scheduled or timed):
                reason = self._due(signals, failure).stop_reason(signals)
                if reason is not None and round_scores is None:
                    scores = self._evaluate()
            stopped, done = reason or stopped, done or reason is not None
            placement = self.callbacks.after_checkpoint() if scheduled and not done else None

        if scores is not None and scores.estimated:  # The stop has come after the round's evaluation.
            scores = self._evaluate()
        self.rounds.halt()
        self.callbacks.after_run()
        self.checkpointer.finish(self.round, self._checkpoints.meta())
        self.module = self.checkpointer.module
        seconds, reached = time.perf_counter() - began, self.callbacks.stop_reason()
        initial = self.callbacks.find(InitialScores)
        return Outcome(
            self.round,
            stopped,
            scores,
            seconds,
            failure,
            reached,
            *self.records.cost(),
            placement,
            None if initial is None else initial.scores,
        )

    def _due(self, signals: StopSignals, failure: str | None) -> Due:
        """Return what has to happen before the next round, if there is one (collective)."""
        return Due.NOTHING if self._complete or failure is not None else self._clock.due(signals)

    @property
    def _complete(self) -> bool:
        return self.round >= self.last or self.callbacks.stop_reason() is not None

    @property
    def _is_evaluated(self) -> bool:
        return self.round % (self._config.evaluate.every or 1) == 0

    def begin(self) -> None:
        """Start the timers of the records."""
        self.records.begin(self._elapsed)

    def step(self, *, stop: bool = False) -> tuple[tuple[int, ...], ExchangeResult]:
        """Run one round without evaluating it.

        Args:
            stop: Whether this rank asks all ranks to stop. The result's ``stop`` says whether any rank did.

        Returns:
            The round's cohort and the result of its exchange.
        """
        if self._party is not None:  # the ranks of a party exchange with different peers, and must agree
            stop = self._party.agree(int(not stop)) == 0
        self.callbacks.before_round(self.round)
        cohort, mixed = self.rounds.step(self.round, stop=stop)
        self.callbacks.after_round(self.round, cohort, mixed)
        self.round += 1
        return cohort, mixed

    def _train_until_meeting(
        self, meetings: Meetings, signals: StopSignals
    ) -> tuple[tuple[int, ...], ExchangeResult]:
        """Run gossip rounds until the ranks meet. Record all but the last, and return its result."""
        assert isinstance(self.rounds, GossipRounds)
        first, local, measured, failed = self.round, list[LocalRound](), list[Measurement](), 0
        while True:
            with self._clock.timing("train"):
                self.callbacks.before_round(self.round)
                local.append(self.rounds.advance(self.round))
            self.round += 1
            failed = 0 if local[-1].counted else failed + bool(local[-1].totals.left_out)
            ends = self._complete or self.callbacks.failure() is not None or len(local) == _MOST_UNRECORDED
            planned = ends or self._is_evaluated or self._checkpoints.is_scheduled(self.round)
            # Only a meeting can tell whether the other ranks' parties have failed too.
            calls = failed == self._config.max_failed_rounds or bool(self._clock.wish(signals, meetings.lag))
            with self._spans("communicate"):
                if meetings.meet_after(self.round, planned=planned, calls=calls):
                    break
            measured.append(self.records.measure())
            self._recorder.emit(RoundPassed(self.round))
        *earlier, last = self.rounds.combine(local)
        if earlier:
            self._report_late(first, earlier, measured)
        self.callbacks.after_round(self.round - 1, last.cohort, last.result)
        return last.cohort, last.result

    def _report_late(self, first: int, rounds: Sequence[FinishedRound], own: Sequence[Measurement]) -> None:
        """Tell the callbacks about the ``rounds`` from number ``first`` on, and emit their records."""
        measured = [(one.cohort, one.result, mine) for one, mine in zip(rounds, own, strict=True)]
        records = self.records.gather(first + len(rounds), measured, None)
        for round_, (one, mine, record) in enumerate(zip(rounds, own, records, strict=True), first):
            self.callbacks.after_round(round_, one.cohort, one.result)
            self._emit(round_ + 1, one, mine, record)

    def _evaluate_round(self, *, exact: bool, failed: bool) -> Scores:
        """Evaluate the last round and tell the callbacks, which may add to the scores of a completed run."""
        scores = self._evaluate(exact=exact)
        self.callbacks.after_evaluation(scores)
        if scores.estimated and self._complete:  # Only exact scores may complete a run.
            return self._evaluate_round(exact=True, failed=failed)
        return self.callbacks.final_scores(scores) if self._complete and not failed else scores

    def _scores_at_stop(self, scores: Scores | None) -> Scores:
        """Return exact scores for an interrupted run. Early stopping does not see a further evaluation."""
        if scores is None or scores.estimated:
            scores = self._evaluate()
            self.callbacks.on_interrupt(scores)
        return scores

    def _evaluate(self, *, exact: bool = True) -> Scores:
        with self._spans("evaluate"), self._clock.timing("evaluate"):
            return self.rounds.evaluate() if exact else self.rounds.estimate()

    def report(self, cohort: tuple[int, ...], mixed: ExchangeResult, scores: Scores | None) -> None:
        """Gather the ranks' measurements of the last round into one record, and emit it on rank 0."""
        own = self.records.measure()
        (record,) = self.records.gather(self.round, [(cohort, mixed, own)], scores)
        if scores is not None and self._scores_logits and self._complete:
            self.rounds.warnings += logit_warnings(self._transport, scores, is_local=self._config.data.local)
        self._emit(
            self.round, FinishedRound(cohort, mixed, self.rounds.causes, self.rounds.measured()), own, record
        )

    def _emit(
        self, rounds_done: int, finished: FinishedRound, own: Measurement, record: dict[str, Any] | None
    ) -> None:
        """Complete the ``record``, which only rank 0 has, and emit it with its notices (collective)."""
        self.callbacks.after_record(rounds_done, own.sent)
        causes = gather_causes(self._transport, finished.causes) if finished.result.left_out else {}
        if record is None:
            return
        for name, value in finished.measured.items():
            record.setdefault(name, value)  # a strategy's own names must not replace standard entries
        record |= self.callbacks.metrics()
        if rounds_done == self.round and (reached := self.callbacks.stop_reason()) is not None:
            record["reached"] = reached
        while self.rounds.warnings:
            self._recorder.emit(Notice(f"warning: {self.rounds.warnings.pop(0)}"))
        watched = [notice for watch in self._watches for notice in watch.notices(record)]
        for notice in (*round_notices(rounds_done, finished.cohort, finished.result, causes), *watched):
            self._recorder.emit(notice)
        self._recorder.emit(RoundFinished(rounds_done, self.last, record))

    def snapshot(self) -> Snapshot:
        """Return the model and all state that the next round depends on. Every rank must call this.

        Unlike writing a checkpoint, this copies a model that is split over ranks to each of them.
        """
        return self.checkpointer.snapshot(self.round, self._checkpoints.meta())

    def restore(self, snapshot: Snapshot, warn: Callable[[str], None] = warnings.warn) -> None:
        """Continue from a checkpoint. Every rank must call this.

        Args:
            snapshot: The shared state and that of the parties hosted here. Its tensors may be lazy.
            warn: Receives a sentence about state that cannot follow a change of the model's split.

        Raises:
            CheckpointError: If the checkpoint is damaged, or belongs to parties with other names.
        """
        self._elapsed = self._checkpoints.restore_meta(snapshot)
        self.round = snapshot.round
        self.callbacks.on_resume(self.round)
        self.checkpointer.restore(snapshot, warn)
