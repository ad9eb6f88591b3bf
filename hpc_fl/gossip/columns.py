"""Rows mixed column by column: what leaves, what arrives and what is worked on are pieces of columns.

::

    column      0        1        2        3     ...     of all rows hosted here
    sent       done     under way ------------->         to all ranks that need them
    received   done     added    under way ---->         from all sources, in one order
    rows       mixed    (as they were ----------         until what was sent of them has left)
"""

import struct
from collections import deque
from collections.abc import Sequence
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from hpc_fl.backends.short_row import ShortRow, short_row
from hpc_fl.collectives.dense.algorithm import TAG, cut, kept_if_it_fails, length, wait_all
from hpc_fl.comm.transport import Request, Transport, exchange
from hpc_fl.errors import TransportError, few
from hpc_fl.gossip.routes import Routes

Floats = NDArray[Any]

SEGMENT: Final = 1 << 18
"""Bytes of a segment: see :data:`hpc_fl.collectives.dense.ring.SEGMENT`."""
BUDGET: Final = 1 << 24
"""Bytes of the segments that may be on their way here at once, of all sources together."""
_SHORTEST: Final = 1 << 14
_MOST: Final = 512
_SPARSE: Final = 8
_SHORT: Final = 1 << 14
"""Bytes of a row up to which MPI sends a message at once, without asking the receiver."""
_NOTHING: Final = np.empty(0, np.uint8)
UNASKED: Final = 4032
"""Bytes of a message that is sent without this: 4 KB, less MPI's envelope."""
_LENGTH: Final = struct.Struct("<qB")
"""A number of elements and the bytes of each: 9 bytes, which no row has."""


class SegmentMixer:
    """Mixes rows that are cut into segments of ``segment`` bytes, the same on all ranks.

    None: the more rows a rank hosts, ``most`` at most, the shorter the segments, so that those of all rows
    stay in the cache. Holds at most ``BUDGET`` bytes of received segments, whatever the number of
    sources and the length of the rows, and a segment of each row hosted here.
    """

    def __init__(self, transport: Transport, most: int, segment: int | None = None) -> None:
        self._transport = transport
        self.segment = max(_SHORTEST, SEGMENT // max(1, most)) if segment is None else segment
        self._slots = max(1, min(_MOST, BUDGET // self.segment))
        self._scratch = np.empty(0, np.uint8)
        self.short = min(_SHORT, self.segment)
        """Bytes of a row, alone on its rank, up to which it travels in one message."""

    def mix(self, routes: Routes, rows: Floats, outgoing: Sequence[Floats | None], sound: list[bool]) -> None:
        """Overwrites those of ``rows`` (B, n) that are ``sound`` by the mixed ones. Every rank must call it.

        ``outgoing[b]``: what is sent as row b of the routes; None: an empty message, whose takers keep the
        weight themselves.
        """
        if not rows.size:
            return
        if len(rows) == 1 and rows.nbytes <= self.short:
            self._mix_short(routes, rows[0], outgoing, sound[0])
        else:
            _Mixing(self._transport, routes, rows, outgoing, sound, self._memory(rows, routes)).run()

    def _mix_short(self, routes: Routes, row: Floats, outgoing: Sequence[Floats | None], sound: bool) -> None:
        """Mixes one short row, which travels in one message."""
        slots, beside = beside_neighbours(row, routes)
        beside.ready()
        parts = [_NOTHING if part is None else part for part in outgoing]
        sends = [(parts[sent.row], rank) for sent in routes.sent for rank in sent.ranks]
        receives = [(slot, source.rank) for slot, source in zip(slots, routes.received, strict=True)]
        with kept_if_it_fails(slots, outgoing):
            exchange(self._transport, sends, receives, TAG, "empty")
        if sound:
            beside.mix()

    def _memory(self, rows: Floats, routes: Routes) -> Floats:
        """Memory kept between calls: segments that arrive, a mixed one for each row, one for products."""
        b, n = rows.shape
        width = min(n, self.segment // rows.itemsize)
        slots = min(self._slots, len(routes.received) * -(-n // width))
        items = (slots + b + 1) * width
        if len(self._scratch) < items * rows.itemsize:
            self._scratch = np.empty(items * rows.itemsize, np.uint8)
        return self._scratch[: items * rows.itemsize].view(rows.dtype).reshape(-1, width)


def beside_neighbours(row: Floats, routes: Routes) -> tuple[Floats, ShortRow]:
    """For the only ``row`` (n,) of a rank, n above 0: slots (sources, n) for what arrives, and what mixes."""
    slots = np.empty((len(routes.received), row.size), row.dtype)
    takes = [source.targets[0][1] for source in routes.received]
    return slots, short_row(row, slots, float(routes.weights[0, 0]), takes)


class _Mixing:
    """One mixing of ``rows`` (B, n), column of segments by column.

    No rank can hang: it sends its part of a column before it receives any of it, and receives all of it
    before it waits for what it sent.
    """

    def __init__(
        self,
        transport: Transport,
        routes: Routes,
        rows: Floats,
        outgoing: Sequence[Floats | None],
        sound: list[bool],
        memory: Floats,
    ) -> None:
        self._transport, self._routes, self._rows, self._outgoing = transport, routes, rows, outgoing
        (b, n), width = rows.shape, memory.shape[1]
        self._slots, self._mixed, self._product = memory[: -b - 1], memory[-b - 1 : -1], memory[-1]
        self._columns = cut(n, -(-n // width))
        self._good = np.flatnonzero(sound)
        weights = _kept_by_takers(routes.weights, sound)
        self._weights = weights.astype(rows.dtype)
        # Products of few rows at a time where most of the matrix is 0.
        sparse = np.count_nonzero(weights) * _SPARSE < weights.size or len(self._good) < b
        self._sources = [(row, np.flatnonzero(weights[row])) for row in self._good] if sparse else None
        self._receives: deque[tuple[Floats, Request]] = deque()
        self._sends: deque[list[Request]] = deque()
        self._posted = 0
        alone = len(rows) == len(routes.received) == len(self._good) == 1
        self._mix = self._mix_one if alone else self._mix_several

    def run(self) -> None:
        sources = len(self._routes.received)
        ahead = max(2, len(self._slots) // sources if sources else _MOST // max(self._routes.leaving, 1))
        under_way = kept_if_it_fails(self._rows, self._slots, self._receives, self._sends)
        # Results of a row that is left out may overflow: they are not used.
        with under_way, np.errstate(over="ignore", invalid="ignore"):
            for _ in self._slots:
                self._expect()
            for column in self._columns[:ahead]:
                self._send(column)
            for c, column in enumerate(self._columns):
                self._mix(column)
                if c + ahead < len(self._columns):
                    self._send(self._columns[c + ahead])

    def _expect(self) -> None:
        """Posts the next receive, if there is one, into the slot of the oldest."""
        column, source = divmod(self._posted, len(self._routes.received))
        if column == len(self._columns):
            return
        slot = self._slots[self._posted % len(self._slots)][: length(self._columns[column])]
        slot[0] = np.nan  # and still so after an empty message
        request = self._transport.irecv(slot, self._routes.received[source].rank, TAG, "empty")
        self._receives.append((slot, request))
        self._posted += 1

    def _send(self, column: slice) -> None:
        sends = []
        for sent in self._routes.sent:
            row = self._outgoing[sent.row]
            part = _NOTHING if row is None else row[column]
            sends += [self._transport.isend(part, rank, TAG) for rank in sent.ranks]
        self._sends.append(sends)

    def _mix_one(self, column: slice) -> None:
        """Mixes one row with that of its only source, in one pass and in place."""
        slot, request = self._receives[0]
        wait_all(request)
        wait_all(*self._sends[0])
        self._sends.popleft()
        take = self._routes.received[0].targets[0][1]
        around = short_row(self._rows[0, column], slot[np.newaxis], float(self._routes.weights[0, 0]), [take])
        around.mix()
        self._receives.popleft()
        self._expect()

    def _mix_several(self, column: slice) -> None:
        block, mixed = self._rows[:, column], self._mixed[:, : length(column)]
        self._mix_inside(block, mixed)
        for source in self._routes.received:
            slot, request = self._receives[0]
            wait_all(request)
            product, arrived = self._product[: len(slot)], not np.isnan(slot[0])
            for row, weight in source.targets:
                np.multiply(slot if arrived else block[row], weight, out=product)
                np.add(mixed[row], product, out=mixed[row])
            self._receives.popleft()
            self._expect()
        wait_all(*self._sends[0])
        self._sends.popleft()
        if len(self._good) == len(block):
            block[:] = mixed
        else:
            block[self._good] = mixed[self._good]

    def _mix_inside(self, block: Floats, out: Floats) -> None:
        """out = weights @ block, for the good rows."""
        if len(block) == 1:
            np.multiply(block, self._weights[0, 0], out=out)
        elif self._sources is None:
            np.matmul(self._weights, block, out=out)
        else:
            for row, sources in self._sources:
                np.matmul(self._weights[row, sources], block[sources], out=out[row])


def compare_lengths(
    transport: Transport, routes: Routes, n: int, itemsize: int, longest: int = UNASKED
) -> int:
    """Tells the neighbours that this rank's rows have ``n`` elements, before long ones are on their way, and
    returns the bytes sent. An error after the fact is not enough: Open MPI 5.0.11 writes a message of more
    than 4 KB to its end, also where the buffer posted for it is shorter; and a rank could wait for more
    pieces of a row than there are.

    To be called by whoever has longer rows than are sent without it. ``longest``: the bytes of the longest
    message with which a neighbour may begin that does not call it. Raises :class:`TransportError` where a
    neighbour's rows are others.
    """
    mine = np.frombuffer(_LENGTH.pack(n, itemsize), np.uint8)
    theirs = {source.rank: np.zeros(max(UNASKED, longest), np.uint8) for source in routes.received}
    targets = {rank for sent in routes.sent for rank in sent.ranks}
    receives = [(length, rank) for rank, length in theirs.items()]
    with kept_if_it_fails(mine, theirs):
        exchange(transport, [(mine, rank) for rank in targets], receives, TAG)
    if others := [rank for rank, length in theirs.items() if (length[: mine.size] != mine).any()]:
        raise TransportError(
            f"gossip: rank {transport.rank} gives {n} elements of {itemsize} bytes, rank {few(others)} others"
            "; all must give buffers of one length and dtype"
        )
    return mine.nbytes * len(targets)


def _kept_by_takers(weights: NDArray[np.float64], sound: list[bool]) -> NDArray[np.float64]:
    """``weights`` (B, B) with those of rows that are not ``sound`` kept by their takers."""
    if all(sound):
        return weights
    kept, bad = weights.copy(), np.flatnonzero(~np.array(sound))
    kept[np.diag_indices(len(kept))] += kept[:, bad].sum(1)
    kept[:, bad] = 0
    return kept
