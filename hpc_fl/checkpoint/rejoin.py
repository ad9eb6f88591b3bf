"""Resume a run in which some sites were absent, so that their checkpoints are older or missing.

::

    rank 0   round 100   200   300     the shared state of round 300 is sent to all
    site A               200   300     its parties resume with their state of round 300
    site B         100                 its parties resume with their state of round 100
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from safetensors.torch import load, save

from hpc_fl.checkpoint import layout
from hpc_fl.checkpoint.agreement import on_root
from hpc_fl.checkpoint.files import DamagedError
from hpc_fl.checkpoint.store import CheckpointStore, Snapshot, read_manifest
from hpc_fl.comm.control import broadcast_bytes
from hpc_fl.comm.gate import declare
from hpc_fl.comm.gate.kinds.control import SHARED_STATE
from hpc_fl.comm.threads.transport import solo
from hpc_fl.comm.transport import Transport


def parties_in(checkpoints: Path) -> tuple[list[str], int]:
    """Return the party names and the number of classes from the newest intact manifest, or ([], 0)."""
    for round_ in reversed(layout.rounds(checkpoints)):
        with suppress(DamagedError):
            return parties_of(read_manifest(checkpoints / layout.folder_name(round_)).meta)
    return [], 0


def parties_of(meta: Mapping[str, Any]) -> tuple[list[str], int]:
    """Return the party names and the number of classes from the metadata of a checkpoint or a commit."""
    return meta.get("names", []), meta.get("classes") or 0


def read_for_rejoin(
    store: CheckpointStore, transport: Transport, party_ids: Sequence[int]
) -> Snapshot | None:
    """Broadcast rank 0's newest intact checkpoint, and add this rank's own latest party states.

    Every rank must call this. Parties that have no state in this rank's ``store`` start afresh. Returns None
    if rank 0 has no checkpoint.
    """
    transport = declare(transport, SHARED_STATE)
    held: list[Snapshot] = []  # Only rank 0 gets an entry.

    def read() -> str:
        snapshot = store.read(solo(), party_ids=())
        if snapshot is None:
            return ""
        held.append(snapshot)
        return json.dumps([snapshot.round, snapshot.meta, snapshot.format])

    if not (header := on_root(transport, read)):
        return None

    # The tensors are sent as the bytes of a safetensors file, which only rank 0 makes.
    contiguous = {name: tensor.contiguous() for snapshot in held for name, tensor in snapshot.tensors.items()}
    tensors = load(broadcast_bytes(transport, save(contiguous) if held else None))
    round_, meta, format_ = json.loads(header)
    party_states = store.newest_of(party_ids)
    return Snapshot(round_, tensors, party_states, meta, party_ids, format=format_)
