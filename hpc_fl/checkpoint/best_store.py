"""Keeps the model of a run's best round, without the state that only a resume needs.

    root/best/round-00000007/    the files of a checkpoint, with only the tensors that an export reads

The highest round there is the best one. An earlier one stays while it is the best up to the newest
checkpoint, because a killed run resumes from that checkpoint. If a job's last round is the best, its
checkpoint is only marked as such, and a resume writes the folder.
"""

import logging
import shutil
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from hpc_fl.checkpoint import layout
from hpc_fl.checkpoint.agreement import Turn, on_every, on_root
from hpc_fl.checkpoint.store import Snapshot, install_parts, write_part
from hpc_fl.comm.control import allgather_json
from hpc_fl.comm.transport import Transport
from hpc_fl.core.background import submit
from hpc_fl.core.telemetry.log import print_and_log
from hpc_fl.errors import CheckpointError


class BestStore:
    """Writes the best rounds of one run folder. A failed write warns, and leaves the earlier best round.

    Args:
        root: The folder of the checkpoints.
        ranks: The ranks that share that folder. They must all make the same calls.
    """

    def __init__(self, root: Path, ranks: Transport) -> None:
        self._root = root
        self._folder = root / layout.BEST_ROUNDS
        self._ranks = ranks
        self._thread: ThreadPoolExecutor | None = None
        self._latest: Future[None] | None = None

    @property
    def writes_model(self) -> bool:
        """Whether this is the rank whose snapshots' ``model`` is written."""
        return self._ranks.rank == 0

    def resume_from(self, round: int, *, continues: bool) -> list[int]:
        """Remove the rounds after ``round``, which the run trains again, and return the others.

        They include a checkpoint that is marked as the best, unless the run ``continues`` from that one.
        """

        def remaining() -> list[int]:
            layout.recover(self._folder)
            for later in layout.rounds(self._folder):
                if later > round:
                    layout.discard(self._folder / layout.folder_name(later))
            kept = layout.rounds(self._folder)
            marked = layout.marked_best(self._root)
            if marked is None or (marked == round and continues):
                return kept
            if marked > round:
                (self._root / layout.BEST).unlink()
                return kept
            return [*kept, marked]

        return on_root(self._ranks, remaining)

    def write(self, snapshot: Snapshot, turn: Turn) -> None:
        """Write a round now. Its lazy tensors are read in ``turn``."""
        if (begun := self._write_parts(snapshot, turn, shared=self.writes_model)) and self.writes_model:
            self._complete(snapshot, *begun, has_model=True)

    def start(self, snapshot: Snapshot, turn: Turn) -> None:
        """Write the parties' tensors now, and the model in a thread. It must not change until :meth:`wait`.

        A round that still waits for the thread is skipped, so that a slow disk does not delay fast rounds.
        """
        begun: tuple[Path | None, list[dict[str, Any]]] | None = None, []
        if any(allgather_json(self._ranks, bool(snapshot.parties))):
            begun = self._write_parts(snapshot, turn, shared=False)
        if begun is None or not self.writes_model:
            return
        if self._latest is not None:
            self._latest.cancel()
        model_alone = replace(snapshot, parties={}, hosted=())
        self._thread = self._thread or ThreadPoolExecutor(1, "best round")
        self._latest = submit(self._thread, partial(self._complete, model_alone, *begun, has_model=False))

    def wait(self) -> None:
        """Wait until the thread has written the last round. This is no collective."""
        if self._thread is not None and self._latest is not None:
            latest = self._latest
            self._thread.shutdown()
            self._thread = self._latest = None
            latest.result()

    def prune(self) -> None:
        """Remove the rounds that neither an export nor a resume needs. No write may be in flight."""
        if not self.writes_model:
            return
        try:
            layout.prune_best(self._root)
        except OSError as error:
            _warn(f"an earlier best round was not removed from {self._folder}: {error}")

    def _write_parts(
        self, snapshot: Snapshot, turn: Turn, *, shared: bool
    ) -> tuple[Path, list[dict[str, Any]]] | None:
        """Return a temporary folder with every rank's files and their records, or None after a failure."""
        self.wait()
        ranks = self._ranks
        temporary = None
        try:
            temporary = Path(on_root(ranks, lambda: str(layout.begin(self._folder, snapshot.round))))
            parts = on_every(ranks, lambda: write_part(temporary, snapshot, ranks.rank, shared=shared), turn)
        except CheckpointError as error:
            if temporary is None:
                with turn():  # Ranks in other folders still wait for this rank's tensors.
                    pass
            if self.writes_model:
                self._give_up(snapshot.round, temporary, error)
            return None
        return temporary, parts

    def _complete(
        self, snapshot: Snapshot, temporary: Path | None, parts: list[dict[str, Any]], *, has_model: bool
    ) -> None:
        """Add what the ``temporary`` folder lacks, and give it its name. This does not communicate."""
        try:
            temporary = temporary or layout.begin(self._folder, snapshot.round)
            if not has_model:
                parts = [*parts, write_part(temporary, snapshot, 0, shared=True)]
            install_parts(temporary, snapshot, parts)
        except (OSError, CheckpointError) as error:
            self._give_up(snapshot.round, temporary, error)
        else:
            self.prune()

    def _give_up(self, round: int, temporary: Path | None, error: Exception) -> None:
        if temporary is not None:
            shutil.rmtree(temporary, ignore_errors=True)
        _warn(
            f"round {round} is the best so far, but was not kept: {error}. Check the space and the "
            f"permissions of {self._folder}."
        )


def _warn(text: str) -> None:
    print_and_log(__name__, logging.WARNING, f"warning: {text}")
