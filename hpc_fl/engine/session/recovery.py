"""Finds state that is newer than a run's checkpoints: in the workers' memory, or in rescue files.

An elastic run commits the state of each round to its workers' memory. A worker that must stop writes its
commits to a rescue file. A generation is the group of workers between two changes of membership.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from operator import attrgetter
from pathlib import Path
from typing import Any, Final

from hpc_fl.checkpoint import CheckpointStore, Snapshot, layout
from hpc_fl.checkpoint.migrations import COMMIT_FORMATS
from hpc_fl.comm.control import allgather_integers, allgather_json
from hpc_fl.comm.gate import declare
from hpc_fl.comm.gate.kinds.control import CHECKPOINTS, COMMITS
from hpc_fl.comm.threads.transport import solo
from hpc_fl.comm.transport import Transport
from hpc_fl.config import Config
from hpc_fl.data import Dataset
from hpc_fl.elastic.commit import UNREPORTED, Commit
from hpc_fl.elastic.membership.base import Generation
from hpc_fl.elastic.replicas import Found, Replicas
from hpc_fl.elastic.rescue import read_checkpoint, read_rescues
from hpc_fl.engine.assemble import RunContext
from hpc_fl.engine.assemble.models.kept_module import KeptModule
from hpc_fl.engine.callbacks.state_restart import STALE_STATE
from hpc_fl.engine.checkpoints import UNSAVED
from hpc_fl.engine.plan.data.data_privacy import split_rule
from hpc_fl.engine.plan.data.resume_info import ResumeInfo
from hpc_fl.engine.rundir import RunDir
from hpc_fl.errors import ConfigError, listed


@dataclass(frozen=True, kw_only=True)
class Handover:
    """What a session takes over from its process. The defaults are those of a run whose ranks are fixed.

    Attributes:
        generation: The workers of this session.
        replicas: The commits that this process holds.
        cleanup: Takes the functions that free the session's resources once its generation has ended.
        job: The run's id and the generation, with which rank 0 takes the folder's lock from a lost one.
        opened: The data set, if this process has opened it already.
        module: The module of this process's last session.
        resolved: The configuration of that session, if there was one.
        repeated: Whether an earlier generation has begun to train.
    """

    generation: Generation | None = None
    replicas: Replicas | None = None
    cleanup: ExitStack | None = None
    job: tuple[str, int] | None = None
    opened: Dataset | None = None
    module: KeptModule | None = None
    resolved: Config | None = None
    repeated: bool = False

    @property
    def has_regrouped(self) -> bool:
        """Whether the workers have changed since the run's start."""
        return self.generation is not None and self.generation.number > 1

    def has_data_of(self, asked: Config, agreed: Config, before: ResumeInfo) -> bool:
        """Return whether the data that were opened under ``asked`` are the run's, which may have resumed."""
        if self.opened is None or before.reads_as_earlier:
            return False
        # A data function may read the model's settings, such as the name of its tokenizer.
        settings = attrgetter("data", "seed", "model", "evaluate.holdout")
        return settings(asked) == settings(agreed) and split_rule(asked) == split_rule(agreed)


FIXED_RANKS: Final = Handover()


class Recovery:
    """Locates the newest committed round at the start of a session. Every rank must build one.

    Args:
        transport: All ranks of the run.
        handover: Has this process's commits. A run whose ranks are fixed can only find rescue files.
        folders: The run folders that this rank may see, its own last, if it resumes.
        private: Whether party state must stay on its rank.
        note: Receives notices for the user.

    Attributes:
        found: The result of the search.
        repeated: Whether the session follows a change of the group, and not a start by the user.
    """

    def __init__(
        self,
        transport: Transport,
        handover: Handover,
        folders: Sequence[Path] | None,
        *,
        private: bool,
        note: Callable[[str], None],
    ) -> None:
        self._transport = transport
        self._generation = handover.generation
        self.repeated = handover.repeated
        self._note = note
        self._replicas = replicas = handover.replicas or Replicas(private=private)
        if replicas.private != private:
            raise ConfigError("data.local: in an elastic run, set it on every rank or on none")
        # Whether this process holds a completed commit that it took part in. ``order[0]`` is the commit's
        # generation, which is 0 for one that was read from disk.
        self._in_memory = any(commit.order[0] and commit.contents is not None for commit in replicas.held)

        if folders and private:  # A site reads no other site's state.
            folders = folders[-1:]
        if not replicas.held:  # A new process adopts the rescue files that are newer than the checkpoints.
            for folder in dict.fromkeys(folders or ()):
                newest = max(layout.rounds(RunDir(folder).checkpoints), default=0)
                for commit in read_rescues(folder, newest, note):
                    commit.meta[UNSAVED] = bool(commit.meta.get(UNSAVED))
                    replicas.adopt(commit)
        if private and folders:
            self._offer_checkpoint(folders[0])

        self.found = Found(None, {}, None)
        self._from_folders = False
        if self._generation is not None or folders is not None:
            self.found = replicas.locate(transport, self._generation)

    def _offer_checkpoint(self, folder: Path) -> None:
        """Let the sites' newest checkpoint compete with their rescue files (collective).

        A site that was lost has older checkpoints and rescue files than the others, and may be rank 0 now.
        """
        transport = declare(self._transport, CHECKPOINTS)
        held = self._replicas.held
        store = CheckpointStore(RunDir(folder).checkpoints, warn=self._note)
        status = self._in_memory, bool(held), max(store.rounds(), default=0)
        # Three arrays by rank. The rank with the newest checkpoint offers it as one more commit, if there are
        # rescue files or the sites' checkpoints differ, and no rank has a commit in memory.
        in_memory, rescued, newest = allgather_integers(transport, *status).T
        is_needed = rescued.any() or (self._generation is not None and newest.min() < newest.max())
        if is_needed and not in_memory.any() and transport.rank == newest.argmax():
            snapshot = store.read(solo(), ())
            if snapshot is not None and snapshot.format in COMMIT_FORMATS:
                meta = snapshot.meta | {UNSAVED: False}
                order = (0, 0, snapshot.round)  # The generation, the session and the round.
                commit_id = f"checkpoint-{snapshot.round}"
                held.append(Commit(commit_id, order, (), meta, snapshot.tensors, contents=[]))
        held.sort(key=lambda commit: commit.order)

    @property
    def worker(self) -> str | None:
        """This worker's name, or None if the run is not elastic."""
        return None if self._generation is None else self._generation.workers[self._transport.rank]

    def search_folders(self, store: CheckpointStore, *, keeps_files: bool) -> None:
        """Prefer a newer round that the hosts' separate folders hold between them (collective).

        Hosts may have been replaced or reordered since, so that no folder need hold its ranks' parties.
        """
        transport = self._transport
        choice = self.found.choice
        if self._replicas.private or (choice is not None and self.repeated):
            return

        local_rounds = store.rounds() if keeps_files else []
        rounds = {round_ for of_rank in allgather_json(transport, local_rounds) for round_ in of_rank}
        for round_ in sorted(rounds, reverse=True):
            if choice is not None and round_ <= choice.round:
                return
            stored = Replicas()
            stored.held = read_checkpoint(store.root, round_, self._note) if round_ in local_rounds else []
            ids_by_rank = allgather_json(transport, [commit.id for commit in stored.held])
            ids = {id_ for of_rank in ids_by_rank for id_ in of_rank}
            # The folders must hold parts of one and the same commit, and enough of them to restore it.
            if len(ids) == 1 and (located := stored.locate(transport)).choice is not None:
                self._replicas.held = stored.held
                self.found = replace(located, newest=max(self.found.newest or 0, round_))
                self._from_folders = True
                return
            if all(allgather_json(transport, round_ in local_rounds or not keeps_files)):
                return  # Every folder has this round, so the store itself reads it or explains the problem.

    def fetch(self, context: RunContext, store: CheckpointStore) -> Snapshot | None:
        """Return the committed state with this rank's parties, or None if the checkpoints must serve."""
        if (choice := self.found.choice) is None:
            return None
        hosted = context.parties.store.party_ids
        snapshot = self._replicas.fetch(self._transport, self.found, hosted)
        if self._replicas.private:
            # A site that returns as a new process has only what it saved before it was lost.
            missing = [] if self._in_memory else [party for party in hosted if party not in snapshot.parties]
            snapshot.parties |= store.newest_of(missing)
            is_stale = len(hosted) > 0 and (bool(missing) or self._transport.rank not in choice.holders)
            stale = allgather_integers(declare(self._transport, COMMITS), is_stale)
            snapshot.meta = snapshot.meta | {STALE_STATE: bool(stale.any())}
        return snapshot

    def describe(self, rounds_done: int) -> dict[str, Any] | None:
        """Return the record's entry about this recovery and any that no record has yet, and note it."""
        choice = self.found.choice
        newest = self.found.newest
        if newest is None and not self.repeated:
            return None
        lost = max(0, (newest or 0) - rounds_done)
        dropped = [] if choice is None else list(choice.dropped)
        if choice is not None and self._generation is not None and self.repeated:
            self._note_change(choice.workers, self._generation.workers, rounds_done)
        if lost:
            self._note(
                f"warning: some parties' state of round {newest} was lost together with its replicas, so "
                f"{lost} rounds are repeated from round {rounds_done + 1} on. Raise elastic.replicas."
            )
        if dropped:
            self._note(
                f"the error-feedback residuals of {listed(dropped)} are dropped, with any optimiser state "
                "and unsent changes that had no replica (elastic.residuals)"
            )

        # If the group broke again before an earlier recovery was recorded, the entry covers both.
        earlier = self.found.meta.get(UNREPORTED) or {}
        from_disk = (
            choice is None or self._from_folders or not self.repeated or earlier.get("source") == "disk"
        )
        return {
            "source": "disk" if from_disk else "memory",
            "lost_rounds": lost + earlier.get("lost_rounds", 0),
            "dropped_residuals": list(dict.fromkeys([*earlier.get("dropped_residuals", ()), *dropped])),
        }

    def _note_change(self, before: Sequence[str], now: Sequence[str], rounds_done: int) -> None:
        """Tell the user which workers have left and which have joined."""
        changes = {
            "without": [worker for worker in before if worker not in now],
            "with": [worker for worker in now if worker not in before],
        }
        if text := " and ".join(f"{word} {listed(names)}" for word, names in changes.items() if names):
            self._note(f"from round {rounds_done + 1} on {text}")
