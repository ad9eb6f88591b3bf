"""Keeps the model of a run's best round, without the state that only a resume needs.

    root/best/round-00000007/    the files of a checkpoint, with only the tensors that an export reads
    root/best/write-now          an empty file, while a rank that has failed waits for the held round
    root/best/lost-9             an empty file: round 9 could not be written, so no rank need wait for it

The highest round there is the best one. An earlier one stays while it is the best up to the newest
checkpoint, because a killed run resumes from that checkpoint. If a job's last round is the best, its
checkpoint is only marked as such, and a resume writes the folder.

A better round usually waits in the memory of one rank, whose thread writes it after a pause. That
rank has all that the folder needs, so it can still write the round when the others have failed. A failed
rank asks for that through the folder, because the writer's main thread may be blocked in a collective.
"""

import logging
import math
import shutil
import threading
import time
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any, Final

from torch import Tensor

from hpc_fl.checkpoint import layout
from hpc_fl.checkpoint.agreement import Turn, on_every, on_root
from hpc_fl.checkpoint.download import Download
from hpc_fl.checkpoint.files import tensor_chunks, write_durably
from hpc_fl.checkpoint.store import (
    Snapshot,
    describe_part,
    install_parts,
    party_file,
    party_tensors,
    write_part,
)
from hpc_fl.comm.control import allgather_json, gather_bytes
from hpc_fl.comm.gate.declaration import gate_of
from hpc_fl.comm.transport import Transport
from hpc_fl.core.background import submit
from hpc_fl.core.telemetry.log import print_and_log
from hpc_fl.errors import CheckpointError, DeadRanksError

INTERVAL: Final = 60.0
"""The most seconds between the starts of two writes, while a better round waits."""
_WAIT_FACTOR: Final = 20
"""A better round waits for this many times the last write's duration, so that writes take little time."""
_GRACE: Final = 60.0
"""The most seconds that a failed rank waits for the held round, before it ends the job."""
_POLL_SECONDS: Final = 0.2
_WRITE_NOW: Final = "write-now"
_LOST: Final = "lost-"
_GATHERED_BYTES: Final = 1 << 24
"""The most bytes of the parties' tensors that the other ranks send to the writer, all together."""


@dataclass
class Draft:
    """A best round as its writer has it.

    Attributes:
        snapshot: What the writer has yet to write of its own.
        parts: The records of the other parts, for the manifest.
        files: The bytes of the other ranks' files that they have sent, by rank.
        folder: The temporary folder, if the ranks have written their parties' files themselves.
    """

    snapshot: Snapshot
    parts: list[dict[str, Any]] = field(default_factory=list)
    files: dict[int, bytes] = field(default_factory=dict)
    folder: Path | None = None

    def copy_to_host(self) -> None:
        """Replace the snapshot's tensors by copies in host memory, with one wait for each GPU."""
        snapshot = self.snapshot
        snapshot.parties = {party: dict(state) for party, state in snapshot.parties.items()}
        groups = [snapshot.model, snapshot.pretrained, *snapshot.parties.values()]
        tensors: dict[str, Tensor] = {}
        for index, group in enumerate(groups):
            tensors |= {f"{index}/{name}": tensor for name, tensor in group.items()}
        copies = Download(tensors).result()
        for index, group in enumerate(groups):
            group.update({name: copies[f"{index}/{name}"] for name in group})


class BestStore:
    """Writes the best rounds of one run folder. A failed write warns, and leaves the earlier best round.

    Args:
        root: The folder of the checkpoints.
        ranks: The ranks that share that folder. All must call :meth:`resume_from`, :meth:`write` and
            :meth:`collect` together.
    """

    def __init__(self, root: Path, ranks: Transport) -> None:
        self._root = root
        self._folder = root / layout.BEST_ROUNDS
        self._ranks = ranks
        self._thread: ThreadPoolExecutor | None = None
        self._latest: Future[None] | None = None
        self._held: Draft | None = None
        self._last_start = -math.inf
        self._is_deferred = False
        self._lock = threading.RLock()  # The watcher starts writes too, so this guards the five above.
        self._write_seconds = 0.0
        self._watcher: threading.Thread | None = None
        self._is_paused = threading.Event()
        self._awaited: int | None = None  # The last round that the writer was to hold. All ranks know it.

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
            for mark in (self._folder / _WRITE_NOW, *self._folder.glob(f"{_LOST}*")):
                mark.unlink(missing_ok=True)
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
            folder, parts = begun
            self._complete(Draft(snapshot, parts, folder=folder), has_model=True)

    def collect(self, snapshot: Snapshot, turn: Turn, *, can_hold: bool) -> Draft | None:
        """Bring the parties' tensors to the writer, or else write them now.

        Args:
            snapshot: The round, with the parties of this rank.
            turn: The context in which lazy tensors can be read.
            can_hold: Whether this rank lets the round wait in memory.

        Returns:
            The draft on the writer. None on the other ranks, and after a failure.
        """
        ranks = self._ranks
        sent = {} if self.writes_model else party_tensors(snapshot)
        if sent:  # A site's own tensors never pass its gate.
            is_small = sum(tensor.nbytes for tensor in sent.values()) * ranks.size <= _GATHERED_BYTES
            can_hold = can_hold and is_small and gate_of(ranks) is None
        has_parties, all_can_hold = zip(
            *allgather_json(ranks, [bool(snapshot.parties), can_hold]), strict=True
        )
        if all(all_can_hold):
            self._awaited = snapshot.round

        model_alone = replace(snapshot, parties={}, hosted=())
        if not any(has_parties):
            draft = Draft(model_alone)
        elif all(all_can_hold):
            parts = allgather_json(ranks, describe_part(snapshot, ranks.rank))
            draft = Draft(snapshot, parts[1:])
            if any(part["parties"] for part in draft.parts):
                file = b"".join(tensor_chunks(Download(sent).result())) if sent else b""
                draft.files = {rank: data for rank, data in enumerate(gather_bytes(ranks, file)) if data}
        elif begun := self._write_parts(snapshot, turn, shared=False):
            folder, parts = begun
            draft = Draft(model_alone, parts, folder=folder)
        else:
            return None
        return draft if self.writes_model else None

    def hold(self, draft: Draft | None) -> None:
        """Let ``draft``, whose tensors are copies, wait in place of the round that is held. None drops it."""
        with self._lock:
            self._held = draft

    def watch(self) -> None:
        """Have the held round written as soon as that is due, until :meth:`pause` or :meth:`flush`."""
        self._is_deferred = False
        self._start_if_due(is_asked=False)
        if self._held is not None and self._watcher is None:
            self._is_paused.clear()
            self._watcher = threading.Thread(target=self._watch, name="best round's watcher", daemon=True)
            self._watcher.start()

    def start(self, draft: Draft) -> None:
        """Write ``draft`` in a thread, after any write in flight. It must not change until :meth:`wait`."""
        with self._lock:
            self.wait()
            self._held = None
            self._last_start = time.monotonic()
            self._thread = ThreadPoolExecutor(1, "best round")
            self._latest = submit(self._thread, partial(self._complete, draft, has_model=False))

    def wait(self) -> None:
        """Wait for the write in flight."""
        with self._lock:
            if self._thread is not None and self._latest is not None:
                latest = self._latest
                self._thread.shutdown()
                self._thread = self._latest = None
                latest.result()

    def defer(self) -> None:
        """Wait for the write in flight. Until :meth:`watch`, only a failed rank has a held round written."""
        with self._lock:
            self._is_deferred = True
            self.wait()

    def pause(self) -> None:
        """Wait for the write in flight, and keep a held round in memory until :meth:`watch`."""
        if self._watcher is not None:
            self._is_paused.set()
            self._watcher.join()
            self._watcher = None
        self.wait()

    def flush(self) -> None:
        """Write the round that is held, and wait until the disk has every round."""
        self.pause()
        if self._held is not None:
            self.start(self._held)
        self.wait()

    @contextmanager
    def flushing(self) -> Iterator[None]:
        """Have the held round written before the block ends, also if it fails on this rank alone."""
        try:
            yield
        except BaseException as error:
            is_writer_dead = isinstance(error, DeadRanksError) and 0 in error.ranks
            if not (self.writes_model or is_writer_dead):
                with suppress(OSError):  # The block's own error is the one to report.
                    self._ask_writer()
            raise
        finally:
            self.flush()

    def prune(self) -> None:
        """Remove the rounds that neither an export nor a resume needs. No write may be in flight."""
        if not self.writes_model:
            return
        try:
            layout.prune_best(self._root)
        except OSError as error:
            _warn(f"an earlier best round was not removed from {self._folder}: {error}")

    def _start_if_due(self, *, is_asked: bool) -> None:
        """Start writing the held round if no write is in flight, and a rank asks or the interval is over."""
        with self._lock:
            # The error of an earlier write is left for the main thread's next wait.
            is_idle = self._latest is None or (self._latest.done() and self._latest.exception() is None)
            interval = min(INTERVAL, _WAIT_FACTOR * self._write_seconds)
            is_due = not self._is_deferred and time.monotonic() - self._last_start >= interval
            if self._held is not None and is_idle and (is_asked or is_due):
                self.start(self._held)

    def _watch(self) -> None:
        while not self._is_paused.wait(_POLL_SECONDS):
            if self._held is not None:
                self._start_if_due(is_asked=self._is_asked())

    def _is_asked(self) -> bool:
        """Return whether a failed rank waits. This lists the folder, as NFS caches that a name is missing."""
        try:
            return self._ranks.size > 1 and self._folder / _WRITE_NOW in self._folder.iterdir()
        except OSError:
            return False

    def _ask_writer(self) -> None:
        """Ask for the held round, if the disk lacks it, and wait for at most ``_GRACE`` seconds."""
        if self._is_settled():
            return
        request = self._touch(_WRITE_NOW)
        deadline = time.monotonic() + _GRACE
        while not self._is_settled() and time.monotonic() < deadline:
            time.sleep(_POLL_SECONDS)
        request.unlink(missing_ok=True)

    def _touch(self, name: str) -> Path:
        self._folder.mkdir(parents=True, exist_ok=True)
        (self._folder / name).touch()
        return self._folder / name

    def _is_settled(self) -> bool:
        """Return whether the last round that was to be held is written, superseded or lost."""
        if self._awaited is None:
            return True
        stored = [*layout.rounds(self._folder), layout.marked_best(self._root) or -1]
        is_lost = self._folder / f"{_LOST}{self._awaited}" in self._folder.glob(f"{_LOST}*")
        return is_lost or max(stored) >= self._awaited

    def _write_parts(
        self, snapshot: Snapshot, turn: Turn, *, shared: bool
    ) -> tuple[Path, list[dict[str, Any]]] | None:
        """Return a temporary folder with every rank's files and their records, or None after a failure."""
        self.flush()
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

    def _complete(self, draft: Draft, *, has_model: bool) -> None:
        """Add what the draft's folder lacks, and give it its name. This does not communicate."""
        began = time.monotonic()
        snapshot = draft.snapshot
        temporary = draft.folder
        parts = draft.parts
        try:
            temporary = temporary or layout.begin(self._folder, snapshot.round)
            for rank, data in draft.files.items():
                record = write_durably(temporary / party_file(rank), [data])
                parts[rank - 1]["files"] = {party_file(rank): [record.sha256, record.size]}
            if not has_model:
                parts = [write_part(temporary, snapshot, 0, shared=True), *parts]
            install_parts(temporary, snapshot, parts)
        except (OSError, CheckpointError) as error:
            self._give_up(snapshot.round, temporary, error)
        else:
            self.prune()
        self._write_seconds = time.monotonic() - began

    def _give_up(self, round: int, temporary: Path | None, error: Exception) -> None:
        if temporary is not None:
            shutil.rmtree(temporary, ignore_errors=True)
        if self._ranks.size > 1:
            with suppress(OSError):  # A failed rank then cannot leave its request either.
                self._touch(f"{_LOST}{round}")
        _warn(
            f"round {round} is the best so far, but was not kept: {error}. Check the space and the "
            f"permissions of {self._folder}."
        )


def _warn(text: str) -> None:
    print_and_log(__name__, logging.WARNING, f"warning: {text}")
