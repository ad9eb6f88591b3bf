"""What an elastic run adds to a session: its commits, and copies of its records."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any

from torch import nn

from hpc_fl.checkpoint import CheckpointStore
from hpc_fl.config import Config
from hpc_fl.elastic.loop import Attempt
from hpc_fl.engine.assemble import RunContext
from hpc_fl.engine.features.elastic.commits import RoundCommits
from hpc_fl.engine.features.elastic.record_copies import RecordCopies
from hpc_fl.engine.features.elastic.replication_watch import ReplicationWatch
from hpc_fl.engine.rounds import Rounds
from hpc_fl.engine.session.feature import Feature, SessionStart


class Elastic(Feature):
    """The feature of a session that is one generation's ``attempt`` at an elastic run."""

    def __init__(self, attempt: Attempt) -> None:
        self._attempt = attempt

    def make_watch(self, config: Config, *, regrouped: bool) -> ReplicationWatch:
        return ReplicationWatch(config.elastic, regrouped=regrouped)

    def callback_before_users(self, start: SessionStart) -> RecordCopies | None:
        """Copy the records into every folder, if the run has several."""
        storage = start.storage
        if isinstance(storage.checkpoints, CheckpointStore):
            return None
        path = storage.folder.metrics if storage.keeps_files else None
        copies = RecordCopies(start.context.world, path, start.context.ledger)
        copies.open(start.keep_records_until, recovering=start.recovery.repeated)
        return copies

    def callback_after_users(
        self, context: RunContext, rounds: Rounds, recovered: dict[str, Any] | None
    ) -> RoundCommits:
        """Commit each round, after all other callbacks have had their turn."""
        drops_residuals = context.config.elastic.residuals == "drop"
        # Replicas of the inner state would undo the savings of a lossy codec.
        drops_inner = context.config.exchange.compresses

        def droppable(name: str) -> bool:
            return drops_residuals and (
                rounds.is_residual(name) or (drops_inner and rounds.is_inner_state(name))
            )

        commits = RoundCommits(self._attempt, context.ledger, context.spans, droppable, recovered)
        runs_in_main_thread = context.stages is None and not context.config.in_real_time
        if runs_in_main_thread:
            _interrupt_on_break(self._attempt, context.model.module, commits.require_group)
        return commits


def _interrupt_on_break(attempt: Attempt, module: nn.Module, check: Callable[[], None]) -> None:
    """Make the next forward pass call ``check`` once the generation has ended. Until then it is free."""
    lock = threading.Lock()
    listeners = attempt.membership.on_break

    def add_hook() -> None:
        with lock:
            if add_hook in listeners:  # Otherwise ``remove`` has run, and nobody would remove the hook.
                hooks.append(module.register_forward_pre_hook(lambda *_: check()))

    def remove() -> None:
        with lock:
            listeners.remove(add_hook)
            for hook in hooks:
                hook.remove()

    hooks: list[Any] = []
    listeners.append(add_hook)
    attempt.always.callback(remove)
