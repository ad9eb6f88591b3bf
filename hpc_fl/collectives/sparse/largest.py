"""The k largest elements of a sum of which every rank owns a part: found by few numbers, brought to all."""

from collections.abc import Sequence
from typing import Final

import numpy as np

from hpc_fl.backends import Array
from hpc_fl.collectives.compressed import too_large
from hpc_fl.collectives.messages import wait_for
from hpc_fl.collectives.sparse.scheme import Peers, sound
from hpc_fl.collectives.sparse.vector import SparseVector, joined

_MAGNITUDE: Final = 0x7FFFFFFF
_DIGIT: Final = 8
"""Bits found by one round of counts: 4 rounds of 2 KiB find a threshold among any number of elements."""
ROUNDS: Final = 2 + 32 // _DIGIT
"""Small collectives of an exact choice."""


class Largest:
    """Which elements pass. The threshold is kept, and may be used for sums that are not much different."""

    def __init__(self, peers: Peers) -> None:
        self._peers = peers
        self.threshold: int | None = None
        """The smallest magnitude that passes, as the 31 bits below the sign."""

    def choose(
        self, sum_: SparseVector | None, k: int, *, exact: bool
    ) -> tuple[SparseVector, list[int], int]:
        """Those of the own part's sum that pass, how many pass on each rank, and the union's size.

        ``exact``: the k largest of all, ties by lower index, where there are so many. Otherwise those above
        the last threshold, unless these are fewer than k/2, more than 2k, or so uneven that to send them
        might cost more than 24k (P-1)/P bytes. Raises :class:`NotFiniteError` on all ranks where a sum is
        None (collective).
        """
        magnitudes = None if sum_ is None else sum_.values.view("uint32") & np.uint32(_MAGNITUDE)
        threshold = None if exact else self.threshold
        passing = 0
        if magnitudes is not None and threshold is not None:
            passing = int((magnitudes >= threshold).sum())
        everyone = self._peers.allgather(-1 if sum_ is None else len(sum_), passing)
        if sum_ is None or magnitudes is None or (everyone[:, 0] < 0).any():
            raise too_large()
        sizes, counts = everyone.T.tolist()
        if threshold is not None and _fits(counts, k):
            return sum_.at(magnitudes >= threshold), counts, sum(sizes)
        if sum(sizes) <= k:
            self.threshold = None
            return sum_, sizes, sum(sizes)
        passes, counts = self._exact(magnitudes, k)
        return sum_.at(passes), counts, sum(sizes)

    def _exact(self, magnitudes: Array, k: int) -> tuple[Array, list[int]]:
        """Return a mask of the local elements among the global k largest, and each rank's count."""
        self.threshold, ties = self._kth(magnitudes, k)
        passes = magnitudes > self.threshold
        equal = np.flatnonzero(magnitudes == self.threshold)
        above, even = self._peers.allgather(int(passes.sum()), equal.size).T
        # Parts ascend with the ranks: so do the indices by which ties are decided.
        taken = np.clip(ties - (np.cumsum(even) - even), 0, even)
        passes[equal[: int(taken[self._peers.rank])]] = True
        return passes, (above + taken).tolist()

    def _kth(self, magnitudes: Array, k: int) -> tuple[int, int]:
        """Return the global k-th largest magnitude, and how many of its ties belong to the k largest.

        This is a radix selection: the ranks sum a histogram of each digit, starting with the highest.
        """
        found, left = 0, k
        for shift in range(32 - _DIGIT, -1, -_DIGIT):
            digits = (magnitudes >> np.uint32(shift)) & np.uint32((1 << _DIGIT) - 1)
            counts = np.bincount(digits, minlength=1 << _DIGIT)
            self._peers.allreduce(counts)
            reach = np.cumsum(counts[::-1])[::-1]
            digit = int(np.flatnonzero(reach >= left)[-1])
            left -= int(reach[digit] - counts[digit])
            magnitudes = magnitudes[digits == digit]
            found |= digit << shift
        return found, left


def gathered(peers: Peers, chosen: SparseVector, counts: Sequence[int], k: int) -> SparseVector:
    """Everybody's chosen elements, which ascend with the ranks; ``counts`` of them by rank (collective).

    Uneven ones are first dealt out again, for each rank to send as many as any other.
    """
    if max(counts) > 2 * -(-k // peers.size):
        chosen, counts = _dealt(peers, chosen, counts)
    return _exchanged(peers, [(chosen, peers.others)], chosen, counts)


def _dealt(peers: Peers, chosen: SparseVector, counts: Sequence[int]) -> tuple[SparseVector, list[int]]:
    """The elements after dealing out, as many for each rank, in the same order."""
    rank, held = peers.rank, np.cumsum([0, *counts]).tolist()
    wanted = [target * held[-1] // peers.size for target in range(peers.size + 1)]

    def moves(source: int, target: int) -> slice:
        """Which of a source's elements become the target's."""
        low, high = max(held[source], wanted[target]), min(held[source + 1], wanted[target + 1])
        return slice(low - held[source], max(low, high) - held[source])

    sent = [(chosen.at(moves(rank, target)), [target]) for target in peers.others]
    coming = [move.stop - move.start for move in (moves(source, rank) for source in range(peers.size))]
    return _exchanged(peers, sent, chosen.at(moves(rank, rank)), coming), np.diff(wanted).tolist()


def _exchanged(
    peers: Peers, sent: Sequence[tuple[SparseVector, list[int]]], own: SparseVector, counts: Sequence[int]
) -> SparseVector:
    """Sends elements to the ranks named with them; the ``own`` ones and the others' ``counts``, by rank."""
    arrivals = {
        source: peers.expect(source, own.n, counts[source]) for source in peers.others if counts[source]
    }
    sends = [request for part, ranks in sent if len(part) for request in peers.send(part, ranks)]
    parts = {source: peers.receive(arrival, own.values) for source, arrival in arrivals.items()}
    wait_for(sends)
    return joined(sound([part for _, part in sorted({**parts, peers.rank: own}.items())]))


def _fits(counts: Sequence[int], k: int) -> bool:
    """Whether so many by rank may be sent as they are: without dealing out again more than k."""
    total = sum(counts)
    return k <= 2 * total and total <= 2 * k and (total <= k or max(counts) <= 2 * -(-k // len(counts)))
