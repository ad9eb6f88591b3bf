"""Parties that know other things about the same people: the rows that all have, and each one's columns."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from hashlib import blake2b
from typing import Any, Final

import numpy as np

from hpc_fl import data
from hpc_fl.assemble.resume import ResumeInfo
from hpc_fl.comm.control import allgather_json
from hpc_fl.comm.transport import Transport
from hpc_fl.data.linked import ASKED, HELD_OUT, TRAINED, LinkedRows, alike
from hpc_fl.data.source import Int64Array
from hpc_fl.errors import ConfigError, DataError, few
from hpc_fl.privacy.packages import require_packages

_FEW: Final = 0.5
"""Of the rows of the smallest table: fewer common ones are odd."""


@dataclass(frozen=True)
class AlignedTables:
    """``names`` of all parties, of whom a rank has one or none, and by number the ``ranks`` that have them
    and the ``columns`` that are theirs in a whole sample. ``judge``: the rank with the targets. ``own``:
    None on a rank without a table; ``asked``: the ids of its rows that have no target anywhere. ``notes``:
    of all sites.
    """

    names: list[str]
    ranks: list[int]
    columns: list[Int64Array]
    judge: int
    samples: int
    classes: int | None
    own: LinkedRows | None
    asked: Sequence[str]
    notes: tuple[str, ...]


def align_tables(made: object, transport: Transport, before: ResumeInfo) -> AlignedTables:
    """The rows that all sites have, in one order for all. Every rank must call it. Raises DataError where no
    row is at all sites, or the target not at exactly one.
    """
    table = made.unprepared() if isinstance(made, data.LocalData) and made.unprepared else None
    brings = isinstance(made, data.Dataset) or (isinstance(made, data.LocalData) and made.parties)
    if brings or not isinstance(table, data.LinkedTable | None):
        raise ConfigError(
            "partition: vertical with data.local needs data.name=files and, as data.id, the column that "
            "tells the rows apart"
        )
    # A rank that only leads sees no ids, hidden or not.
    having = transport.split(int(table is None))
    own, asked, mine = None, list[str](), dict[str, Any]()
    if table is not None:
        rows, sides = _common(table, having)
        own = table.made(rows, sides, before.own(table.name))
        asked = [table.ids[row] for row in rows[sides == ASKED]]
        said = [f"{table.name}: {len(rows)} of {len(table.ids)} rows are at all sites", *own.notes]
        if table.target is not None and asked:
            said.append(
                f"{table.name}: {len(asked)} of them have no {table.wanted!r}, and get a score at the end"
            )
        classifies = own.recipe.task == "classification"
        mine = {
            "name": table.name,
            "features": own.x[TRAINED].shape[1],
            "samples": len(own.x[TRAINED]),
            "rows": len(table.ids),
            "common": len(rows),
            "judges": table.target is not None,
            "classes": len(own.recipe.target.words) if classifies else None,
            "notes": said,
        }
    sites = allgather_json(transport, mine)
    ranks = sorted(
        (rank for rank, site in enumerate(sites) if site), key=lambda rank: (sites[rank]["name"], rank)
    )
    if not ranks:
        raise DataError("no site has a table to learn from")
    ends = np.cumsum([sites[rank]["features"] for rank in ranks])
    notes = [note for rank in ranks for note in sites[rank]["notes"]]
    common, least = sites[ranks[0]]["common"], min(sites[rank]["rows"] for rank in ranks)
    if common < _FEW * least:
        notes.insert(
            0, f"warning: only {common} rows are at all sites, and each has {least} or more: are ids alike?"
        )
    judge = next(rank for rank in ranks if sites[rank]["judges"])
    return AlignedTables(
        [sites[rank]["name"] for rank in ranks],
        ranks,
        np.split(np.arange(ends[-1]), ends[:-1]),
        judge,
        sites[judge]["samples"],
        sites[judge]["classes"],
        own,
        asked,
        tuple(dict.fromkeys(notes)),
    )


def _common(table: data.LinkedTable, transport: Transport) -> tuple[Int64Array, Any]:
    """This site's rows that all have, in one order for all, and on which side each is."""
    require_packages()
    from hpc_fl.privacy.psi import intersect

    ids = [alike(one) for one in table.ids]
    facts = {"name": table.name, "rows": len(ids), "target": table.target is not None}
    sites = allgather_json(transport, facts)
    having = [rank for rank, site in enumerate(sites) if site["target"]]
    if len(having) != 1:
        names = few([sites[rank]["name"] for rank in having]) or "none"
        raise DataError(f"expected the target {table.wanted!r} at one site; those that have it: {names}")
    shared = np.flatnonzero(intersect(transport, ids, having[0]))
    rows = shared[np.argsort(np.array([_place(ids[int(row)]) for row in shared]))]
    sides = table.sides(rows)
    transport.broadcast(sides, having[0])  # who has the target decides
    if min((sides == TRAINED).sum(), (sides == HELD_OUT).sum()) < 1:
        counts = few([f"{site['name']} {site['rows']}" for site in sites])
        raise DataError(
            f"{len(rows)} ids are at all sites (rows: {counts}), too few to learn from some and to measure "
            "by others: are they written alike, and is data.id the right column?"
        )
    return rows, sides


def _place(one: str) -> bytes:
    """An order that all sites find by themselves, which is that of no table."""
    return blake2b(one.encode(), digest_size=16, person=b"hpc_fl order").digest()
