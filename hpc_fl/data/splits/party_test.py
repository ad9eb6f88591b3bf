"""Each party's own test samples, where one data set is partitioned over parties."""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from hpc_fl.data.partition import Partition
from hpc_fl.data.people import known_people
from hpc_fl.data.source import Int64Array, Source
from hpc_fl.data.splits.rows import SlicedRows
from hpc_fl.data.splits.split import content_draws, held_out_count, position_draws, split_people


def follow_groups(train: Source, partition: Partition, test: Source) -> Partition | None:
    """Give each test sample to the party that trains on its group.

    Args:
        train: The training samples.
        partition: A partition of ``train`` that keeps groups whole.
        test: The test samples. Those of groups without training samples belong to no party.

    Returns:
        A partition of ``test``, or None if no test sample belongs to a party.
    """
    if train.groups is None or test.groups is None:
        return None
    rows, parties = _flattened(partition)
    # A group belongs to the party of its first training row.
    groups, first = np.unique(train.groups[rows], return_index=True)
    owned = np.flatnonzero(np.isin(test.groups, groups))
    if not len(owned):
        return None
    owners = parties[first][np.searchsorted(groups, test.groups[owned])]
    order = np.argsort(owners, kind="stable")
    return _selected(partition, owned[order], owners[order])


def hold_out(
    source: Source, partition: Partition, share: float, *, grows: bool = False
) -> tuple[Partition, Partition]:
    """Set aside a share of each party's samples as its test set, independently of the labels.

    Every party keeps at least one training sample, and no party is tested on a sample that it trains on.

    Args:
        source: The partitioned samples.
        partition: The samples of each party. A party may hold a sample several times.
        share: The fraction of each party's distinct samples to hold out.
        grows: The data are read again during the run. A sample's own features then decide its split, so that
            it stays there, and ``share`` is met only on average.

    Returns:
        The partitions of the training samples and of the test samples.
    """
    rows, parties = _flattened(partition)
    # Each row draws a number in [0, 1), by which the rows of each party are then sorted.
    draws = content_draws(source.rows(rows)[0]) if grows else position_draws(rows)
    order = np.lexsort((draws, parties))
    rows = rows[order]
    draws = draws[order]

    # Copies of a sample have the same draw, so they are now adjacent and get the same position.
    starts = np.cumsum(partition.sizes) - partition.sizes
    is_new = np.append(True, (np.diff(draws) != 0) | (np.diff(parties) != 0))
    number = np.cumsum(is_new)
    position = number - number[starts[parties]]  # among the party's distinct samples
    distinct = np.bincount(parties[is_new], minlength=partition.parties)

    # The lowest draws are held out, but never a party's last sample.
    if grows:
        held = (draws < share) & (position < distinct[parties] - 1)
    else:
        test_sizes = np.array([held_out_count(count, share) for count in distinct.tolist()])
        held = position < test_sizes[parties]
    return _selected(partition, rows[~held], parties[~held]), _selected(partition, rows[held], parties[held])


def hold_out_people(
    source: Source, partition: Partition, share: float, *, grows: bool = False
) -> tuple[Partition, Partition]:
    """Do as :func:`hold_out`, but so that no party is tested on a person on whom any party trains."""
    if (people := known_people(source)) is None:
        return hold_out(source, partition, share, grows=grows)
    rows, parties = _flattened(partition)
    # The codes have chosen the run's test set already, so this split needs draws of its own.
    codes = (position_draws(people[rows] & np.iinfo(np.int64).max) * 2.0**63).astype(np.int64)
    starts = np.cumsum(partition.sizes) - partition.sizes
    splits = split_people(np.split(codes, starts[1:]), labels=None, share=share, independent=grows)
    held = np.zeros(len(rows), bool)
    for start, (_, held_out) in zip(starts, splits, strict=True):
        held[start + held_out] = True

    # A party that would have no training samples keeps its people, and no party is tested on them.
    in_untrained_party = ~np.isin(parties, parties[~held])
    held &= ~np.isin(codes, codes[in_untrained_party])
    return _selected(partition, rows[~held], parties[~held]), _selected(partition, rows[held], parties[held])


def validation_rows(train: Partition, held_out: Partition) -> Partition:
    """Return the held-out samples that no party trains on, each once and with all its features.

    A sample that several parties hold out goes to the first of them.
    """
    rows, parties = _flattened(held_out)
    _, first = np.unique(rows, return_index=True)
    kept = np.sort(first[~np.isin(rows[first], _flattened(train)[0])])
    return _selected(replace(held_out, columns=None), rows[kept], parties[kept])


def _flattened(partition: Partition) -> tuple[Int64Array, Int64Array]:
    """Return the rows of all parties in the order of their ids, and the party of each row."""
    return np.concatenate([*partition.rows]), np.repeat(np.arange(partition.parties), partition.sizes)


def _selected(like: Partition, rows: Int64Array, parties: Int64Array) -> Partition:
    return replace(like, rows=SlicedRows.of(rows, np.bincount(parties, minlength=like.parties)))
