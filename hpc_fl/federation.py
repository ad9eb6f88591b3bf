"""The round loop: a round, its evaluation, its record, its checkpoint.

    rounds.step      parties of the cohort train; what they have learned travels; the strategy applies it
    rounds.evaluate  the model is measured on held-out samples, each rank a share of them
    report           what the ranks measured becomes one record
    checkpoint       each rank writes the state of its parties

All of this is the same for every algorithm. A new one is a file in :mod:`hpc_fl.strategies`; another way
for parties to meet, such as one model for all or one for each, is a file in :mod:`hpc_fl.rounds`.
"""

from __future__ import annotations

import json
import math
import time
import warnings
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from torch import Tensor, nn

from hpc_fl.assemble import Site
from hpc_fl.assemble.checkpointer import Checkpointer
from hpc_fl.comm.control import allgather_bytes
from hpc_fl.comm.runtime import StopSignals
from hpc_fl.config.pairing.parties import VERTICAL
from hpc_fl.config.run import Stop
from hpc_fl.errors import CheckpointError
from hpc_fl.exchange import Mixed
from hpc_fl.metrics import RoundRecords
from hpc_fl.privacy.budget import PrivacyBudget
from hpc_fl.resilience import CheckpointStore, SeparateStores, Snapshot
from hpc_fl.rounds import Rounds
from hpc_fl.rounds.balance import Balance, Placement
from hpc_fl.rounds.goal import Goal
from hpc_fl.telemetry.audit import Audit
from hpc_fl.telemetry.events import CheckpointWritten, Notice, PartyLeftOut, Recorder, RoundFinished
from hpc_fl.training.evaluate import Scores
from hpc_fl.training.losses import LOSSES


@dataclass(frozen=True)
class Outcome:
    """How a run ended: ``stopped`` names the signal that ended it early, None when it completed; ``failure``
    says why it could not go on; ``reached`` which goal of ``stop`` ended it; ``placement`` that parties are
    to move there, and to go on. ``elapsed`` seconds and ``bytes_sent``, by all ranks, are what its rounds
    took, those of earlier sessions included.
    """

    rounds_done: int
    stopped: str | None
    scores: Scores | None
    seconds: float
    failure: str | None = None
    reached: str | None = None
    elapsed: float = 0.0
    bytes_sent: int = 0
    placement: Placement | None = None

    @property
    def reason(self) -> str:
        """Why the run ended, in a few words."""
        if self.failure is not None:
            return "failed"
        if self.stopped is not None:
            return f"stopped by {self.stopped}"
        return "completed" if self.reached is None else f"completed: {self.reached}"


class Federation:
    """A training by all parties. Made on every rank from equal parts; every rank must make the same calls.

    ``round`` counts the rounds that are done, and ``last`` is the one after which the run ends. ``module``:
    what :meth:`run` has made.
    """

    def __init__(
        self, site: Site, rounds: Rounds, checkpoints: CheckpointStore | SeparateStores, recorder: Recorder
    ) -> None:
        self.rounds, self.model = rounds, site.model
        measured = site.world, site.ledger, site.spans, site.counts, site.transport.size
        per_byte = site.parties.tokens_per_byte if site.work.loss is LOSSES["cross_entropy"] else None
        self.records = RoundRecords(*measured, servers=site.config.comm.servers, tokens_per_byte=per_byte)
        self.round, self.last = 0, site.config.rounds
        self.module: nn.Module = site.model.module
        self._site, self._config, self._transport = site, site.config, site.world
        self.checkpointer, self._recorder = Checkpointer(site, rounds, checkpoints), recorder
        self._names = list(site.parties.store.names)
        self._goal = Goal(site.config.stop or Stop(), site.work.loss.classifies)
        self.privacy: PrivacyBudget | None = None
        self.audit: Audit | None = None
        self._best: float | None = None
        self._elapsed = 0.0
        self._fruitless = 0
        """Rounds in a row in which no party's update counted."""
        parties, servers = site.parties, site.config.comm.servers
        self._balance = (
            Balance(site.transport, parties.sizes, parties.placement, servers)
            if site.config.comm.balance and isinstance(checkpoints, CheckpointStore)
            else None
        )

    @property
    def params(self) -> Tensor:
        """The agreed values (n,), the same bits on every rank; under gossip those of the consensus model when
        it was evaluated last.
        """
        return self.rounds.params

    def run(self, signals: StopSignals) -> Outcome:
        """Runs the rounds that are left, or until the goal is reached, a signal asks to stop, or too many
        rounds in a row changed nothing. A checkpoint ends it.
        """
        began, stopped, failure = time.perf_counter(), None, None
        self.begin()
        ends = self.round >= self.last or self._reached is not None
        if ends and self.privacy is not None and self._config.partition.name == VERTICAL:
            self.privacy.count()  # there measuring tells of samples, too
        scores, placement = self._evaluate() if ends else None, None
        while not ends and placement is None:
            cohort, mixed = self.step(stop=signals.requested is not None)
            if mixed.stop:
                stopped = signals.requested or "a signal to another rank"
            failure = self._why_failed(mixed)
            over = self.round == self.last or self._reached is not None
            ends = over or stopped is not None or failure is not None
            measured = self._evaluate() if ends or self.round % self._config.evaluate.every == 0 else None
            if measured is not None:
                scores = measured
                self._goal.add(measured)
                ends = ends or self._goal.reached is not None
            # The record first: after a kill between the two, resuming writes it again.
            self.report(cohort, mixed, measured)
            every = self._config.checkpoint.every
            if ends or (every is not None and self.round % every == 0):
                self._checkpoint(measured)
                if self._balance is not None and not ends:
                    placement = self._balance.better(self.records.trained)
        self.checkpointer.finish(self.round, self._meta())
        self.module = self.checkpointer.module
        seconds = time.perf_counter() - began
        return Outcome(
            self.round,
            stopped,
            scores,
            seconds,
            failure,
            self._reached,
            *self.records.cost(),
            placement,
        )

    @property
    def _reached(self) -> str | None:
        """Why the run may end before its last round, or must."""
        return self._goal.reached or (None if self.privacy is None else self.privacy.spent)

    def begin(self) -> None:
        """Starts the clocks of the records."""
        self.records.begin(self._elapsed)

    def step(self, *, stop: bool = False) -> tuple[tuple[int, ...], Mixed]:
        """One round, without evaluation: the cohort, and what was exchanged.

        ``stop``: this rank asks all to stop; the answer is in the result, the same on every rank.
        """
        if self._site.party is not None:  # the ranks of a party send to different others: all must ask alike
            stop = self._site.party.agree(int(not stop)) == 0
        if (cohort := self._site.online(self.round)) is not None:
            self.rounds.renew(cohort)
        if self.privacy is not None:
            self.privacy.count()
        done = self.rounds.step(self.round, stop=stop)
        self.round += 1
        if self._balance is not None:
            self._balance.add(done[0])
        return done

    def _why_failed(self, mixed: Mixed) -> str | None:
        """Why the run cannot go on, after ``max_failed_rounds`` rounds in which nothing changed."""
        self._fruitless = 0 if mixed.changes else self._fruitless + 1
        most = self._config.max_failed_rounds
        if most is not None and self._config.keeps_pace != "synchronous":  # of so many parties each
            most *= -(-self._config.parties // self.rounds.cohort.expected())
        if most is None or self._fruitless < most:
            return None
        return (
            f"no party's update counted in {self._fruitless} rounds in a row, and the model did not change: "
            "see the warnings above; where updates are not finite, a smaller training.optimizer.lr helps, "
            "or training.clip_norm; where none came in time, a larger cohort.within (max_failed_rounds says "
            "how many rounds may fail)"
        )

    def _evaluate(self) -> Scores:
        with self._site.spans("evaluate"):
            return self.rounds.evaluate()

    def report(self, cohort: tuple[int, ...], mixed: Mixed, scores: Scores | None) -> None:
        """Gathers what the ranks measured in the round, and hands it to the sinks."""
        record = self.records.make(self.round, cohort, mixed, scores)
        if self.audit is not None:
            told = {} if self.privacy is None else self.privacy.record()
            self.audit.add(self.round, self.records.of_round, told)
        causes = self._all_causes() if mixed.left_out else {}
        if record is None:
            return
        for name, value in self.rounds.measured().items():
            record.setdefault(name, value)  # whatever an algorithm calls its own
        if self.privacy is not None:
            record |= self.privacy.record()
        if self._reached is not None:
            record["reached"] = self._reached
        if mixed.left_out:
            first = min(causes, default=mixed.left_out[0])
            reason = causes.get(first, "its update, or the sum of its rank's, is not finite")
            self._recorder.emit(PartyLeftOut(self.round, mixed.left_out, f"in party {first} {reason}"))
        if not mixed.changes:
            why = "" if mixed.left_out else "no party of its cohort has samples, or none came in time"
            why = mixed.refused or why
            text = f"warning: round {self.round} changed nothing, no update counted"
            self._recorder.emit(Notice(f"{text}: {why}" if why else text))
        self._recorder.emit(RoundFinished(self.round, self.last, record))

    def _all_causes(self) -> dict[int, str]:
        """Why parties were left out of the last round, by party, from all ranks."""
        mine = json.dumps(list(self.rounds.causes.items())).encode()
        return {
            party: why for text in allgather_bytes(self._transport, mine) for party, why in json.loads(text)
        }

    def _checkpoint(self, scores: Scores | None) -> None:
        began = time.perf_counter()
        with self._site.spans("checkpoint"):
            value = None if scores is None else -scores.loss if scores.accuracy is None else scores.accuracy
            # NaN is no score: nothing would ever be better.
            before = -math.inf if self._best is None else self._best
            best = self._config.checkpoint.best and value is not None and value > before
            self._best = value if best else self._best
            path = self.checkpointer.write(self.round, self._meta(), best=best)
        self._recorder.emit(CheckpointWritten(self.round, path, best, time.perf_counter() - began))

    def snapshot(self) -> Snapshot:
        """Return the model and all state that the next round depends on. Every rank must call this.

        Unlike writing a checkpoint, this copies a model that is split over ranks to each of them.
        """
        return self.checkpointer.snapshot(self.round, self._meta())

    def _meta(self) -> dict[str, Any]:
        """Return the round loop's own state, as JSON."""
        found = self._site.parties
        meta: dict[str, Any] = {
            "best": self._best,
            "elapsed": self.records.elapsed,
            "goal": self._goal.state(),
        }
        if self._names:
            meta |= {"names": self._names, "classes": found.dataset.classes, "samples": found.sizes.tolist()}
        return meta

    def restore(self, snapshot: Snapshot, warn: Callable[[str], None] = warnings.warn) -> None:
        """Continue from a checkpoint. Every rank must call this.

        Args:
            snapshot: The shared state and that of the parties hosted here. Its tensors may be lazy.
            warn: Receives a sentence about state that cannot follow a change of the model's split.

        Raises:
            CheckpointError: If the checkpoint is damaged, or belongs to parties with other names.
        """
        had, away = snapshot.meta.get("names", []), self._config.cohort.within is not None
        if had != (self._names[: len(had)] if away else self._names):
            raise CheckpointError(
                f"the run was begun by {', '.join(had) or 'parties without names'}, and now there are "
                f"{', '.join(self._names) or 'none with names'}: go on with the same ones, or start a new run"
            )
        best, elapsed = snapshot.meta.get("best"), snapshot.meta.get("elapsed")
        goal = snapshot.meta.get("goal", self._goal.state())
        if not isinstance(best, float | None) or not isinstance(elapsed, float) or not Goal.is_state(goal):
            raise CheckpointError(
                f"the checkpoint of round {snapshot.round} has best={best!r}, elapsed={elapsed!r} and "
                f"goal={goal!r}, not what a run notes there; remove it to go on from the one before"
            )
        self.round, self._best, self._elapsed = snapshot.round, best, elapsed
        self._goal.restore(goal)
        if (cohort := self._site.online.resumed(self.round)) is not None:
            self.rounds.renew(cohort)
        self.checkpointer.restore(snapshot, warn)
