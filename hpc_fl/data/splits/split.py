"""Train/test splits of one table, including those that differential privacy allows."""

from __future__ import annotations

from collections.abc import Sequence
from hashlib import blake2b
from typing import Final, Literal

import numpy as np
from numpy.typing import NDArray

from hpc_fl.core import rng
from hpc_fl.data.partition import apportion, stratified_split
from hpc_fl.data.people import UNKNOWN
from hpc_fl.data.provenance import AS_GIVEN, Provenance
from hpc_fl.data.source import Array, Int64Array, Source
from hpc_fl.errors import DataError

SplitRule = Literal["stratified", "position", "content"]
"""The rule that decides whether a row is held out.

- ``stratified``: all labels of the table, so that both parts have the same class proportions.
- ``position``: the row's number. Replacing a row moves no row.
- ``content``: the row's own features. Adding or removing a row moves no other row.
"""

Sides = tuple[Int64Array, Int64Array]
"""The ascending indices of a table's training rows and of its held-out rows."""

_POSITIONS: Final = rng.key(0x5B117)
PROVENANCE: Final[dict[SplitRule, Provenance]] = {
    "stratified": Provenance(
        within_party=(
            "the train/test split depends on the labels (new runs of data.name=files split independently "
            'of them; in Python, pass split="position" to hpc_fl.tables.files)',
        )
    ),
    "position": AS_GIVEN,
    "content": Provenance(split_by_content=True),
}


def held_out_count(rows: int, share: float) -> int:
    """Return how many of ``rows`` to hold out: at least one if ``share`` is positive, and never all."""
    return max(0, min(max(1, round(share * rows)), rows - 1)) if share else 0


def split_rows(source: Source, share: float, rule: SplitRule, *, grows: bool) -> Sides:
    """Split a table in the same way in every run.

    Args:
        source: The table's samples.
        share: The fraction to hold out. It is met only on average with ``content`` or ``grows``.
        rule: See :data:`SplitRule`.
        grows: Rows may be appended later, and no row may then move between the two parts.

    Returns:
        The ascending indices of the training rows and of the held-out rows.

    Raises:
        DataError: If the ``content`` rule holds out every row.
    """
    rows = np.arange(len(source))
    count = held_out_count(len(rows), share)
    if not count:
        return rows, rows[:0]
    if rule == "content":
        held = content_draws(source.rows(rows)[0]) < share
        if held.all():
            raise DataError(
                f"all {len(rows)} rows would be held out, because rows with equal features stay together: "
                "give test samples as data.test"
            )
    elif not grows:
        # With equal labels, the stratified split depends on the rows' positions alone.
        labels = source.labels if rule == "stratified" else None
        return stratified_split(np.zeros_like(rows) if labels is None else labels, count)
    elif rule == "position":
        held = position_draws(rows) < share
    else:  # A growing table cannot be stratified, so each row's features and target decide.
        held = content_draws(*source.rows(rows)) < share
    return rows[~held], rows[held]


def split_people(
    people: Sequence[Int64Array], labels: Sequence[Int64Array] | None, share: float, *, independent: bool
) -> list[Sides]:
    """Split several tables so that all rows of a person, in any of the tables, are on one side.

    The split does not depend on the order of a table's rows. Every table keeps a training row if it has any
    row, unless ``independent`` is set.

    Args:
        people: Each table's codes from :func:`hpc_fl.tables.person_codes.person_codes`. A row whose person
            is unknown is in neither set.
        labels: Each table's classes, to stratify by. A person counts for their rarest class.
        share: The fraction of each table's people to hold out. A person counts for their first table.
        independent: Each person's own code decides, so that adding or removing rows moves nobody. ``share``
            is then met only on average, and ``labels`` are not used.
    """
    # For each row with a known person: its table, and its person's index in ``distinct``. ``first`` is each
    # person's first row, and ``held`` has one flag for each person.
    codes = np.concatenate(people)
    tables = np.repeat(np.arange(len(people)), [len(table) for table in people])
    known = codes != UNKNOWN
    distinct, first, person = np.unique(codes[known], return_index=True, return_inverse=True)
    tables = tables[known]

    if independent:
        held = distinct * 2.0**-63 < share  # The codes are uniform in [0, 2**63).
    else:
        classes = np.zeros_like(person) if labels is None else np.concatenate(labels)[known]
        held = _held_out_people(tables[first], _rarest_classes(classes, person, len(distinct)), share)
        # A table that would have no training row keeps its last person.
        untrained_tables = np.setdiff1d(tables, tables[~held[person]])
        last_person = np.zeros(len(people), np.int64)
        np.maximum.at(last_person, tables, person)
        held[last_person[untrained_tables]] = False

    side = np.full(len(codes), -1)  # 0 for training, 1 for held out, and -1 for an unknown person.
    side[known] = held[person]
    parts = np.split(side, np.cumsum([len(table) for table in people])[:-1])
    return [(np.flatnonzero(part == 0), np.flatnonzero(part == 1)) for part in parts]


def _rarest_classes(classes: Int64Array, person: Int64Array, people: int) -> Int64Array:
    """Return each person's rarest class, as its rank by the number of rows."""
    _, index, counts = np.unique(classes, return_inverse=True, return_counts=True)
    ranks = np.argsort(np.argsort(counts, kind="stable"))
    rarest = np.full(people, len(counts))
    np.minimum.at(rarest, person, ranks[index])
    return rarest


def _held_out_people(tables: Int64Array, strata: Int64Array, share: float) -> NDArray[np.bool_]:
    """Hold out the first people of each stratum, up to ``share`` of each table's people."""
    held = np.zeros(len(tables), bool)
    order = np.lexsort((strata, tables))
    # The people of one table at a time, sorted by stratum.
    for members in np.split(order, np.flatnonzero(np.diff(tables[order])) + 1):
        if count := held_out_count(len(members), share):
            _, starts, sizes = np.unique(strata[members], return_index=True, return_counts=True)
            wanted = apportion(sizes.astype(np.float64), count)
            held[members] = np.arange(len(members)) < np.repeat(starts + wanted, sizes)
    return held


def position_draws(rows: Int64Array) -> NDArray[np.float64]:
    """Return a uniform number in [0, 1) for each row, which depends only on the row's index."""
    # The top 53 of 64 random bits, which is all that a float64 holds.
    return (rng.words(_POSITIONS, rows, 1)[:, 0] >> np.uint64(11)).astype(np.float64) * 2.0**-53


def content_draws(*arrays: Array) -> NDArray[np.float64]:
    """Return a uniform number in [0, 1) for each row, which depends only on its values in ``arrays``."""
    rows = (b"".join(part.tobytes() for part in row) for row in zip(*arrays, strict=True))
    hashes = b"".join(blake2b(row, digest_size=4).digest() for row in rows)
    return np.frombuffer(hashes, np.uint32).astype(np.float64) * 2.0**-32
