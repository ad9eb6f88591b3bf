"""Which rank hosts which parties, and their samples there, in memory as two tensors."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from heapq import heapreplace
from typing import TYPE_CHECKING

import numpy as np

from hpc_fl.data.partition import Partition
from hpc_fl.data.source import Array, Int64Array, Source
from hpc_fl.errors import DataError, few

if TYPE_CHECKING:
    import torch


def place(sizes: Sequence[int] | Int64Array, ranks: int) -> tuple[Sequence[int], ...]:
    """For each rank the parties that it hosts, ascending; sizes[i] is the work (samples) of party i.

    Longest processing time first: parties in descending size go to the rank with the least work, then the
    fewest parties, then the lowest number. The largest rank has at most 4/3 of the best possible; equal
    sizes give counts that differ by one at most. Graham, Bounds on multiprocessing timing anomalies, 1969.
    """
    if ranks < 1:
        raise DataError(f"{ranks} ranks: at least 1 is needed")
    known = np.asarray(sizes, np.int64)
    if known.min(initial=0) < 0:
        raise DataError(f"party {known.argmin()} has the size {known.min()}: sizes cannot be negative")
    if len(known) and known.min() == known.max():  # in turn: no object for each of a million parties
        return tuple(range(rank, len(known), ranks) for rank in range(ranks))
    work: list[int] = known.tolist()
    hosted: list[list[int]] = [[] for _ in range(ranks)]
    free = [(0, 0, rank) for rank in range(ranks)]
    for party in sorted(range(len(work)), key=lambda party: -work[party]):
        load, count, rank = free[0]
        hosted[rank].append(party)
        heapreplace(free, (load + work[party], count + 1, rank))
    return tuple(tuple(sorted(parties)) for parties in hosted)


class PartyStore:
    """Rows of the hosted parties, one party after another; a mapping from party id to views of its rows.

    x: (N, *shape), float32 or int64, and y: (N, ...), int64 or float32, contiguous, on one device; N is the
    number of hosted rows, 0 on a rank that hosts no party. party_ids, starts and counts (int64 arrays) are
    aligned: party_ids[i] holds the rows starts[i] .. starts[i] + counts[i] - 1. names: those of all parties,
    by id, where they have names.

    read: makes a store of some of the parties. Where it is given, x and y have no rows, and parties that are
    never asked for cost nothing. held_out: the rows are test samples, on which their parties do not train.
    """

    def __init__(
        self,
        x: torch.Tensor,
        y: torch.Tensor,
        party_ids: Sequence[int],
        counts: Sequence[int] | Int64Array,
        names: Sequence[str] = (),
        *,
        read: Callable[[Sequence[int]], PartyStore] | None = None,
        held_out: bool = False,
    ) -> None:
        self.held_out = held_out
        self.x, self.y, self.names, self._read = x, y, tuple(names), read
        self.party_ids = party_ids if isinstance(party_ids, range) else tuple(party_ids)
        self.counts: Int64Array = np.array(counts, np.int64)
        self.starts: Int64Array = np.cumsum(self.counts) - self.counts
        distinct, self._place = True, self.party_ids.index  # at once for a range
        if not isinstance(self.party_ids, range):
            places = {party: i for i, party in enumerate(self.party_ids)}
            distinct, self._place = len(places) == len(self.party_ids), places.__getitem__
        if not distinct or len(self.counts) != len(self.party_ids):
            raise DataError(f"party ids must be distinct, with one count each: {self.party_ids}")
        if read is None and not len(x) == len(y) == self.counts.sum():
            raise DataError(f"x has {len(x)} rows and y {len(y)}, the parties have {self.counts.sum()}")

    @classmethod
    def load(
        cls,
        source: Source,
        partition: Partition,
        party_ids: Sequence[int],
        device: torch.device | str = "cpu",
    ) -> PartyStore:
        """Reads the rows of `party_ids`, in that order, and no others from `source`. With a partition by
        features, each party's x is zero outside its columns.
        """
        import torch

        unknown = [party for party in party_ids if not 0 <= party < len(partition.rows)]
        if unknown:
            raise DataError(
                f"party {unknown[0]} is not in the partition, which has parties 0..{len(partition.rows) - 1}"
            )
        read = _read_rows if partition.columns is None else _read_columns
        x, y = (torch.from_numpy(part).to(device) for part in read(source, partition, party_ids))
        return cls(x, y, party_ids, partition.sizes[np.asarray(party_ids, np.int64)])

    @classmethod
    def unread(
        cls,
        source: Source,
        partition: Partition,
        party_ids: Sequence[int],
        device: torch.device | str = "cpu",
    ) -> PartyStore:
        """The same parties, whose rows are read when :meth:`of` asks for them."""
        nobody = cls.load(source, partition, (), device)
        counts = partition.sizes[np.asarray(party_ids, np.int64)]
        return cls(
            nobody.x, nobody.y, party_ids, counts, read=lambda ids: cls.load(source, partition, ids, device)
        )

    def to(self, device: torch.device | str) -> PartyStore:
        """Return the same parties with their rows on ``device``."""
        read = None if self.whole else lambda ids: self.of(ids).to(device)
        x, y = self.x.to(device), self.y.to(device)
        return PartyStore(x, y, self.party_ids, self.counts, self.names, read=read, held_out=self.held_out)

    def become(self, other: PartyStore) -> None:
        """Has from now on what ``other`` has, for all who hold this store."""
        vars(self).update(vars(other))

    def __len__(self) -> int:
        """Number of parties hosted here."""
        return len(self.party_ids)

    def __contains__(self, party_id: object) -> bool:
        return party_id in self.party_ids

    @property
    def whole(self) -> bool:
        """Whether the rows of all parties are in x and y."""
        return self._read is None

    def of(self, party_ids: Sequence[int]) -> PartyStore:
        """A store that has the rows of these parties, hosted here, in memory: this one where it has all."""
        return self if self._read is None else self._read(party_ids)

    def __getitem__(self, party_id: int) -> tuple[torch.Tensor, torch.Tensor]:
        """(x, y) of one party: views, no copies, where the rows are in memory."""
        store = self.of([party_id])
        start, stop = store.bounds(party_id)
        return store.x[start:stop], store.y[start:stop]

    def bounds(self, party_id: int) -> tuple[int, int]:
        """(start, stop) of the party's rows in x and y. Raises DataError where it is not hosted here."""
        start, count = (int(number[0]) for number in self.extents([party_id]))
        return start, start + count

    def extents(self, party_ids: Sequence[int]) -> tuple[Int64Array, Int64Array]:
        """The first row of each party, and how many it has, both (B,). Raises DataError as :meth:`bounds`."""
        try:
            places = [self._place(party) for party in party_ids]
        except (KeyError, ValueError):
            missing = next(party for party in party_ids if party not in self.party_ids)
            raise DataError(
                f"party {missing} is not hosted on this rank, which hosts {few(self.party_ids)}"
            ) from None
        return self.starts[places], self.counts[places]

    def samples(self, party_id: int) -> int:
        """Number of samples of the party."""
        start, stop = self.bounds(party_id)
        return stop - start


def _read_rows(source: Source, partition: Partition, party_ids: Sequence[int]) -> tuple[Array, Array]:
    nothing = np.empty(0, np.int64)
    return source.rows(np.concatenate([nothing, *(partition.rows[party] for party in party_ids)]))


def _read_columns(source: Source, partition: Partition, party_ids: Sequence[int]) -> tuple[Array, Array]:
    assert partition.columns is not None
    hosted = [partition.rows[party] for party in party_ids]
    needed = np.unique(np.concatenate([np.empty(0, np.int64), *hosted]))
    x, y = source.rows(needed)
    if x.dtype != np.float32:
        raise DataError(
            "tokens cannot be partitioned by features, since 0 is a token: use shuffle or natural"
        )
    flat = x.reshape(len(x), int(np.prod(source.shape)))
    own = np.zeros((sum(map(len, hosted)), flat.shape[1]), np.float32)
    start, picked = 0, []
    for party, rows in zip(party_ids, hosted, strict=True):
        at, columns = np.searchsorted(needed, rows), partition.columns[party]
        own[start : start + len(rows), columns] = flat[at[:, None], columns]
        picked.append(y[at])
        start += len(rows)
    return own.reshape(-1, *source.shape), np.concatenate([y[:0], *picked])
