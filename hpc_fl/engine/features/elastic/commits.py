"""Commits each round of an elastic run, and records who took part and what a recovery has cost.

A commit is the state after a round, which the workers keep in memory and replicate among themselves.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from hpc_fl.core.telemetry.ledger import RECOVERY, Ledger
from hpc_fl.core.telemetry.spans import Spans
from hpc_fl.elastic.commit import SENT, UNREPORTED
from hpc_fl.elastic.loop import Attempt, NewcomersWaitError, Verdict
from hpc_fl.elastic.rescue import COMMIT
from hpc_fl.engine.callbacks.base import Callback, PendingCheckpoint
from hpc_fl.engine.checkpoints import UNSAVED
from hpc_fl.errors import DeadRanksError


@dataclass(eq=False)
class RoundCommits(Callback):
    """Commits the state from which a session begins, and the state after each of its rounds.

    Attributes:
        attempt: The generation and its replicas.
        ledger: The session's byte counts, which also get those of commits and of the last recovery.
        spans: The session's timers, in which a commit counts as ``checkpoint``.
        droppable: Tells from its name whether a party's tensor gets no replica.
        recovery: The entry of the next record about the change of the group, if there was one.
    """

    attempt: Attempt
    ledger: Ledger
    spans: Spans
    droppable: Callable[[str], bool]
    recovery: Mapping[str, Any] | None

    def __post_init__(self) -> None:
        self._uncommitted = 0
        """This rank's bytes in a record whose round has not been committed."""
        self._recorded = self._is_writing = False
        self.attempt.cleanup.callback(self._carry_bytes)

    @contextmanager
    def around_checkpoint(self, checkpoint: PendingCheckpoint) -> Iterator[None]:
        """Commit the round, let the loop write any checkpoint, and then admit newcomers (collective).

        The commit comes first, so that a fault during the checkpoint loses nothing.

        Raises:
            NewcomersWaitError: If workers wait to join or to leave, and the run has rounds left.
        """
        with self.spans("checkpoint"):
            verdict = self._commit(checkpoint)
        checkpoint.due = checkpoint.due or verdict.save
        if verdict.stop is not None:
            checkpoint.stop = verdict.stop

        self._is_writing = True
        yield
        self._is_writing = False

        if checkpoint.due:  # It is written now, so a recovery need not write it again.
            for commit in self.attempt.replicas.held:
                commit.meta[UNSAVED] = None
        if verdict.newcomers and checkpoint.continues and not checkpoint.is_start:
            raise NewcomersWaitError

    def _commit(self, checkpoint: PendingCheckpoint) -> Verdict:
        """Commit the present state, and return the group's decision on saving, stopping and newcomers."""
        snapshot, bytes_sent = checkpoint.prepare_commit()
        if self._recorded:  # The recovery is in a record, which this commit makes permanent.
            self.recovery = None
        # None means that no checkpoint is due. Otherwise the value says whether it is the best one so far.
        snapshot.meta[UNSAVED] = checkpoint.best if checkpoint.due else None
        snapshot.meta[SENT] = bytes_sent
        snapshot.meta[UNREPORTED] = self.recovery
        verdict = self.attempt.commit(snapshot, self.droppable)
        self._uncommitted = 0
        for kind, sent in self.attempt.replicas.ledger.take().items():
            self.ledger.add(kind, sent)
        return verdict

    def checkpoint_meta(self) -> Mapping[str, Any]:
        """Name the checkpoint's commit, so that a resume knows which hosts' folders it can do without."""
        replicas = self.attempt.replicas
        if replicas.private or not self._is_writing:
            return {}
        (commit,) = replicas.held
        return {COMMIT: [commit.id, list(commit.workers), commit.contents]}

    def require_group(self) -> None:
        """Raise DeadRanksError if the generation has ended, so that no time goes into a lost round."""
        if self.attempt.membership.broken:
            raise DeadRanksError("the group has changed during local training", ())

    def after_record(self, rounds_done: int, bytes_sent: Mapping[str, int]) -> None:
        self._uncommitted = sum(bytes_sent.values())
        self._recorded = True

    def metrics(self) -> Mapping[str, Any]:
        generation = self.attempt.generation
        members = list(generation.workers[: self.attempt.transport.size])
        entries = {"generation": generation.number, "members": members}
        return entries if self.recovery is None else entries | {"recovery": dict(self.recovery)}

    def _carry_bytes(self) -> None:
        """Pass the bytes that no lasting record has on to the next session."""
        replicas = self.attempt.replicas
        is_prepared = any(commit.contents is None for commit in replicas.held)  # Its record will be kept.
        unrecorded = sum(self.ledger.take().values())
        if not is_prepared:
            unrecorded += self._uncommitted
        replicas.ledger.add(RECOVERY, unrecorded)
