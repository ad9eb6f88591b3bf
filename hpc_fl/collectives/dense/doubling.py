"""Allreduce by recursive doubling: few steps, for small messages whose time is dominated by latency.

Thakur, Rabenseifner, Gropp: Optimization of Collective Communication Operations in MPICH, 2005.
With six ranks::

    fold        1 -> 0, 3 -> 2          0, 2, 4, 5 continue, as 0 to 3
    distance 1  0 <-> 1   2 <-> 3       each sends its sum and adds the other's
    distance 2  0 <-> 2   1 <-> 3
    unfold      0 -> 1, 2 -> 3
"""

import numpy as np

from hpc_fl.collectives.dense.algorithm import Algorithm, Floats, keep_alive_on_error


def doubling_bytes(n: int, ranks: int, rank: int) -> int:
    """Return the bytes that one rank sends in a recursive-doubling allreduce: 4n in each of log2(P) steps.

    If P is not a power of two, each folded rank sends only 4n, and its partner sends an extra 4n.

    Args:
        n: The number of float32 elements.
        ranks: The number of ranks, P.
        rank: The sender.
    """
    steps = ranks.bit_length() - 1
    folded = ranks - (1 << steps)
    if rank >= 2 * folded:
        return 4 * n * steps
    return 4 * n if rank % 2 else 4 * n * (steps + 1)


class Doubling(Algorithm):
    """A recursive-doubling allreduce for small float32 buffers. It implements :class:`Collective`.

    A rank sends 4n bytes in each of log2(P) steps and holds n floats of scratch memory. Partners add the same
    two numbers in the same order, so their sums are bitwise identical after each step.
    """

    name = "doubling"
    chunkable = True
    _scratch = np.empty(0, np.float32)

    def _sum(self, array: Floats) -> None:
        rank = self._transport.rank
        ranks = self._transport.size
        self._ledger.add("allreduce", doubling_bytes(len(array), ranks, rank))
        if len(self._scratch) < len(array):
            self._scratch = np.empty(len(array), np.float32)
        other = self._scratch[: len(array)]

        active = 1 << (ranks.bit_length() - 1)  # the largest power of two up to ranks
        folded = ranks - active
        # The first 2 * folded ranks form pairs, of which only the even rank takes part in the doubling.
        if rank >= 2 * folded:
            self._double(array, other, rank - folded, active)
        elif rank % 2:  # This rank is folded into its left neighbour, and only waits for the result.
            self._exchange(sent=array, received=None, rank=rank - 1)
            self._exchange(sent=None, received=array, rank=rank - 1)
        else:  # This rank adds its right neighbour's buffer, doubles for both, and sends the result back.
            self._exchange(sent=None, received=other, rank=rank + 1)
            np.add(array, other, out=array)
            self._double(array, other, rank // 2, active)
            self._exchange(sent=array, received=None, rank=rank + 1)

    def _double(self, array: Floats, other: Floats, place: int, active: int) -> None:
        """Run the doubling steps among the ``active`` unfolded ranks, as their number ``place``."""
        folded = self._transport.size - active
        distance = 1
        while distance < active:
            partner = place ^ distance
            # The first places belong to the even ranks of the folded pairs, and the rest to the other ranks.
            partner_rank = 2 * partner if partner < folded else partner + folded
            self._exchange(array, other, partner_rank)
            # Add in rank order, because the sum of two NaNs has the bits of the first.
            first, second = (array, other) if place < partner else (other, array)
            np.add(first, second, out=array)
            distance *= 2

    def _exchange(self, sent: Floats | None, received: Floats | None, rank: int) -> None:
        receive = None if received is None else self._receive(received, rank)
        send = None if sent is None else self._send(sent, rank)
        with keep_alive_on_error(self, receive, send):
            for request in (receive, send):
                if request is not None:
                    request.wait()  # Sleeping between polls would take longer than the messages.
