"""Placement of parties on ranks, and the store that holds the samples of one rank's parties.

A rank holds only its own parties' rows, and reads others when it trains them. Only ``comm.balance``, elastic
recovery and resuming on another number of ranks change a party's home rank. Ranks without parties take part
in communication and evaluation.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from copy import copy
from functools import cache, partial
from heapq import heapreplace
from math import prod
from typing import TYPE_CHECKING, NamedTuple, Self

import numpy as np

from hpc_fl.core.arithmetic import ceil_div
from hpc_fl.core.memory_limit import require_memory
from hpc_fl.core.rng import key
from hpc_fl.data.partition import Partition
from hpc_fl.data.source import Array, Int64Array, Source, is_lazy
from hpc_fl.errors import DataError, few

if TYPE_CHECKING:
    import torch

    from hpc_fl.data.batch import Batch, HostCopy


class Extents(NamedTuple):
    """Where some parties' rows lie in a store: the first row and the number of rows of each."""

    starts: Int64Array
    counts: Int64Array


class Request(NamedTuple):
    """A request for one batch.

    Attributes:
        party: The id of a hosted party.
        rows: Indices into the party's own samples, at least one.
        key: The unsigned 64-bit seed of the batch's random augmentation.
    """

    party: int
    rows: Int64Array
    key: int


def place(sizes: Sequence[int] | Int64Array, ranks: int) -> tuple[Sequence[int], ...]:
    """Assign parties to ranks so that the ranks' workloads are balanced.

    This is longest-processing-time-first scheduling: in descending size, each party goes to the rank with the
    least work, then the fewest parties, then the lowest number. The largest load is at most 4/3 of the
    optimum, and equal sizes give counts that differ by at most one. Graham, Bounds on multiprocessing timing
    anomalies, 1969.

    Args:
        sizes: Each party's workload, usually its number of samples.
        ranks: The number of ranks.

    Returns:
        For each rank, the ascending ids of its parties.

    Raises:
        DataError: If ``ranks`` is below 1 or a size is negative.
    """
    if ranks < 1:
        raise DataError(f"{ranks} ranks: at least 1 is needed")
    loads = np.asarray(sizes, np.int64)
    if loads.min(initial=0) < 0:
        raise DataError(f"party {loads.argmin()} has the size {loads.min()}: sizes cannot be negative")
    if len(loads) and loads.min() == loads.max():  # round-robin ranges need no object per party
        return tuple(range(rank, len(loads), ranks) for rank in range(ranks))

    work: list[int] = loads.tolist()
    hosted: list[list[int]] = [[] for _ in range(ranks)]
    rank_heap = [(0, 0, rank) for rank in range(ranks)]  # (load, number of parties, rank)
    for party in sorted(range(len(work)), key=lambda party: -work[party]):
        load, count, rank = rank_heap[0]
        hosted[rank].append(party)
        heapreplace(rank_heap, (load + work[party], count + 1, rank))
    return tuple(tuple(sorted(parties)) for parties in hosted)


class PartyStore:
    """The samples of one rank's parties, concatenated in two tensors. ``store[party_id]`` gives (x, y) views.

    Party ``party_ids[i]`` owns ``counts[i]`` rows, beginning at ``starts[i]``.

    Args:
        x: The contiguous inputs ``(N, *shape)``, float32 or int64. N is 0 on a rank without parties.
        y: The contiguous targets (N, ...), int64 or float32, on the same device.
        party_ids: The hosted parties, in the order of their rows.
        counts: Each party's number of rows.
        names: The names of all parties of the run by id, if they have names.
        read: Loads a store of some parties on demand. If it is given, ``x`` and ``y`` are empty, and parties
            that are never requested cost nothing.
        held_out: Whether the rows are test samples.

    Raises:
        DataError: If ids repeat, or the counts do not match the ids or the tensors.
    """

    on_demand = False
    """Whether samples are read batch by batch, so that only :meth:`batches` and :meth:`scan` give them."""
    collated = False
    """Whether a ``collate_fn`` makes the batches, so that their shapes may vary and samples may be mixed."""
    sequential = False
    """Whether the parties are streams, which answer a request with their next ``len(rows)`` samples."""
    origin: Callable[[int, Int64Array], tuple[Source, Int64Array]] | None = None
    """Finds rows of a party in the source that they were loaded from, which has them unconverted."""
    _as_loader = False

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
        self.x = x
        self.y = y
        self._read = read
        self._host_y: HostCopy | None = None
        self._set_parties(party_ids, counts, names, held_out=held_out)
        if read is None and not len(x) == len(y) == self.counts.sum():
            raise DataError(f"x has {len(x)} rows and y {len(y)}, the parties have {self.counts.sum()}")

    def _set_parties(
        self,
        party_ids: Sequence[int],
        counts: Sequence[int] | Int64Array,
        names: Sequence[str],
        *,
        held_out: bool,
    ) -> None:
        self.names = tuple(names)
        self.held_out = held_out
        self.party_ids = party_ids if isinstance(party_ids, range) else tuple(party_ids)
        self.counts: Int64Array = np.array(counts, np.int64)
        self.starts: Int64Array = np.cumsum(self.counts) - self.counts

        distinct = True
        self._index_of = self.party_ids.index  # O(1) for a range
        if not isinstance(self.party_ids, range):
            indices = {party: i for i, party in enumerate(self.party_ids)}
            distinct = len(indices) == len(self.party_ids)
            self._index_of = indices.__getitem__
        if not distinct or len(self.counts) != len(self.party_ids):
            raise DataError(f"party ids must be distinct, with one count each: {self.party_ids}")

    @classmethod
    def load(
        cls,
        source: Source,
        partition: Partition,
        party_ids: Sequence[int],
        device: torch.device | str = "cpu",
    ) -> PartyStore:
        """Read the rows of some parties into memory.

        Args:
            source: The samples.
            partition: Each party's rows. In a partition by features, a party's other columns are set to zero.
            party_ids: The parties to load, in order.
            device: The device of the tensors.

        Raises:
            DataError: If a party is not in the partition, or the rows cannot fit into memory.
        """
        import torch

        unknown = [party for party in party_ids if not 0 <= party < len(partition.rows)]
        if unknown:
            raise DataError(
                f"party {unknown[0]} is not in the partition, which has parties 0..{len(partition.rows) - 1}"
            )
        counts = partition.sizes[np.asarray(party_ids, np.int64)]
        require_samples_fit(source, int(counts.sum()))
        read = _read_rows if partition.columns is None else _read_columns
        x, y = (torch.from_numpy(part).to(device) for part in read(source, partition, party_ids))
        return cls(x, y, party_ids, counts)

    @classmethod
    def unread(
        cls,
        source: Source,
        partition: Partition,
        party_ids: Sequence[int],
        device: torch.device | str = "cpu",
    ) -> PartyStore:
        """Create a lazy store, which reads rows only when :meth:`of` requests them. See :meth:`load`."""
        empty = cls.load(source, partition, (), device)
        counts = partition.sizes[np.asarray(party_ids, np.int64)]
        return cls(
            empty.x, empty.y, party_ids, counts, read=lambda ids: cls.load(source, partition, ids, device)
        )

    def to(self, device: torch.device | str) -> PartyStore:
        """Return the same parties with their rows on ``device``."""
        read = None if self.whole else lambda ids: self.of(ids).to(device)
        x, y = self.x.to(device), self.y.to(device)
        moved = PartyStore(x, y, self.party_ids, self.counts, self.names, read=read, held_out=self.held_out)
        moved.origin = self.origin
        return moved

    def as_loader(self) -> Self:
        """Return a view of the store whose batches stay as a DataLoader yields them."""
        view = copy(self)
        view._as_loader = True
        return view

    def relabelled(self, relabel: Callable[[int, torch.Tensor], torch.Tensor]) -> PartyStore:
        """Return a store with the same inputs, whose targets are ``relabel(party, targets)``."""
        if not self.whole:
            return PartyStore(
                self.x,
                self.y,
                self.party_ids,
                self.counts,
                self.names,
                read=lambda ids: self.of(ids).relabelled(relabel),
            )
        y = self.y.clone()
        for party in self.party_ids:
            targets = y[slice(*self.bounds(party))]
            targets.copy_(relabel(party, targets))
        return PartyStore(self.x, y, self.party_ids, self.counts, self.names)

    def subset(self, rows_of: Callable[[int, int], Int64Array]) -> PartyStore:
        """Return a store of some samples: ``rows_of(party, count)`` gives the indices into a party's own."""
        import torch

        counts = zip(self.party_ids, self.counts.tolist(), strict=True)
        rows = [rows_of(party, count) for party, count in counts]
        # Adding a party's start turns its own indices into indices of x and y.
        joined = np.concatenate([np.empty(0, np.int64), *map(np.add, rows, self.starts)])
        index = torch.from_numpy(joined).to(self.x.device)
        x = self.x.index_select(0, index)
        y = self.y.index_select(0, index)
        store = PartyStore(x, y, self.party_ids, list(map(len, rows)), self.names, held_out=self.held_out)
        if (origin := self.origin) is not None:
            kept = dict(zip(self.party_ids, rows, strict=True))
            store.origin = lambda party, party_rows: origin(party, kept[party][party_rows])
        return store

    def become(self, other: PartyStore) -> None:
        """Replace this store's contents with those of ``other`` in place, so that all references see them."""
        vars(self).update(vars(other))

    def __len__(self) -> int:
        """Number of parties hosted here."""
        return len(self.party_ids)

    def __contains__(self, party_id: object) -> bool:
        return party_id in self.party_ids

    @property
    def whole(self) -> bool:
        """Whether all hosted rows are in memory, as opposed to being read on demand."""
        return self._read is None

    def of(self, party_ids: Sequence[int]) -> PartyStore:
        """Return a store with these parties' rows in memory: this store itself, unless it is lazy."""
        if self._read is None:
            return self
        store = self._read(party_ids)
        store.origin = store.origin or self.origin
        return store

    def __getitem__(self, party_id: int) -> tuple[torch.Tensor, torch.Tensor]:
        """Return one party's (x, y), as views if the rows are in memory."""
        store = self.of([party_id])
        start, stop = store.bounds(party_id)
        return store.x[start:stop], store.y[start:stop]

    def bounds(self, party_id: int) -> tuple[int, int]:
        """Return the (start, stop) of a party's rows. Raise DataError if it is not hosted here."""
        start, count = (int(number[0]) for number in self.extents([party_id]))
        return start, start + count

    def extents(self, party_ids: Sequence[int]) -> Extents:
        """Return arrays of the parties' first rows and row counts. Raise DataError for one not hosted."""
        try:
            indices = [self._index_of(party) for party in party_ids]
        except KeyError, ValueError:
            missing = next(party for party in party_ids if party not in self.party_ids)
            raise DataError(
                f"party {missing} is not hosted on this rank, which hosts {few(self.party_ids)}"
            ) from None
        return Extents(self.starts[indices], self.counts[indices])

    def name_of(self, party_id: int) -> str:
        """Return the party's name, or its id as text if the parties have no names."""
        return self.names[party_id] if self.names else str(party_id)

    def samples(self, party_id: int) -> int:
        """Number of samples of the party."""
        start, stop = self.bounds(party_id)
        return stop - start

    @property
    def device(self) -> torch.device:
        """The device on which the store delivers samples."""
        return self.x.device

    def batches(self, requests: Iterable[Request]) -> Iterator[Batch]:
        """Yield one batch on :attr:`device` for each request, in order.

        Pass the requests of several parties in one call, so that reading ahead continues across parties.

        Raises:
            DataError: If a party is not hosted here, or a sample cannot be read.
        """
        import torch

        from hpc_fl.data.batch import Batch

        loaded_party = None
        for party, rows, _ in requests:
            if party != loaded_party:
                loaded_party = party
                store = self.of([party])
                x, y = store[party]
                start, _ = store.bounds(party)
            if self._as_loader:
                yield store._loader_batch(party, rows)
                continue
            index = torch.from_numpy(rows)
            if x.is_cuda:
                index = index.pin_memory()
            index = index.to(x.device, non_blocking=x.is_cuda)
            batch = Batch(x.index_select(0, index), y.index_select(0, index), len(rows))
            yield batch.with_host_targets(partial(store._host_targets, start + rows))

    def _loader_batch(self, party: int, rows: Int64Array) -> Batch:
        """Return a party's rows as a DataLoader yields them, on :attr:`device`."""
        from hpc_fl.data.loader_form import LoaderBatch, read_as_loader

        if self.origin is not None:
            source, source_rows = self.origin(party, rows)
            if not is_lazy(source):  # Reading the user's own source again could give other samples.
                return read_as_loader(source, source_rows).to(self.device)
        return LoaderBatch.of([part[rows] for part in self[party]], len(rows))

    def _host_targets(self, rows: Int64Array) -> torch.Tensor:
        """Return rows of ``y`` on the CPU. The first call downloads ``y``, and the store keeps that copy."""
        from hpc_fl.data.batch import HostCopy

        if self._host_y is None or not self._host_y.matches(self.y):
            self._host_y = HostCopy(self.y, cache(self.y.cpu))
        return self._host_y.read()[rows]

    def scan(
        self, party_ids: Sequence[int], batch_size: int, share: tuple[int, int] = (0, 1)
    ) -> Iterator[tuple[int, Batch]]:
        """Yield (party, batch) for all samples of these parties in order, with the same keys in every call.

        A party's batches are of nearly equal size, because a last batch of one is too small for some layers.
        With ``share=(rank, ranks)``, only that rank's contiguous part of the batches is read.
        """
        requests = [
            Request(party, rows, key(party, int(rows[0])))
            for party, count in zip(party_ids, self.extents(party_ids).counts.tolist(), strict=True)
            if count
            for rows in np.array_split(np.arange(count), ceil_div(count, batch_size))
        ]

        # The first ``remainder`` ranks take one more batch.
        rank, ranks = share
        per_rank, remainder = divmod(len(requests), ranks)
        start = rank * per_rank + min(rank, remainder)
        stop = (rank + 1) * per_rank + min(rank + 1, remainder)
        requests = requests[start:stop]
        return zip((request.party for request in requests), self.batches(requests), strict=True)

    def example(self, size: int = 2) -> Batch | None:
        """Return up to ``size`` samples of the largest party to check a model, or None without samples."""
        if not self.counts.any():
            return None
        party = self.party_ids[int(self.counts.argmax())]
        rows = np.arange(min(size, self.samples(party)))
        return next(self.batches([Request(party, rows, key=0)]))

    def repeats(self, party_id: int) -> bool:
        """Return whether the party's samples are the same in every batch that they are read in."""
        return not self.sequential

    def labels(self, party_id: int) -> Int64Array | None:
        """Return each of the party's samples' class (n,), or None if that is not known without decoding."""
        y = self[party_id][1]
        return y.cpu().numpy() if y.dim() == 1 and not y.is_floating_point() else None


def require_samples_fit(source: Source, count: int) -> None:
    """Raise DataError if ``count`` samples of ``source`` cannot be read into memory."""
    # Each sample has an int64 index, and at least a float32 for each input and for its target.
    require_memory(
        f"a rank's {count:,} samples of shape {tuple(source.shape)}",
        count * (8 + 4 * prod(source.shape) + 4),
        "use fewer or smaller samples (partition.size, data.samples, data.length), or more machines",
    )


def _read_rows(source: Source, partition: Partition, party_ids: Sequence[int]) -> tuple[Array, Array]:
    return source.rows(partition.rows.concatenated(party_ids))


def _read_columns(source: Source, partition: Partition, party_ids: Sequence[int]) -> tuple[Array, Array]:
    """Read the parties' rows in a partition by features, with zeros in other parties' columns."""
    assert partition.columns is not None
    hosted = [partition.rows[party] for party in party_ids]
    # The parties share their rows, so each row is read only once.
    needed = np.unique(np.concatenate([np.empty(0, np.int64), *hosted]))
    x, y = source.rows(needed)
    if x.dtype.kind != "f":
        raise DataError(
            "tokens cannot be partitioned by features, since 0 is a token: use shuffle or natural"
        )

    flat = x.reshape(len(x), int(np.prod(source.shape)))
    masked = np.zeros((sum(map(len, hosted)), flat.shape[1]), x.dtype)
    start = 0
    targets = []
    for party, rows in zip(party_ids, hosted, strict=True):
        positions = np.searchsorted(needed, rows)
        columns = partition.columns[party]
        masked[start : start + len(rows), columns] = flat[positions[:, None], columns]
        targets.append(y[positions])
        start += len(rows)
    return masked.reshape(-1, *source.shape), np.concatenate([y[:0], *targets])
