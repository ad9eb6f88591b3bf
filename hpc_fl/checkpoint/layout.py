"""The folders of a checkpoint store; only rank 0 changes them.

root/round-00000012/             one checkpoint
root/round-00000013.tmp-1f2e/    one being written or removed, or what a killed run left of one
root/round-00000012.replaced/    for a moment, while round 12 is written a second time
root/round-00000014/timed        an empty file: only the clock has asked for this checkpoint
root/best/round-00000007/        the model of the best round (see best_store)
root/best.json                   the round of a checkpoint that is marked as the best, such as a job's last;
                                 it is installed inside that checkpoint and then moved here, so that no kill
                                 separates the two
"""

import json
import os
import re
import secrets
import shutil
from collections.abc import Collection
from pathlib import Path
from typing import Final

import numpy as np
from numpy.typing import NDArray

from hpc_fl.core.filesystem import sync_folder

BEST: Final = "best.json"
BEST_ROUNDS: Final = "best"
TIMED: Final = "timed"
"""The name of that empty file, and the key of a snapshot's metadata that asks for it."""
_TIMED_KEPT: Final = 2
"""A timed checkpoint is kept among the two newest, so that a damaged newest one costs a single interval."""
_ROUND = re.compile(r"round-(\d{8,})")
_REPLACED = ".replaced"
Int64Array = NDArray[np.int64]


def folder_name(round: int) -> str:
    """Return the name of the folder of round `round`."""
    return f"round-{round:08d}"


def rounds(root: Path) -> list[int]:
    """Return the rounds that have a folder, ascending, intact or not."""
    if not root.is_dir():
        return []
    # One listing gives names and types. A later look could miss both a pruned round and its successor.
    with os.scandir(root) as entries:
        matches = [_ROUND.fullmatch(entry.name) for entry in entries if entry.is_dir()]
    return sorted(int(match[1]) for match in matches if match)


def progressions(numbers: Int64Array) -> list[tuple[int, int, int]]:
    """Compress ascending integers into (start, stop, step) ranges, one for each run of equal steps."""
    # steps[i] leads to numbers[i], and the first step counts as 1. A run begins wherever the step changes.
    steps = np.diff(numbers, prepend=numbers[:1] - 1)
    begins = np.flatnonzero(np.diff(steps, prepend=0))
    # Each run ends where the next one begins. The slice leaves no end if there are no numbers.
    ends = np.append(begins[1:], len(numbers))[: len(begins)]
    stops = numbers[ends - 1] + 1
    return list(zip(numbers[begins].tolist(), stops.tolist(), steps[begins].tolist(), strict=True))


def begin(root: Path, round: int) -> Path:
    """Make the temporary folder of round `round`, removing what killed runs left. Raises OSError."""
    root.mkdir(parents=True, exist_ok=True)
    recover(root)
    for leftover in root.glob("round-*.tmp-*"):
        shutil.rmtree(leftover, ignore_errors=True)  # tried again at the next write
    temporary = _temporary(root / folder_name(round))
    temporary.mkdir()
    return temporary


def recover(root: Path) -> None:
    """Finish or undo a checkpoint's installation that was interrupted by a kill. Raises OSError."""
    # The old folder was moved aside. It is needed again unless the new one has taken its name.
    for old in root.glob(f"round-*{_REPLACED}"):
        final = old.with_suffix("")
        if final.exists():
            discard(old)
        else:
            old.rename(final)
    # A marker that is still inside an installed checkpoint has yet to be moved to the root.
    for marker in sorted(root.glob(f"round-*/{BEST}")):
        if _ROUND.fullmatch(marker.parent.name):
            marker.replace(root / BEST)
            sync_folder(root)


def install(temporary: Path, final: Path) -> None:
    """Give a complete and synced temporary folder its name, in place of an older folder of that name.

    A kill at any moment leaves the old or the new one, to be found by `recover`. Raises OSError.
    """
    if final.exists():
        final.rename(final.with_name(final.name + _REPLACED))
    temporary.rename(final)
    sync_folder(final.parent)
    recover(final.parent)


def discard(folder: Path) -> None:
    """Remove a checkpoint so that a kill half-way leaves no half checkpoint. Raises OSError."""
    doomed = _temporary(folder)
    folder.rename(doomed)
    # Network file systems keep a file that someone has open: the next write removes the rest.
    shutil.rmtree(doomed, ignore_errors=True)


def prune(root: Path, newest: int, keep: int, among: Collection[int] | None = None) -> list[int]:
    """Remove all but the last `keep` checkpoints and that of best.json; return those removed above `newest`.

    Timed checkpoints do not count towards `keep`, so that the others do not depend on the clock.

    Later rounds come from a run that was since resumed from an earlier round. Without them the newest
    checkpoint is always the one written last. Only rounds `among` the given ones are considered, so that a
    writer that was suspended leaves its successor's checkpoints alone. Raises OSError.
    """
    present = [round for round in rounds(root) if among is None or round in among]
    kept = [round for round in present if round <= newest]
    superseded = present[len(kept) :]
    best_round = marked_best(root)
    if best_round in superseded:
        (root / BEST).unlink()

    untimed = [round for round in kept if not (root / folder_name(round) / TIMED).exists()]
    needed = {best_round, *untimed[-keep:], *kept[-min(keep, _TIMED_KEPT) :]}
    for round in superseded + [round for round in kept if round not in needed]:
        discard(root / folder_name(round))
    return superseded


def prune_best(root: Path) -> None:
    """Remove all best rounds but the last, and the last up to the newest checkpoint. Raises OSError."""
    best_rounds = rounds(root / BEST_ROUNDS)
    newest_checkpoint = max(rounds(root), default=0)
    checkpointed = [round for round in best_rounds if round <= newest_checkpoint]
    marked = marked_best(root)
    if marked is not None and marked > max(checkpointed, default=-1):
        checkpointed.append(marked)
    elif checkpointed:
        (root / BEST).unlink(missing_ok=True)
    needed = {*checkpointed[-1:], max(checkpointed + best_rounds, default=0)}
    for round in best_rounds:
        if round not in needed:
            discard(root / BEST_ROUNDS / folder_name(round))


def best_folder(root: Path) -> Path | None:
    """Return the folder with the model of the best round, or None if there is none."""
    # A running job writes a best round before it removes the mark, so the mark is read first.
    marked = marked_best(root)
    folders = {round: root / folder_name(round) for round in rounds(root) if round == marked}
    folders |= {round: root / BEST_ROUNDS / folder_name(round) for round in rounds(root / BEST_ROUNDS)}
    return folders[max(folders)] if folders else None


def marked_best(root: Path) -> int | None:
    """Return the round in best.json; None when there is no such file or it cannot be understood."""
    try:
        round = json.loads((root / BEST).read_bytes())["round"]
    except FileNotFoundError, ValueError, KeyError, TypeError:
        return None
    return round if isinstance(round, int) else None


def _temporary(folder: Path) -> Path:
    return folder.with_name(f"{folder.name}.tmp-{secrets.token_hex(4)}")
