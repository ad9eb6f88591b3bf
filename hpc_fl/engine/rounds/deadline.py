"""Closes a real-time round early, after a number of arrivals or at a deadline.

Bonawitz et al., Towards Federated Learning at Scale, MLSys 2019: select a larger cohort than needed, and take
the first updates that arrive.
"""

import math
import time
from collections.abc import Iterator, Sequence

import numpy as np

from hpc_fl.comm.control import allgather_json
from hpc_fl.comm.gate import declare
from hpc_fl.comm.gate.kinds.updates import ARRIVALS
from hpc_fl.comm.transport import Transport
from hpc_fl.comm.window import require_windows
from hpc_fl.core.rng import extend_keys, key
from hpc_fl.training.executor import Trained
from hpc_fl.training.seeding import Stream


class RoundDeadline:
    """Decides which parties count in a round that can close early. Every rank must construct it.

    A round closes when the whole cohort has arrived, when ``first`` parties of all ranks have, or ``within``
    seconds after its start. No party starts after that, and those still training are late. Parties start in
    an order drawn from ``seed`` and the round, so their ids do not decide who is cut off.

    The count ``first`` is exact without a server. An arriving party increments a counter on every rank, and
    then reads its own rank's counter. Among the parties that read at most ``first``, the last reader has seen
    all the others, so there are at most ``first`` of them and they count. A party that reads more arrived
    simultaneously with others, or too late. Its rank holds the update until the ranks meet. The remaining
    places then go to the lowest readings, with ties broken by the drawn order.

    Attributes:
        early: Whether ``first`` or ``within`` is set.
        late: The hosted parties that trained in the last round but did not count.
        came: The parties of all ranks that counted in the last round, if ``early``.
    """

    def __init__(
        self, transport: Transport, *, first: int | None = None, within: float | None = None, seed: int = 0
    ) -> None:
        transport = declare(transport, ARRIVALS)
        self._transport = transport
        self._seed = seed
        self._round = 0
        self._first = first or math.inf
        self._within = within or math.inf
        if first is not None:
            require_windows(transport, "Closing a round after its first parties")
        self._counter = None if first is None else transport.window(1)
        self.early = first is not None or within is not None
        self.late: tuple[int, ...] = ()
        self.came: frozenset[int] = frozenset()

    def turns(self, parties: Sequence[int], round_: int, most: int) -> Iterator[Sequence[int]]:
        """Yield the hosted ``parties`` in their starting order, in groups that train together.

        A group has at most ``most`` parties, and at most this rank's share of ``first``. If the round cannot
        close early, all parties form one group.
        """
        if not self.early:
            yield parties
            return
        self._round = round_
        order = [party for _, party in sorted(zip(self._start_keys(parties), parties, strict=True))]
        ranks = self._transport.size
        size = max(1, int(min(self._first, most * ranks)) // ranks)
        for start in range(0, len(order), size):
            yield order[start : start + size]

    def _start_keys(self, parties: Sequence[int]) -> list[int]:
        """Return a random key for each party that is independent of its rank. The lowest key starts first."""
        base = np.array(key(self._seed, Stream.START, self._round), np.uint64)
        draws: list[int] = extend_keys(base, np.array(parties, np.int64)).tolist()
        return draws

    def __call__(self, training: Iterator[Trained]) -> Iterator[Trained]:
        """Yield the results of ``training`` that count, and stop drawing from it once the round has closed.

        Every rank must exhaust this iterator, because it ends with a collective.
        """
        end = time.monotonic() + self._within
        self.late = ()
        held = None
        counted = list[int]()
        reading = 0  # The value of the arrival counter after this rank's latest arrival.
        # ``held`` is a result that has not been yielded. It stays set if its reading exceeds ``first``.
        while held is None and time.monotonic() < end and self._count_arrivals(0) < self._first:
            held = next(training, None)
            if held is None:
                break
            if time.monotonic() >= end:
                self.late = held.party_ids
                held = None
                break
            reading = self._count_arrivals(len(held.party_ids))
            if reading <= self._first:
                counted += held.party_ids
                yield held
                held = None  # its memory is free before the next parties train
        if not self.early:
            return

        # The ranks meet, and decide which of the held results fill the remaining places.
        waiting = () if held is None else held.party_ids
        self.came = self._settle_counted(counted, reading, waiting)
        chosen = [party in self.came for party in waiting]
        self.late += tuple(party for party in waiting if party not in self.came)
        if held is not None and any(chosen):
            yield held.of(chosen)

    def _count_arrivals(self, parties: int) -> int:
        """Add ``parties`` to every rank's arrival counter, and return the value of this rank's counter."""
        if self._counter is None:
            return 0
        if parties:
            for rank in range(self._transport.size):
                self._counter.accumulate(np.array([parties], np.float32), rank)
        with self._counter.locked() as memory:
            return int(memory[0])

    def _settle_counted(self, counted: Sequence[int], reading: int, waiting: Sequence[int]) -> frozenset[int]:
        """Fill the free places with held parties, reset the counters, return all that count (collective)."""
        # These triples sort by the reading, and then by the drawn starting order.
        local_held = [
            (reading, draw, party) for draw, party in zip(self._start_keys(waiting), waiting, strict=True)
        ]
        by_rank = allgather_json(self._transport, [list(counted), local_held])
        certain = [party for parties, _ in by_rank for party in parties]
        held = sorted(tuple(entry) for _, entries in by_rank for entry in entries)

        if self._counter is not None:
            with self._counter.locked() as memory:
                # Subtract instead of zeroing: a faster rank may already count arrivals of the next round.
                memory[0] -= len(certain) + len(held)

        free_places = min(self._first - len(certain), len(held))
        return frozenset([*certain, *(party for *_, party in held[: int(free_places)])])

    def close(self) -> None:
        """Free the arrival counter (collective)."""
        if self._counter is not None:
            self._counter.close()
