"""Going on where some sites were away: their folders are behind, or they have none.

rank 0   round 100   200   300     what all share: sent to all
site A               200   300     its parties' own state: of 300
site B         100                 of 100
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from safetensors.torch import load, save

from hpc_fl.comm.control import broadcast_bytes
from hpc_fl.comm.threads.transport import solo
from hpc_fl.comm.transport import Transport
from hpc_fl.resilience import layout
from hpc_fl.resilience.agreement import on_root
from hpc_fl.resilience.checkpoint import CheckpointStore, Snapshot, read_manifest
from hpc_fl.resilience.files import DamagedError


def parties_in(checkpoints: Path) -> tuple[list[str], int]:
    """The parties' names in the newest intact checkpoint of a run, and how many classes they had: none where
    there is none.
    """
    for round_ in reversed(layout.rounds(checkpoints)):
        with suppress(DamagedError):
            meta = read_manifest(checkpoints / layout.folder_name(round_)).meta
            return meta.get("names", []), meta.get("classes") or 0
    return [], 0


def read_for_rejoin(
    store: CheckpointStore, transport: Transport, party_ids: Sequence[int]
) -> Snapshot | None:
    """Rank 0's newest intact checkpoint, or None where it has none. Every rank must call it; each finds the
    state of ``party_ids`` in its own ``store``, as they kept it last, and those that it does not know begin
    anew.
    """
    held: list[Snapshot] = []

    def read() -> str:
        found = store.read(solo(), ())
        held.extend([] if found is None else [found])
        return "" if found is None else json.dumps([found.round, found.meta, found.format])

    if not (told := on_root(transport, read)):
        return None
    contiguous = {name: one.contiguous() for of in held for name, one in of.tensors.items()}
    tensors = load(broadcast_bytes(transport, save(contiguous) if held else None))
    round_, meta, format_ = json.loads(told)
    own = store.newest_of(party_ids)
    return Snapshot(round_, tensors, own, meta, party_ids, format=format_)
