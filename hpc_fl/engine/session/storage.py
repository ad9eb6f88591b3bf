"""Opens the folder and the checkpoints of a run, and reads the checkpoint from which it resumes."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import torch

from hpc_fl.checkpoint import CheckpointStore, SeparateStores, Snapshot, common_folder, layout
from hpc_fl.checkpoint.rejoin import read_for_rejoin
from hpc_fl.checkpoint.space import require_space
from hpc_fl.comm.gate import declare
from hpc_fl.comm.gate.kinds.control import FOLDERS
from hpc_fl.core.packed import is_packed
from hpc_fl.engine.assemble import RunContext
from hpc_fl.engine.assemble.data.resume import allows_absent_sites
from hpc_fl.engine.parties.parties import Parties
from hpc_fl.engine.rundir import RunDir
from hpc_fl.engine.session.recovery import Recovery


@dataclass(frozen=True)
class Storage:
    """The files of a run, as this rank sees them.

    Attributes:
        folder: This rank's run folder.
        checkpoints: The store of the checkpoints.
        keeps_files: Whether this is the first rank that sees ``folder``, and so writes its files.
        snapshot: The checkpoint from which the run resumes, if any.
    """

    folder: RunDir
    checkpoints: CheckpointStore | SeparateStores
    keeps_files: bool
    snapshot: Snapshot | None


def open_storage(
    context: RunContext,
    first: Path,
    local: Path,
    note: Callable[[str], None],
    recovery: Recovery,
    advice: str,
    *,
    resume: bool,
) -> Storage:
    """Open the run's folder and its checkpoints. Every rank must call this.

    Args:
        context: The run's objects on this rank.
        first: The folder of rank 0.
        local: The folder that this rank uses if it cannot see ``first``, and always under ``data.local``.
        note: Receives notices for the user.
        recovery: Has any state that is newer than the checkpoints.
        advice: What a warning about disk space adds.
        resume: Whether to read the newest checkpoint.
    """
    transport = declare(context.world, FOLDERS)
    keep = context.config.checkpoint.keep
    # ``same_folder`` is the transport of the ranks that see this rank's folder.
    path, same_folder = common_folder(first, local, transport, note, keep_own=context.config.data.local)
    folder = RunDir(path)

    # A checkpoint holds at least the global model.
    checkpoint_bytes = int(context.model.share.together(torch.tensor([4 * context.model.n])))
    if not recovery.repeated:  # A run that is in progress pauses if the disk is full.
        parameters = context.model.module.parameters()
        frozen = sum(param.nbytes for param in parameters if not (param.requires_grad or is_packed(param)))
        is_unwritten = context.config.checkpoint.frozen and not resume
        estimate = _further_bytes(context, folder, same_folder.size)
        unwritten = frozen if is_unwritten else 0
        require_space(path, checkpoint_bytes, keep, transport, note, unwritten, estimate, advice)

    store = CheckpointStore(folder.checkpoints, keep, warn=note)
    checkpoints = store if same_folder is transport else SeparateStores(store, same_folder)

    # A commit in memory or in a rescue file is newer than the checkpoints, so it is tried first.
    rejoins = allows_absent_sites(context.config)
    read = partial(read_for_rejoin, store) if rejoins else partial(checkpoints.read, lazy=True)
    if resume and checkpoints is not store:
        recovery.search_folders(store, keeps_files=same_folder.rank == 0)
    snapshot = recovery.fetch(context, store)
    if resume and snapshot is None:
        snapshot = read(transport, context.parties.store.party_ids)
    if resume and snapshot is None:
        note(f"no checkpoint in {path}: starting from the first round")
    return Storage(folder, checkpoints, same_folder.rank == 0, snapshot)


def _further_bytes(context: RunContext, folder: RunDir, ranks: int) -> int:
    """Estimate how much the checkpoints will add to a folder into which so many ``ranks`` write."""
    shared, of_all_ranks = context.checkpoint_bytes
    count = context.config.checkpoint.most_at_once(context.config.rounds)
    with suppress(OSError):  # Reading the checkpoints reports that.
        count -= len(layout.rounds(folder.checkpoints))
    return max(1, count) * (shared + of_all_ranks * ranks // context.world.size)


def resized_parties(parties: Parties, had: Sequence[int]) -> set[int]:
    """Return the parties that have samples now and at the checkpoint, but not equally many."""
    if parties.linked is not None:  # A vertical run's split does not depend on the other rows.
        return set()
    sizes = enumerate(zip(parties.sizes.tolist(), had, strict=False))
    return {party for party, (now, before) in sizes if now and before and now != before}


def size_change_warnings(parties: Parties, had: Sequence[int]) -> list[str]:
    """Return a warning if the parties' tables have changed size since the checkpoint."""
    if not resized_parties(parties, had):
        return []
    return [
        "warning: tables have other rows than before, and some that are held out now may have been learned "
        "from: scores may be too good; data.online keeps them apart"
    ]
