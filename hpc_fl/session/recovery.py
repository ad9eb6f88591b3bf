"""Finds state that is newer than a run's checkpoints: in the workers' memory, or in rescue files."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from torch import nn

from hpc_fl.assemble import RunContext
from hpc_fl.comm.transport import Transport
from hpc_fl.config import Config
from hpc_fl.data import Dataset
from hpc_fl.errors import listed
from hpc_fl.resilience import CheckpointStore, Snapshot, layout
from hpc_fl.resilience.elastic import Attempt
from hpc_fl.resilience.replicas import Found, Replicas
from hpc_fl.resilience.rescue import read_rescues
from hpc_fl.rounds import Rounds
from hpc_fl.rounds.callbacks.commits import UNREPORTED, UNSAVED, RoundCommits
from hpc_fl.rundir import RunDir


@dataclass(frozen=True)
class ElasticSession:
    """The parts of an elastic run that a session uses.

    Attributes:
        attempt: The generation and its replicas.
        opened: The data set, if this worker has opened it already.
        repeated: Whether an earlier generation has begun to train.
        resolved: The configuration of this worker's last session, if it holds for every rank.
    """

    attempt: Attempt
    opened: Dataset | None
    repeated: bool
    resolved: Config | None

    @property
    def job(self) -> tuple[str, int] | None:
        """The run's id and the generation, with which rank 0 takes the folder's lock from a lost one."""
        run_id = self.attempt.membership.run_id
        return (run_id, self.attempt.generation.number) if run_id else None


class Recovery:
    """Locates the newest committed round at the start of a session. Every rank must build one.

    Args:
        transport: All ranks of the run.
        elastic: The elastic run, or None for an ordinary one, which can only find rescue files.
        folders: The run folders that this rank may see, if it resumes.
        private: Whether party state must stay on its rank.
        note: Receives notices for the user.

    Attributes:
        found: The result of the search.
    """

    def __init__(
        self,
        transport: Transport,
        elastic: ElasticSession | None,
        folders: Iterable[Path] | None,
        *,
        private: bool,
        note: Callable[[str], None],
    ) -> None:
        self._transport, self._elastic, self._note = transport, elastic, note
        self._replicas = replicas = Replicas(private=private) if elastic is None else elastic.attempt.replicas
        for folder in () if replicas.held else dict.fromkeys(folders or ()):
            newest = max(layout.rounds(RunDir(folder).checkpoints), default=0)
            for commit in read_rescues(folder, newest, note):
                commit.meta[UNSAVED] = bool(commit.meta.get(UNSAVED))
                replicas.adopt(commit)
        self.found = Found(None, {}, None)
        if elastic is not None or folders is not None:
            self.found = replicas.locate(transport, None if elastic is None else elastic.attempt.generation)

    @property
    def repeated(self) -> bool:
        """Whether the session follows a change of the group, and not a start by the user."""
        return self._elastic is not None and self._elastic.repeated

    def fetch(self, site: RunContext, store: CheckpointStore) -> Snapshot | None:
        """Return the committed state with this rank's parties, or None if the checkpoints must serve."""
        if self.found.choice is None:
            return None
        hosted = site.parties.store.party_ids
        snapshot = self._replicas.fetch(self._transport, self.found, hosted)
        if self._replicas.private and not self._replicas.held:  # The site returns as a new process.
            snapshot.parties = store.newest_of(hosted)
        return snapshot

    def _describe(self, rounds_done: int) -> dict[str, Any] | None:
        """Return the record's entry about this recovery and any that no record has yet, and note it."""
        choice, newest = self.found.choice, self.found.newest
        if newest is None and not self.repeated:
            return None
        lost, dropped = max(0, (newest or 0) - rounds_done), [] if choice is None else list(choice.dropped)
        if choice is not None and self._elastic is not None and self.repeated:
            self._note_change(choice.workers, self._elastic.attempt.generation.workers, rounds_done)
        if lost:
            self._note(
                f"warning: some parties' state of round {newest} was lost together with its replicas, so "
                f"{lost} rounds are repeated from round {rounds_done + 1} on. Raise elastic.replicas."
            )
        if dropped:
            self._note(f"the error-feedback residuals of {listed(dropped)} are dropped (elastic.residuals)")
        earlier = self.found.meta.get(UNREPORTED) or {}
        from_disk = choice is None or not self.repeated or earlier.get("source") == "disk"
        return {
            "source": "disk" if from_disk else "memory",
            "lost_rounds": lost + earlier.get("lost_rounds", 0),
            "dropped_residuals": list(dict.fromkeys([*earlier.get("dropped_residuals", ()), *dropped])),
        }

    def _note_change(self, before: Sequence[str], now: Sequence[str], rounds_done: int) -> None:
        changes = {
            "without": [one for one in before if one not in now],
            "with": [one for one in now if one not in before],
        }
        if text := " and ".join(f"{word} {listed(names)}" for word, names in changes.items() if names):
            self._note(f"from round {rounds_done + 1} on {text}")

    def make_commits(self, site: RunContext, rounds: Rounds, rounds_done: int) -> RoundCommits | None:
        """Report what was recovered, and return the callback that commits an elastic run's rounds."""
        recovery = self._describe(rounds_done)
        if self._elastic is None:
            return None
        attempt, drops = self._elastic.attempt, site.config.elastic.residuals == "drop"
        commits = RoundCommits(
            attempt, site.ledger, lambda name: drops and rounds.is_residual(name), recovery
        )
        if (
            site.stages is None and not site.config.in_real_time
        ):  # Only then does the main thread run the model.
            _interrupt_on_break(attempt, site.model.module, commits.require_group)
        return commits


def _interrupt_on_break(attempt: Attempt, module: nn.Module, check: Callable[[], None]) -> None:
    """Make the next forward pass call ``check`` once the generation has ended. Until then it is free."""
    lock, listeners = threading.Lock(), attempt.membership.on_break

    def add_hook() -> None:
        with lock:
            if add_hook in listeners:
                hooks.append(module.register_forward_pre_hook(lambda *_: check()))

    def remove() -> None:
        with lock:
            listeners.remove(add_hook)
            for hook in hooks:
                hook.remove()

    hooks: list[Any] = []
    listeners.append(add_hook)
    attempt.always.callback(remove)
