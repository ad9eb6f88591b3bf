"""Run folders of ranks that have no common file system.

    site A                          site B
    ranks 0 and 1                   rank 2
    run/checkpoints/round-.../      run/checkpoints/round-.../
        server, parties of 0, 1         server, parties of 2

Ranks that see one folder write one checkpoint there, of the usual format, as if they were alone. Each holds
the shared state, and the state of its site's parties, which does not leave the site.
"""

import os
import secrets
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext, suppress
from dataclasses import replace
from pathlib import Path
from typing import Final
from zlib import crc32

from torch import Tensor

from hpc_fl.checkpoint.agreement import Turn, all_problems, on_every, on_root
from hpc_fl.checkpoint.lazy import byte_chunks
from hpc_fl.checkpoint.store import CheckpointStore, Snapshot
from hpc_fl.comm.control import allgather_json
from hpc_fl.comm.gate import declare
from hpc_fl.comm.gate.kinds.control import CHECKPOINTS
from hpc_fl.comm.transport import Transport
from hpc_fl.errors import CheckpointError

FOLDER_RANKS: Final = "ranks of the folder"
"""The key, in a checkpoint's metadata, of the ranks whose parties it holds."""
_MARK: Final = ".folder-mark"


def common_folder(
    first: Path, own: Path, transport: Transport, note: Callable[[str], None], *, keep_own: bool = False
) -> tuple[Path, Transport]:
    """Choose this rank's run folder, and find the ranks that share it. Every rank must call this.

    Args:
        first: Rank 0's folder, which every rank that can see it uses. It is created if needed.
        own: The folder to create and use if this rank cannot see ``first``.
        transport: All ranks of the run.
        note: Called with a one-line notice if the ranks do not all share one folder.
        keep_own: Whether this rank uses ``own`` even if it can see ``first``.

    Returns:
        The folder, and the ranks that share it (``transport`` itself if all do).

    Raises:
        CheckpointError: On every rank, if any rank cannot write to its folder.
    """
    # Use a fresh name, because network file systems cache failed lookups.
    name = on_root(transport, lambda: _claim(first / f"{_MARK}-{secrets.token_hex(8)}"))
    searched = own if keep_own and transport.rank != 0 else first
    seen = on_every(transport, lambda: os.access(searched / name, os.F_OK))
    on_root(transport, (first / name).unlink)
    if all(seen):
        return first, transport

    # Ranks that read the same random mark share a folder.
    folder = first if seen[transport.rank] else own
    on_every(transport, lambda: _claim(folder / _MARK))
    marks = on_every(transport, (folder / _MARK).read_text)
    on_every(transport, lambda: (folder / _MARK).unlink(missing_ok=True))
    # The lowest rank with this rank's mark names the group.
    near = transport.split(marks.index(marks[transport.rank]))
    note(
        f"the ranks have {len(set(marks))} file systems or run folders: each keeps the state of its own "
        "parties in its own folder, and a resumed run must find it in the same place"
    )
    return folder, near


def _claim(path: Path) -> str:
    """Create a marker file with a random id of the file system, unless it exists; return its name."""
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        with suppress(FileExistsError), path.open("x") as file:
            file.write(secrets.token_hex(16))
    except OSError as error:
        raise CheckpointError(
            f"{path.parent}: cannot be written ({error.strerror}); choose another folder with --run-dir"
        ) from error
    return path.name


class SeparateStores:
    """A checkpoint store for sites without a shared file system, used like :class:`CheckpointStore`.

    Args:
        store: The store in this rank's folder.
        near: The ranks that share that folder.
    """

    def __init__(self, store: CheckpointStore, near: Transport) -> None:
        self.root = store.root
        self._store = store
        self.near = declare(near, CHECKPOINTS)

    def neighbours(self, transport: Transport) -> list[int]:
        """Return the ranks of `transport` that share this rank's folder. Every rank must call this."""
        return allgather_json(self.near, transport.rank)

    def write(
        self, snapshot: Snapshot, transport: Transport, *, best: bool = False, turn: Turn = nullcontext
    ) -> Path:
        """See :meth:`CheckpointStore.write`. A round that one folder lacks is not used by :meth:`read`."""
        snapshot = replace(snapshot, meta=snapshot.meta | {FOLDER_RANKS: self.neighbours(transport)})
        written: list[Path] = []  # on_every would send a returned path to the other sites.
        on_every(
            declare(transport, CHECKPOINTS),
            lambda: written.append(self._store.write(snapshot, self.near, best=best, turn=turn)),
        )
        return written[0]

    def write_frozen(
        self, name: str, tensors: Mapping[str, Tensor], transport: Transport, turn: Turn = nullcontext
    ) -> None:
        """See :meth:`CheckpointStore.write_frozen`. Each folder gets the file."""
        on_every(
            declare(transport, CHECKPOINTS), lambda: self._store.write_frozen(name, tensors, self.near, turn)
        )

    def read(self, transport: Transport, party_ids: Sequence[int], *, lazy: bool = False) -> Snapshot | None:
        """Like :meth:`CheckpointStore.read`, for the newest round that is intact in all folders.

        Every rank must call it. Raises CheckpointError on every rank where there is no such round, where a
        party's state is in another folder, or where the folders are of different runs.
        """
        transport = declare(transport, CHECKPOINTS)
        rounds = on_every(transport, self._store.rounds)
        if not any(rounds):
            return None
        common = set.intersection(*map(set, rounds))
        problems = []
        if not common:
            problems = [f"rank {rank} has rounds {stored or 'none'}" for rank, stored in enumerate(rounds)]
        for round in sorted(common, reverse=True):
            snapshot, problem = self._read_round(transport, party_ids, round, lazy)
            if not problem:
                return snapshot
            problems.append(problem)
        raise CheckpointError(
            f"no round has an intact checkpoint at all sites: {'; '.join(problems)}. "
            "Resume on the hosts that hold the parties' state, or copy their run folders to the new hosts."
        )

    def model_file(self, round: int) -> Path | None:
        """See :meth:`CheckpointStore.model_file`."""
        return self._store.model_file(round)

    def _read_round(
        self, transport: Transport, party_ids: Sequence[int], round: int, lazy: bool
    ) -> tuple[Snapshot | None, str]:
        """Return one round's snapshot, and a description of any site's problem with it ("" if none)."""
        snapshot = None
        checksum = 0
        problem = ""
        try:
            snapshot = self._store.read(self.near, party_ids, round=round, lazy=lazy)
            checksum = 0 if snapshot is None else _checksum(snapshot.tensors)
        except CheckpointError as error:
            problem = f"{self._store.root}: {error}"

        if problems := all_problems(transport, problem, f"rank {transport.rank} cannot read round {round}"):
            return None, problems
        # The shared state is identical at all sites of one run.
        same = len(set(allgather_json(transport, checksum))) == 1
        return snapshot, "" if same else f"round {round} is not of the same run at all sites"


def _checksum(tensors: Mapping[str, Tensor]) -> int:
    total = 0
    for name in sorted(tensors):
        for chunk in byte_chunks(tensors[name]):
            total = crc32(chunk, total)
    return total
