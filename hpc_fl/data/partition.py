"""Partitions of a data set over parties, both IID and non-IID.

Each partition is a pure function ``(source, parties, *, rng, options) -> Partition``. Every rank calls it
with an identically seeded generator and gets the same result without communication.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from heapq import heapify, heapreplace
from math import prod

import numpy as np
import numpy.typing as npt

from hpc_fl.core.arithmetic import ceil_div
from hpc_fl.core.memory_limit import require_memory
from hpc_fl.data.source import Int64Array, Source, float_label_advice
from hpc_fl.data.splits.rows import Rows, SampledRows, SlicedRows
from hpc_fl.errors import DataError


@dataclass(frozen=True)
class Partition:
    """The assignment of samples, and optionally features, to parties.

    Attributes:
        rows: Each party's sample indices, as ascending int64 arrays.
        columns: In a partition by features, each party's ascending indices into a flattened sample. Its other
            features are zero. None otherwise.
        names: The parties' names by id, if the partition gives them any.
    """

    rows: Rows
    columns: Sequence[Int64Array] | None = None
    names: tuple[str, ...] = ()

    @property
    def parties(self) -> int:
        """Number of parties."""
        return len(self.rows)

    @property
    def sizes(self) -> Int64Array:
        """Samples of each party, shape (parties,)."""
        return self.rows.sizes


def shuffle(source: Source, parties: int, *, rng: np.random.Generator) -> Partition:
    """Partition the samples uniformly at random (IID), with sizes that differ by at most one.

    Args:
        source: The samples.
        parties: The number of parties.
        rng: The random generator.

    Raises:
        DataError: If there are more parties than samples.
    """
    _check_enough_samples(source, parties, least=1)
    return Partition(_split_evenly(rng.permutation(len(source)), parties))


def sample(source: Source, parties: int, *, rng: np.random.Generator, size: int) -> Partition:
    """Draw each party's samples independently with replacement, so that a party may hold a sample twice.

    Args:
        source: The samples.
        parties: The number of parties, which may exceed the number of samples.
        rng: The random generator.
        size: The number of samples per party.

    Raises:
        DataError: If ``parties`` or ``size`` is below 1.
    """
    _check_enough_samples(source, parties=1, least=1)
    _check_parties(parties)
    if size < 1:
        raise DataError(f"size={size}: a party draws at least 1 sample")
    # A run keeps an int64 for each party's id, size, count and start, even if it reads no samples.
    require_memory(f"{parties:,} parties", 4 * 8 * parties, "lower parties")
    return Partition(SampledRows(int(rng.integers(2**63)), len(source), np.full(parties, size)))


def dirichlet(
    source: Source,
    parties: int,
    *,
    rng: np.random.Generator,
    alpha: float,
    min_samples: int = 1,
    balanced: bool = False,
) -> Partition:
    """Partition with label skew: divide each class over the parties in Dirichlet(alpha) proportions.

    Yurochkin et al., Bayesian nonparametric federated learning of neural networks, ICML 2019.

    Args:
        source: The samples, with one label each.
        parties: The number of parties.
        rng: The random generator.
        alpha: The concentration. Small values give most of a class to few parties, and large values approach
            IID.
        min_samples: Smaller parties are topped up with random samples from the currently largest party.
        balanced: A party that has reached the mean size gets nothing of the later classes, as in NIID-Bench.

    Raises:
        DataError: If there are no labels or too few samples, or ``alpha`` is not positive.
    """
    labels = _require_labels(source, "dirichlet")
    _check_enough_samples(source, parties, min_samples)
    _check_positive("alpha", alpha)

    parts_by_party: list[list[Int64Array]] = [[] for _ in range(parties)]
    sizes = np.zeros(parties, np.int64)
    for label in np.unique(labels):
        rows = rng.permutation(np.flatnonzero(labels == label))
        counts = np.zeros(parties, np.int64)
        has_room = sizes < (len(labels) / parties if balanced else np.inf)
        counts[has_room] = apportion(rng.dirichlet(np.full(has_room.sum(), alpha)), len(rows))
        sizes += counts
        for parts, part in zip(parts_by_party, np.split(rows, np.cumsum(counts)[:-1]), strict=True):
            parts.append(part)

    rows_by_party = [rng.permutation(np.concatenate(parts)) for parts in parts_by_party]
    return _partition(_top_up(rows_by_party, min_samples))


def shards(source: Source, parties: int, *, rng: np.random.Generator, labels_per_party: int = 2) -> Partition:
    """Partition with pathological label skew: give each party at most ``labels_per_party`` labels.

    The samples are cut into ``parties * labels_per_party`` single-label shards of nearly equal size, which
    are assigned at random. After McMahan et al., Communication-efficient learning of deep networks from
    decentralized data, AISTATS 2017, whose shards may span labels if the classes differ in size.

    Args:
        source: The samples, with one label each.
        parties: The number of parties.
        rng: The random generator.
        labels_per_party: The number of shards per party. Two of them may have the same label.

    Raises:
        DataError: If there are no labels, too few samples, or fewer shards than classes.
    """
    labels = _require_labels(source, "shards")
    _check_enough_samples(source, parties, labels_per_party)
    classes, sizes = np.unique(labels, return_counts=True)
    total = parties * labels_per_party
    if total < len(classes):
        raise DataError(
            f"{parties} parties of labels_per_party={labels_per_party} hold at most {total} labels, "
            f"the data {len(classes)}: use labels_per_party={ceil_div(len(classes), parties)} or more parties"
        )

    shard_rows: list[Int64Array] = []
    for label, count in zip(classes, _shards_per_label(sizes, total), strict=True):
        shard_rows.extend(np.array_split(rng.permutation(np.flatnonzero(labels == label)), count))
    shard_ids_by_party = rng.permutation(total).reshape(parties, labels_per_party)
    return _partition([np.concatenate([shard_rows[shard] for shard in ids]) for ids in shard_ids_by_party])


def quantity(
    source: Source,
    parties: int,
    *,
    rng: np.random.Generator,
    alpha: float | None = None,
    exponent: float | None = None,
    min_samples: int = 1,
) -> Partition:
    """Partition with quantity skew: give the parties random samples in unequal amounts.

    Give exactly one of ``alpha`` and ``exponent``. Li et al., Federated learning on non-IID data silos, ICDE
    2022.

    Args:
        source: The samples.
        parties: The number of parties.
        rng: The random generator.
        alpha: Divide the samples in Dirichlet(alpha) proportions.
        exponent: Divide the samples by the power law ``(party_id + 1) ** -exponent``.
        min_samples: The number of samples that each party gets before the rest are divided.

    Raises:
        DataError: If there are too few samples, or the options are invalid.
    """
    _check_enough_samples(source, parties, min_samples)
    weights = _quantity_weights(parties, rng, alpha, exponent)
    sizes = min_samples + apportion(weights, len(source) - parties * min_samples)
    return Partition(SlicedRows.of(rng.permutation(len(source)), sizes))


def natural(source: Source, parties: int, *, rng: np.random.Generator) -> Partition:
    """Partition by the samples' groups, such as writers or hospitals, keeping each group whole.

    With as many parties as groups, party i gets the group with the i-th smallest number. With fewer parties,
    groups go in descending size (ties at random) to the party with the fewest samples, and parties are
    numbered by their lowest group. Caldas et al., LEAF: a benchmark for federated settings, 2018.

    Args:
        source: The samples, with a group each.
        parties: The number of parties.
        rng: The random generator.

    Raises:
        DataError: If the samples have no groups, or there are fewer groups than parties.
    """
    _check_parties(parties)
    if source.groups is None:
        raise DataError(
            "natural needs a group for each sample, but this source has none: use shuffle or dirichlet"
        )
    _, group_of_row, sizes = np.unique(source.groups, return_inverse=True, return_counts=True)
    if len(sizes) < parties:
        raise DataError(
            f"{parties} parties, but the data have {len(sizes)} groups: use at most {len(sizes)} parties"
        )

    # The largest groups come first, and each goes to the party with the fewest samples so far.
    order = rng.permutation(len(sizes))
    order = order[np.argsort(-sizes[order], kind="stable")]
    load_heap = [(0, party) for party in range(parties)]
    owner = np.empty(len(sizes), np.int64)
    for group in order.tolist():
        load, party = load_heap[0]
        owner[group] = party
        heapreplace(load_heap, (load + int(sizes[group]), party))

    # Renumber the parties by their lowest group.
    # Sorting twice gives each party's position in that order.
    _, lowest_group, owner_index = np.unique(owner, return_index=True, return_inverse=True)
    party_of_group = np.argsort(np.argsort(lowest_group))[owner_index]
    party_of_row = party_of_group[group_of_row]
    rows = np.argsort(party_of_row, kind="stable")
    return Partition(SlicedRows.of(rows, np.bincount(party_of_row, minlength=parties)))


def features(source: Source, parties: int, *, rng: np.random.Generator) -> Partition:
    """Partition vertically: give every party all samples, and each feature to one random party.

    A party's inputs are zero in the features that it does not own, and all parties share the labels. The
    numbers of features differ by at most one. :class:`PartyStore` rejects this partition for tokens.

    Args:
        source: The samples.
        parties: The number of parties.
        rng: The random generator.

    Raises:
        DataError: If there are fewer features than parties.
    """
    _check_enough_samples(source, parties=1, least=1)
    _check_parties(parties)
    width = prod(source.shape)
    if width < parties:
        raise DataError(f"{parties} parties, but a sample has {width} features: use at most {width} parties")

    all_rows = SlicedRows(
        order=np.arange(len(source)), starts=np.zeros(parties, np.int64), sizes=np.full(parties, len(source))
    )
    return Partition(all_rows, _split_evenly(rng.permutation(width), parties))


vertical = features
"""The partition :func:`features`, for training in which each party also owns the weights of its features."""


def apportion(weights: npt.NDArray[np.float64], total: int) -> Int64Array:
    """Split ``total`` into integers in proportion to the non-negative ``weights``.

    This is the largest-remainder (Hamilton) method, with ties going to the lower index.
    """
    exact = weights / weights.sum() * total
    shares: Int64Array = np.floor(exact).astype(np.int64)
    left = total - int(shares.sum())
    # shares - exact is the negated remainder, so the largest remainders come first.
    shares[np.argsort(shares - exact, kind="stable")[:left]] += 1
    return shares


def stratified_split(labels: Int64Array, holdout: int) -> tuple[Int64Array, Int64Array]:
    """Return the ascending (train, test) indices of a stratified split with ``holdout`` test samples.

    The split does not depend on the run's seed, so that results of different seeds are comparable.
    """
    if not 0 < holdout < len(labels):
        raise DataError(f"holdout={holdout} of {len(labels)} samples: use 1..{len(labels) - 1}")
    rng = np.random.default_rng(0)
    classes, counts = np.unique(labels, return_counts=True)
    wanted = apportion(counts.astype(np.float64), holdout)
    test = np.concatenate(
        [
            rng.permutation(np.flatnonzero(labels == label))[:count]
            for label, count in zip(classes.tolist(), wanted.tolist(), strict=True)
        ]
    )
    held = np.zeros(len(labels), bool)
    held[test] = True
    return np.flatnonzero(~held), np.flatnonzero(held)


def _partition(rows: list[Int64Array]) -> Partition:
    return Partition(SlicedRows.of(np.concatenate(rows), np.array([len(party) for party in rows])))


def _split_evenly(order: Int64Array, parties: int) -> Rows:
    """Split ``order`` into parts whose sizes differ by at most one, with the larger parts first."""
    has_one_more = np.arange(parties) < len(order) % parties
    return SlicedRows.of(order, len(order) // parties + has_one_more)


def _top_up(rows: list[Int64Array], least: int) -> list[Int64Array]:
    """Top up each party to ``least`` rows, taking them from the end of the largest party's shuffled rows."""
    sizes = np.array([len(party) for party in rows])
    for receiver in np.flatnonzero(sizes < least).tolist():
        moved = []
        while sizes[receiver] < least:
            donor = int(np.argmax(sizes))
            moved.append(rows[donor][-1:])
            rows[donor] = rows[donor][:-1]
            sizes[donor] -= 1
            sizes[receiver] += 1
        rows[receiver] = np.concatenate([rows[receiver], *moved])
    return rows


def _shards_per_label(sizes: Int64Array, total: int) -> list[int]:
    """Divide ``total`` shards among labels, at least one each, by the D'Hondt method."""
    shares = [1] * len(sizes)
    # A heap by the negated shard size that each label would have with one more shard.
    largest = [(-int(size) / 2, label) for label, size in enumerate(sizes)]
    heapify(largest)
    for _ in range(total - len(sizes)):
        label = largest[0][1]
        shares[label] += 1
        heapreplace(largest, (-int(sizes[label]) / (shares[label] + 1), label))
    return shares


def _quantity_weights(
    parties: int, rng: np.random.Generator, alpha: float | None, exponent: float | None
) -> npt.NDArray[np.float64]:
    if (alpha is None) == (exponent is None):
        raise DataError(f"alpha={alpha}, exponent={exponent}: quantity needs one of the two")
    if alpha is not None:
        _check_positive("alpha", alpha)
        return rng.dirichlet(np.full(parties, alpha))
    assert exponent is not None
    if not 0 <= exponent < np.inf:
        raise DataError(f"exponent={exponent}: it must be at least 0 (0: equal sizes)")
    ranks: npt.NDArray[np.float64] = np.arange(1, parties + 1, dtype=np.float64)
    return ranks**-exponent


def _require_labels(source: Source, name: str) -> Int64Array:
    if source.labels is None:
        y = source.rows(np.empty(0, np.int64))[1]
        advice = float_label_advice(source) or f" A sample's target is {y.dtype} of shape {y.shape[1:]}."
        raise DataError(
            f"{name} needs one label per sample, as an integer.{advice} For data without classes, use "
            "partition=shuffle, sample or quantity."
        )
    return source.labels


def _check_enough_samples(source: Source, parties: int, least: int) -> None:
    """Raise DataError unless the source has at least ``least`` samples for each party."""
    _check_parties(parties)
    if least < 1:
        raise DataError(
            f"{least} samples or shards per party: at least 1 is needed, since no party may be empty"
        )
    if parties * least > len(source):
        raise DataError(
            f"{parties} parties of {least} samples or more need {parties * least}, "
            f"the data have {len(source)}: use fewer parties"
        )


def _check_parties(parties: int) -> None:
    if parties < 1:
        raise DataError(f"{parties} parties: at least 1 is needed")


def _check_positive(name: str, value: float) -> None:
    if not 0 < value < np.inf:
        raise DataError(f"{name}={value}: it must be a positive number")
