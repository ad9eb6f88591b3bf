"""Commits each round of an elastic run, and records who took part and what a recovery has cost."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from hpc_fl.checkpoint import Snapshot
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.elastic.loop import Attempt, Verdict
from hpc_fl.elastic.replicas import RECOVERY
from hpc_fl.engine.callbacks.base import Callback
from hpc_fl.errors import DeadRanksError
from hpc_fl.training.executor import Trained

UNREPORTED: Final = "unreported recovery"
"""The key, in a commit's metadata, of a recovery that no committed round has recorded yet."""
UNSAVED: Final = "unsaved"
"""The key, in a commit's metadata, that is set while its checkpoint is due: True for the best one so far."""
SENT: Final = "bytes sent"
"""The key, in a commit's metadata, of the bytes that all ranks have sent so far."""


@dataclass(eq=False)
class RoundCommits(Callback):
    """The commits of one session. The round loop calls :meth:`commit` first, and after each round's record.

    Attributes:
        attempt: The generation and its replicas.
        ledger: The session's byte counts, which also get those of commits and of the last recovery.
        droppable: Tells from its name whether a party's tensor gets no replica.
        recovery: The entry of the next record about the change of the group, if there was one.
    """

    attempt: Attempt
    ledger: Ledger
    droppable: Callable[[str], bool]
    recovery: Mapping[str, Any] | None

    def __post_init__(self) -> None:
        self._uncommitted = 0
        """This rank's bytes in a record whose round has not been committed."""
        self._recorded = False
        self.attempt.cleanup.callback(self._carry_bytes)

    def commit(self, snapshot: Snapshot) -> Verdict:
        """Commit the state after a round, or the state from which the session begins (collective)."""
        self.recovery = None if self._recorded else self.recovery
        snapshot.meta[UNREPORTED] = self.recovery
        verdict = self.attempt.commit(snapshot, self.droppable)
        self._uncommitted = 0
        for kind, sent in self.attempt.replicas.ledger.take().items():
            self.ledger.add(kind, sent)
        return verdict

    def saved(self) -> None:
        """Note that the last commit has its checkpoint, so that a recovery need not write that again."""
        for commit in self.attempt.replicas.held:
            commit.meta[UNSAVED] = None

    def require_group(self) -> None:
        """Raise DeadRanksError if the generation has ended, so that no time goes into a lost round."""
        if self.attempt.membership.broken:
            raise DeadRanksError("the group has changed during local training", ())

    def on_trained(self, trained: Trained, params: Tensor, weights: NDArray[np.float32]) -> None:
        self.require_group()

    def after_record(self, rounds_done: int, bytes_sent: Mapping[str, int]) -> None:
        self._uncommitted, self._recorded = sum(bytes_sent.values()), True

    def metrics(self) -> Mapping[str, Any]:
        generation = self.attempt.generation
        members = list(generation.workers[: self.attempt.transport.size])
        entries = {"generation": generation.number, "members": members}
        return entries if self.recovery is None else entries | {"recovery": dict(self.recovery)}

    def _carry_bytes(self) -> None:
        """Pass the bytes that no lasting record has on to the next session."""
        replicas = self.attempt.replicas
        is_prepared = any(commit.contents is None for commit in replicas.held)  # Its record will be kept.
        replicas.ledger.add(
            RECOVERY, sum(self.ledger.take().values()) + self._uncommitted * (not is_prepared)
        )
