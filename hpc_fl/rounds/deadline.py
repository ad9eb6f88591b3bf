"""What closes a round: its cohort, a number of parties that have come, or a deadline.

Bonawitz et al., Towards Federated Learning at Scale, MLSys 2019: of a larger cohort the first are taken, and
nobody waits for those that have not begun.
"""

import math
import time
from collections.abc import Iterator, Sequence

import numpy as np

from hpc_fl.comm.control import allgather_json
from hpc_fl.comm.transport import Transport
from hpc_fl.rng import extend_keys, key
from hpc_fl.training.executor import Trained
from hpc_fl.training.seeding import Stream


class RoundDeadline:
    """Closes a round when its whole cohort has come; before that, when ``first`` parties of all ranks have,
    or ``within`` seconds after its start. Then no party begins any more, and those under way come too late.
    Made on every rank (collective).

    ``late``: the parties of this rank that trained in the last round and do not count. ``came``: those of all
    ranks that do, where the clock may close a round (``early``).

    Parties take their turns in an order drawn from ``seed`` and the round: who is cut off is a matter of
    chance and of the machines, not of ids.

    ``first`` is exact without a server. A party that has come is added to a counter on every rank, and only
    then its own rank's is read. Of all that read at most ``first``, the last one to read sees all others: so
    there are no more than ``first``, and they count. One that reads more came at the same moment as others,
    or too late. Its rank holds it back until the ranks meet; the places that are left go to the lowest
    readings, and among equal ones to the first in the drawn order.
    """

    def __init__(
        self, transport: Transport, *, first: int | None = None, within: float | None = None, seed: int = 0
    ) -> None:
        self._transport, self._seed, self._round = transport, seed, 0
        self._first, self._within = first or math.inf, within or math.inf
        self._counter = None if first is None else transport.window(1)
        self.early = first is not None or within is not None
        self.late: tuple[int, ...] = ()
        self.came: frozenset[int] = frozenset()

    def turns(self, parties: Sequence[int], round_: int, most: int) -> Iterator[Sequence[int]]:
        """The ``parties`` hosted here in the order in which they start, those together that train side by
        side: at most so many, and no more than this rank's share of the ``first``.
        """
        if not self.early:
            yield parties
            return
        self._round = round_
        order = [party for _, party in sorted(zip(self._draws(parties), parties, strict=True))]
        ranks = self._transport.size
        size = max(1, int(min(self._first, most * ranks)) // ranks)
        for start in range(0, len(order), size):
            yield order[start : start + size]

    def _draws(self, parties: Sequence[int]) -> list[int]:
        """A number for each party, the same wherever it is hosted: the lowest starts first."""
        base = np.array(key(self._seed, Stream.START, self._round), np.uint64)
        draws: list[int] = extend_keys(base, np.array(parties, np.int64)).tolist()
        return draws

    def __call__(self, training: Iterator[Trained]) -> Iterator[Trained]:
        """Those of a round's parties that count, as they finish ``training``, which is asked for no more when
        the round is closed. Every rank must take all that this gives.
        """
        end, self.late = time.monotonic() + self._within, ()
        held, counted, reading = None, list[int](), 0
        while held is None and time.monotonic() < end and self._arrived(0) < self._first:
            held = next(training, None)
            if held is None:
                break
            if time.monotonic() >= end:
                self.late, held = held.party_ids, None
                break
            reading = self._arrived(len(held.party_ids))
            if reading <= self._first:
                counted += held.party_ids
                yield held
                held = None  # its memory is free before the next parties train
        if not self.early:
            return
        waiting = () if held is None else held.party_ids
        self.came = self._share_out(counted, reading, waiting)
        chosen = [party in self.came for party in waiting]
        self.late += tuple(party for party in waiting if party not in self.came)
        if held is not None and any(chosen):
            yield held.of(chosen)

    def _arrived(self, parties: int) -> int:
        """Adds ``parties`` to every rank's counter; gives what this rank's says then."""
        if self._counter is None:
            return 0
        if parties:
            for rank in range(self._transport.size):
                self._counter.accumulate(np.array([parties], np.float32), rank)
        with self._counter.locked() as memory:
            return int(memory[0])

    def _share_out(self, counted: Sequence[int], reading: int, waiting: Sequence[int]) -> frozenset[int]:
        """The parties of all ranks that count: some of those held back do. Sets the counters back
        (collective).
        """
        mine = [(reading, draw, party) for draw, party in zip(self._draws(waiting), waiting, strict=True)]
        found = allgather_json(self._transport, [list(counted), mine])
        sure = [party for parties, _ in found for party in parties]
        held = sorted(tuple(one) for _, ones in found for one in ones)
        if self._counter is not None:
            with self._counter.locked() as memory:
                memory[0] -= len(sure) + len(held)
        places = min(self._first - len(sure), len(held))
        return frozenset([*sure, *(party for *_, party in held[: int(places)])])

    def close(self) -> None:
        """Gives the counter back (collective)."""
        if self._counter is not None:
            self._counter.close()
