"""Aligns the tables of a vertical run, whose sites hold different columns about the same people.

The site whose table has the target is the label owner. The sites' metadata mark it with ``judges``.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from hashlib import blake2b
from pathlib import Path
from typing import Any, Final

import numpy as np
import torch

from hpc_fl import data
from hpc_fl.comm.control import allgather_json
from hpc_fl.comm.gate import declare
from hpc_fl.comm.gate.kinds.parties import BLINDED_IDS, VERTICAL_METADATA, VERTICAL_SPLIT
from hpc_fl.comm.transport import Transport
from hpc_fl.data.people import normalise_id
from hpc_fl.data.source import Int64Array
from hpc_fl.engine.assemble.data.local_parties import has_warnings
from hpc_fl.engine.plan.data.resume_info import ResumeInfo
from hpc_fl.errors import ConfigError, DataError, few
from hpc_fl.privacy.packages import require_packages
from hpc_fl.sites.data.site_checks import site_warning_notices
from hpc_fl.sites.export.apply import to_predictions, write_scores
from hpc_fl.tables import Preprocessor, VerticalTable
from hpc_fl.tables.preprocessing.preprocessor import as_preprocessor
from hpc_fl.tables.vertical_table import ASKED, HELD_OUT, TRAINED, AlignedRows

SCORES = "scores.csv"
"""The file in the label owner's run folder with the model's scores for the rows without a target."""
_LOW_OVERLAP: Final = 0.5
"""A warning is given if less than this share of the smallest table's rows are common to all sites."""


@dataclass(frozen=True)
class AlignedTables:
    """The tables of all sites, restricted to their common ids. A rank holds at most one table.

    Attributes:
        names: The parties' names, by id.
        ranks: Each party's rank.
        columns: The positions of each party's features in a whole sample.
        judge: The label owner's rank.
        samples: The number of training samples.
        classes: The number of classes, or None for regression.
        local_rows: This rank's preprocessed rows, or None if it has no table.
        asked: The ids of the common rows that have no target, and are scored after training.
        notes: This site's notices, which may quote cells and are not sent.
    """

    names: list[str]
    ranks: list[int]
    columns: list[Int64Array]
    judge: int
    samples: int
    classes: int | None
    local_rows: AlignedRows | None
    asked: Sequence[str]
    notes: tuple[str, ...]

    @property
    def own_recipe(self) -> Preprocessor | None:
        """The preprocessing of this rank's columns, or None if it has no table."""
        return None if self.local_rows is None else self.local_rows.recipe

    def unlabelled_rows(self) -> torch.Tensor:
        """Return this rank's features of the rows without a target."""
        if self.local_rows is None:
            return torch.zeros(0, 0, dtype=torch.float32)
        return torch.from_numpy(self.local_rows.x[ASKED])

    def write_unlabelled_scores(self, id_: str, outputs: torch.Tensor, folder: Path) -> str:
        """Write the scores of the rows without a target into ``folder``, and return a line that says so."""
        assert self.local_rows is not None
        predictions = replace(to_predictions(outputs.cpu(), self.local_rows.recipe), ids=tuple(self.asked))
        write_scores(predictions, folder / SCORES, id_)
        return f"{folder / SCORES}: {len(outputs)} rows without a target"


def align_tables(loaded: object, transport: Transport, before: ResumeInfo) -> AlignedTables:
    """Find the ids that all sites have by private set intersection, and order the rows alike everywhere.

    Every rank must call this.

    Args:
        loaded: This rank's data, as read from the configuration.
        transport: All ranks of the run.
        before: Holds the preprocessing with which a resumed run began.

    Raises:
        ConfigError: If the data are not tables with an id column.
        DataError: If too few ids are common, or the target is not at exactly one site.
    """
    table = loaded.unprepared() if isinstance(loaded, data.LocalData) and loaded.unprepared else None
    has_samples = isinstance(loaded, data.Dataset) or (isinstance(loaded, data.LocalData) and loaded.parties)
    if has_samples or not isinstance(table, VerticalTable | None):
        raise ConfigError(
            "partition: vertical with data.local needs data.name=files and, as data.id, the column that "
            "identifies each row"
        )

    transport = declare(transport, VERTICAL_METADATA)
    with_tables = transport.split(int(table is None))  # Other ranks see no ids, not even blinded ones.
    local_rows = None
    unlabelled_ids = list[str]()
    metadata = dict[str, Any]()
    if table is not None:
        rows, split = _common_rows(table, with_tables)
        local_rows = table.made(rows, split, as_preprocessor(before.own(table.name)))
        unlabelled_ids = [table.ids[row] for row in rows[split == ASKED]]
        metadata = _site_metadata(table, local_rows)

    sites = allgather_json(transport, metadata)
    # The ranks with a table become the parties, in the order of their names.
    ranks = sorted(
        (rank for rank, site in enumerate(sites) if site), key=lambda rank: (sites[rank]["name"], rank)
    )
    if not ranks:
        raise DataError("no site has a table to learn from")
    column_ends = np.cumsum([sites[rank]["features"] for rank in ranks])
    label_owner = next(rank for rank in ranks if sites[rank]["judges"])
    return AlignedTables(
        names=[sites[rank]["name"] for rank in ranks],
        ranks=ranks,
        columns=np.split(np.arange(column_ends[-1]), column_ends[:-1]),
        judge=label_owner,
        samples=sites[label_owner]["samples"],
        classes=sites[label_owner]["classes"],
        local_rows=local_rows,
        asked=unlabelled_ids,
        notes=(
            *_overlap_notes([sites[rank] for rank in ranks], table.wanted if table else "target"),
            *(local_rows.notes if local_rows else ()),
            *site_warning_notices(sites, transport.rank),
        ),
    )


def _site_metadata(table: VerticalTable, local_rows: AlignedRows) -> dict[str, Any]:
    """Return all that other ranks learn about this site's aligned table."""
    return {
        "name": table.name,
        "features": local_rows.x[TRAINED].shape[1],
        "samples": len(local_rows.x[TRAINED]),
        "rows": len(table.ids),
        "common": sum(map(len, local_rows.x)),
        "unlabelled": len(local_rows.x[ASKED]),
        "judges": table.target is not None,
        "classes": len(local_rows.recipe.target.words)
        if local_rows.recipe.task == "classification"
        else None,
        "warns": has_warnings(local_rows.notes) and table.name,  # The site's name, or False without warnings.
    }


def _overlap_notes(sites: Sequence[dict[str, Any]], target: str) -> Iterator[str]:
    """Yield the numbers of rows that the sites have in common, and a warning if they are few."""
    common = sites[0]["common"]
    fewest_rows = min(site["rows"] for site in sites)
    if common < _LOW_OVERLAP * fewest_rows:
        yield (
            f"warning: only {common} rows are at all sites, and each has {fewest_rows} or more. Check that "
            "the sites write their ids in the same format."
        )
    for site in sites:
        yield f"{site['name']}: {common} of {site['rows']} rows are at all sites"
        if site["judges"] and site["unlabelled"]:
            name = site["name"]
            rows = site["unlabelled"]
            yield f"{name}: {rows} of them have no {target!r}, and get a score at the end"


def _common_rows(table: VerticalTable, transport: Transport) -> tuple[Int64Array, Any]:
    """Return this site's rows whose ids all sites have, in a common order, and their train/test split."""
    require_packages()
    from hpc_fl.privacy.psi import intersect

    ids = [normalise_id(row_id) for row_id in table.ids]
    metadata = {"name": table.name, "rows": len(ids), "target": table.target is not None}
    sites = allgather_json(transport, metadata)
    label_owners = [rank for rank, site in enumerate(sites) if site["target"]]
    if len(label_owners) != 1:
        names = few([sites[rank]["name"] for rank in label_owners]) or "none"
        raise DataError(f"expected the target {table.wanted!r} at one site; those that have it: {names}")

    shared = np.flatnonzero(intersect(declare(transport, BLINDED_IDS), ids, label_owners[0]))
    rows = shared[np.argsort(np.array([_sort_key(ids[int(row)]) for row in shared]))]
    split = table.sides(rows)
    declare(transport, VERTICAL_SPLIT).broadcast(split, label_owners[0])  # The label owner decides.
    if min((split == TRAINED).sum(), (split == HELD_OUT).sum()) < 1:
        counts = few([f"{site['name']} {site['rows']}" for site in sites])
        raise DataError(
            f"{len(rows)} ids are at all sites (rows: {counts}), too few for a train/test split. Check that "
            "data.id names the right column, and that the sites write their ids in the same format."
        )
    return rows, split


def _sort_key(sample_id: str) -> bytes:
    """Return an id's sort key: a hash, which all sites compute alike and which reveals no table's order."""
    return blake2b(sample_id.encode(), digest_size=16, person=b"hpc_fl order").digest()
