"""The round loop: train, evaluate, record, checkpoint.

The loop is the same for every algorithm. Algorithms are in :mod:`hpc_fl.strategies`, the ways in which
parties share a model in :mod:`hpc_fl.engine.rounds`, and optional features in :mod:`hpc_fl.engine.callbacks`.
"""

from __future__ import annotations

import json
import math
import time
import warnings
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any

from torch import Tensor, nn

from hpc_fl.checkpoint import CheckpointStore, SeparateStores, Snapshot
from hpc_fl.comm.control import allgather_bytes
from hpc_fl.comm.gate import declare
from hpc_fl.comm.gate.kinds.control import EXCLUSIONS
from hpc_fl.comm.runtime import StopSignals
from hpc_fl.core.telemetry.audit import Audit
from hpc_fl.core.telemetry.events import CheckpointWritten, Notice, PartyLeftOut, Recorder, RoundFinished
from hpc_fl.elastic.loop import NewcomersWaitError, Verdict
from hpc_fl.elastic.replicas import RECOVERY, REPLICATION
from hpc_fl.engine.assemble import RunContext
from hpc_fl.engine.assemble.callbacks import make_loop_callbacks
from hpc_fl.engine.assemble.checkpointer import Checkpointer
from hpc_fl.engine.callbacks.audit import AuditLogging
from hpc_fl.engine.callbacks.base import Callback, PartyPlacement
from hpc_fl.engine.callbacks.commits import SENT, UNSAVED, RoundCommits
from hpc_fl.engine.callbacks.group import CallbackGroup
from hpc_fl.engine.callbacks.privacy import PrivacyCallback
from hpc_fl.engine.metrics import RoundRecords
from hpc_fl.engine.rounds import Rounds
from hpc_fl.engine.rounds.monitor import Monitor, make_monitor
from hpc_fl.errors import CheckpointError
from hpc_fl.exchange import ExchangeResult
from hpc_fl.training.evaluation.evaluate import Scores
from hpc_fl.training.objectives.losses import LOSSES


@dataclass(frozen=True)
class Outcome:
    """The final status of a run.

    Attributes:
        rounds_done: The number of completed rounds, including those before a resume.
        stopped: The signal that ended the run early, or None.
        scores: The last evaluation.
        seconds: The wall time since the run was started or resumed.
        failure: Why the run could not continue, or None.
        reached: The early-stopping target or privacy budget that ended the run, or None.
        elapsed: The wall time of all rounds, including those before a resume.
        bytes_sent: The bytes that all ranks sent, including those before a resume.
        placement: The placement with which the run is to continue, if load balancing moves parties.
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
        site: The run's objects on this rank.
        rounds: Executes single rounds.
        checkpoints: Stores the checkpoints.
        recorder: Receives the run's events.
        callbacks: Further callbacks, which run after those that the configuration implies.

    Attributes:
        round: The number of completed rounds.
        last: The number of rounds after which the run ends.
        module: The trained module, once :meth:`run` has returned.
    """

    def __init__(
        self,
        site: RunContext,
        rounds: Rounds,
        checkpoints: CheckpointStore | SeparateStores,
        recorder: Recorder,
        callbacks: Iterable[Callback] = (),
    ) -> None:
        self.rounds, self.model = rounds, site.model
        measured = site.world, site.ledger, site.spans, site.counts, site.transport.size
        per_byte = site.parties.tokens_per_byte if site.work.loss is LOSSES["cross_entropy"] else None
        self.records = RoundRecords(
            *measured,
            servers=site.config.comm.servers,
            tokens_per_byte=per_byte,
            further_kinds=(REPLICATION, RECOVERY) if site.config.elastic.enabled else (),
        )
        self.checkpointer = Checkpointer(site, rounds, checkpoints)
        classifies = site.work.loss.classifies
        monitor = make_monitor(site.config.evaluate, rounds.metrics, classifies=classifies)
        self._usual = Monitor.built_in("accuracy" if classifies else "loss")
        self._monitor = monitor or self._usual
        configured = make_loop_callbacks(
            site.config,
            rounds,
            site.parties,
            site.online,
            site.transport,
            classifies=classifies,
            monitor=monitor,
            shared_folder=isinstance(checkpoints, CheckpointStore),
            training_seconds=lambda: self.records.trained,
        )
        self.callbacks = CallbackGroup([*configured, *rounds.callbacks.members, *callbacks])
        self.callbacks.register_state(rounds.registry)
        self.round, self.last = 0, site.config.rounds
        self.module: nn.Module = site.model.module
        self._config, self._transport, self._party = site.config, site.world, site.party
        self._spans, self._recorder = site.spans, recorder
        self._commits = self.callbacks.find(RoundCommits)
        self._unsaved: bool | None = None
        """Whether the checkpoint that is due is the best one, or None if none is due."""
        self._best: float | None = None
        self._elapsed = 0.0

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
        """Run the remaining rounds, or stop earlier if a callback or a signal asks for it.

        The last round is always saved in a checkpoint. It is also evaluated, unless the launcher of an
        elastic run has asked for the stop or was lost.

        Raises:
            NewcomersWaitError: In an elastic run, after a commit, if workers wait to join.
        """
        began, failure, placement = time.perf_counter(), None, None
        evaluate_every, save_every = self._config.evaluate.every, self._config.checkpoint.every
        self.begin()
        stopped = self._commit(None, may_regroup=False, may_stop=not self._complete)
        done = self._complete or stopped is not None
        scores = self.callbacks.final_scores(self._evaluate()) if self._complete else None
        while not done and placement is None:
            cohort, mixed = self.step(stop=signals.requested is not None)
            stopped = (signals.requested or "a signal to another rank") if mixed.stop else None
            failure = self.callbacks.failure()
            done = self._complete or stopped is not None or failure is not None
            measured = None
            if done or self.round % evaluate_every == 0:
                scores = measured = self._evaluate()
                self.callbacks.after_evaluation(measured)
                if self._complete and failure is None:
                    scores = measured = self.callbacks.final_scores(measured)
                    done = True
            self.report(cohort, mixed, measured)  # before the checkpoint, so that a resume rewrites it
            due = done or (save_every is not None and self.round % save_every == 0)
            self._unsaved = self._is_best(measured) if due else None
            stopped = self._commit(measured, may_regroup=not done, may_stop=not done) or stopped
            done = done or stopped is not None
            placement = self.callbacks.after_checkpoint() if due and not done else None
        self.rounds.halt()
        self.callbacks.after_run()
        self.checkpointer.finish(self.round, self._meta())
        self.module = self.checkpointer.module
        seconds, reached = time.perf_counter() - began, self.callbacks.stop_reason()
        return Outcome(
            self.round, stopped, scores, seconds, failure, reached, *self.records.cost(), placement
        )

    @property
    def _complete(self) -> bool:
        return self.round >= self.last or self.callbacks.stop_reason() is not None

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

    def _evaluate(self) -> Scores:
        with self._spans("evaluate"):
            return self.rounds.evaluate()

    def report(self, cohort: tuple[int, ...], mixed: ExchangeResult, scores: Scores | None) -> None:
        """Gather the ranks' measurements of the last round into one record, and emit it on rank 0."""
        record = self.records.make(self.round, cohort, mixed, scores)
        self.callbacks.after_record(self.round, self.records.of_round)
        causes = self._all_causes() if mixed.left_out else {}
        if record is None:
            return
        for name, value in self.rounds.measured().items():
            record.setdefault(name, value)  # a strategy's own names must not replace standard entries
        record |= self.callbacks.metrics()
        if (reached := self.callbacks.stop_reason()) is not None:
            record["reached"] = reached
        if mixed.replayed:
            self._recorder.emit(Notice(f"round {self.round} {mixed.replayed}"))
        if mixed.left_out:
            first = min(causes, default=mixed.left_out[0])
            reason = causes.get(first, "its update, or the sum of its rank's, is not finite")
            self._recorder.emit(PartyLeftOut(self.round, mixed.left_out, f"in party {first} {reason}"))
        if not mixed.changes and (cohort or mixed.refused):
            why = "" if mixed.left_out else "no party of its cohort has samples, or none came in time"
            why = mixed.refused or why
            text = f"warning: round {self.round} changed nothing, no update counted"
            self._recorder.emit(Notice(f"{text}: {why}" if why else text))
        self._recorder.emit(RoundFinished(self.round, self.last, record))

    def _all_causes(self) -> dict[int, str]:
        """Return the reason for each party, of any rank, that was excluded from the last round."""
        mine = json.dumps(list(self.rounds.causes.items())).encode()
        texts = allgather_bytes(declare(self._transport, EXCLUSIONS), mine)
        return {party: why for text in texts for party, why in json.loads(text)}

    def _commit(self, scores: Scores | None, *, may_regroup: bool, may_stop: bool) -> str | None:
        """Commit the round of an elastic run, and write any checkpoint that is due. Return a reason to stop.

        The commit comes first, so that a fault during the checkpoint loses nothing.
        """
        verdict = Verdict()
        if self._commits is not None:
            with self._spans("checkpoint"):
                self.callbacks.before_commit()
                meta = self._meta() | {UNSAVED: self._unsaved, SENT: self.records.cost()[1]}
                verdict = self._commits.commit(self.checkpointer.state(self.round, meta))
        stop = verdict.stop if may_stop else None
        if (stop is not None or verdict.save) and self._unsaved is None:
            self._unsaved = self._is_best(scores)
        if self._unsaved is not None:
            self._checkpoint(best=self._unsaved)
        if verdict.newcomers and may_regroup:
            raise NewcomersWaitError
        return stop

    def _is_best(self, scores: Scores | None) -> bool:
        """Return whether the round's checkpoint is the best so far, and if so remember its score."""
        score = None if scores is None else self._monitor.value(scores)
        value = None if score is None else self._monitor.sign * score
        before = -math.inf if self._best is None else self._best  # NaN never becomes the best
        best = self._config.checkpoint.best and value is not None and value > before
        self._best = value if best else self._best
        return best

    def _checkpoint(self, *, best: bool) -> None:
        began = time.perf_counter()
        with self._spans("checkpoint"):
            path = self.checkpointer.write(self.round, self._meta(), best=best)
        self._unsaved = None
        if self._commits is not None:
            self._commits.saved()
        self._recorder.emit(CheckpointWritten(self.round, path, best, time.perf_counter() - began))

    def snapshot(self) -> Snapshot:
        """Return the model and all state that the next round depends on. Every rank must call this.

        Unlike writing a checkpoint, this copies a model that is split over ranks to each of them.
        """
        return self.checkpointer.snapshot(self.round, self._meta())

    def _meta(self) -> dict[str, Any]:
        best = {"best": self._best, "monitor": [self._monitor.key, self._monitor.sign]}
        return {**best, "elapsed": self.records.elapsed, **self.callbacks.checkpoint_meta()}

    def restore(self, snapshot: Snapshot, warn: Callable[[str], None] = warnings.warn) -> None:
        """Continue from a checkpoint. Every rank must call this.

        Args:
            snapshot: The shared state and that of the parties hosted here. Its tensors may be lazy.
            warn: Receives a sentence about state that cannot follow a change of the model's split.

        Raises:
            CheckpointError: If the checkpoint is damaged, or belongs to parties with other names.
        """
        self.callbacks.restore_meta(snapshot.meta)
        best, elapsed = snapshot.meta.get("best"), snapshot.meta.get("elapsed")
        if not isinstance(best, float | None) or not isinstance(elapsed, float):
            raise CheckpointError(
                f"the checkpoint of round {snapshot.round} is damaged: it has best={best!r} and "
                f"elapsed={elapsed!r}. Remove it to resume from the one before."
            )
        monitor = snapshot.meta.get("monitor", [self._usual.key, self._usual.sign])
        self._best = best if monitor == [self._monitor.key, self._monitor.sign] else None
        self.round, self._elapsed, self._unsaved = snapshot.round, elapsed, snapshot.meta.get(UNSAVED)
        self.callbacks.on_resume(self.round)
        self.checkpointer.restore(snapshot, warn)
