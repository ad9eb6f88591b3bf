"""One-sided gossip: a rank writes into its neighbours' windows, and each looks into its own when it likes.

The names are BlueFog's (Ying et al.: BlueFog: Make Decentralized Algorithms Practical for Optimization and
Deep Learning, arXiv:2111.04287); push-sum is of Kempe, Dobra, Gehrke: Gossip-Based Computation of Aggregate
Information, FOCS 2003, and Assran et al.: Stochastic Gradient Push, ICML 2019. Each message is the values and
their push-sum weight, n + 1 float32 in one write, so that nobody reads one without the other.
"""

import math
from collections.abc import Mapping, Sequence
from typing import ClassVar

import numpy as np
import torch
from torch import Tensor

from hpc_fl.collectives.agreement import compare
from hpc_fl.comm.transport import Transport
from hpc_fl.comm.window import Floats
from hpc_fl.compression.arrays import all_finite
from hpc_fl.errors import TransportError
from hpc_fl.gossip.routes import gather_neighbours
from hpc_fl.multidevice import place_like
from hpc_fl.telemetry.ledger import Ledger


class _Slots:
    """This rank's window of slots for messages, and host memory for one: n values and their weight."""

    name: ClassVar[str]

    def __init__(self, transport: Transport, ledger: Ledger, n: int, slots: int) -> None:
        self._transport, self._ledger, self._n = transport.dup(), ledger, n
        compare(self._transport, {"collective": self.name, "elements": n})
        self._window = self._transport.window(slots * (n + 1))
        self._message: Floats = np.zeros(n + 1, np.float32)

    def close(self) -> None:
        """Frees the window (collective). What is still in it is lost."""
        self._window.close()
        self._transport.close()

    def _scaled(self, buffer: Tensor, weight: float, factor: float) -> Floats:
        """The message of ``factor`` times the buffer and its weight."""
        torch.from_numpy(self._message)[:-1].copy_(buffer.detach())
        self._message[-1] = weight
        return np.multiply(self._message, np.float32(factor), out=self._message)

    def _finite(self, buffer: Tensor, factor: float) -> bool:
        """Whether ``factor`` times the buffer holds neither NaN nor infinity."""
        with np.errstate(over="ignore"):
            return all_finite(self._scaled(buffer, 1.0, factor))

    def _check(self, buffer: Tensor) -> None:
        if buffer.dtype != torch.float32 or buffer.shape != (self._n,):
            raise TransportError(
                f"window of {self._n} float32: a buffer of shape {tuple(buffer.shape)} and "
                f"{buffer.dtype} given; make a window for each buffer"
            )

    def _count_message(self) -> None:
        self._ledger.add("gossip", self._message[1:].nbytes)
        self._ledger.add("headers", self._message.itemsize)


class PushSumWindow(_Slots):
    """Push-sum in no common order: a rank gives shares of its buffer and weight away, and collects others'.

    Rank i holds a numerator x_i (n,), in the caller's buffer, and a ``weight`` w_i, 1 at first. Over buffers
    and windows together, sum x_i and sum w_i never change but for rounding, whatever the order of the calls.
    So x_i / w_i goes to the mean of the ranks on every strongly connected graph, also directed or changing.

    One slot receives from all: 4 (n + 1) bytes, whatever the degree; as much again for the message. Sends
    4n bytes to each target, and 4 for the weight. One thread of a rank at a time. Making one is collective.
    Raises :class:`TransportError` where n differs between ranks or ``transport.concurrent`` is False.
    """

    name: ClassVar[str] = "push-sum window"

    def __init__(self, transport: Transport, ledger: Ledger, n: int) -> None:
        super().__init__(transport, ledger, n, 1)
        self._weight = np.float32(1.0)

    @property
    def weight(self) -> float:
        """This rank's push-sum weight; with shares below 1 it stays above 0."""
        return float(self._weight)

    def win_accumulate(self, buffer: Tensor, dst_weights: Mapping[int, float]) -> bool:
        """Gives the share ``dst_weights[j]`` of buffer (n,) and weight to each rank j, and keeps the rest.

        Returns when it is in the windows. Other ranks need not call anything. Returns False, with everything
        as it was, where the buffer is not finite or would not be when multiplied by the number of ranks,
        whose shares may all meet in one window. Raises :class:`TransportError` unless shares are above 0 and
        sum to less than 1.
        """
        self._check(buffer)
        rest = 1.0 - math.fsum(dst_weights.values())
        if not rest > 0 or any(not share > 0 for share in dst_weights.values()):
            raise TransportError(
                f"win_accumulate: shares {dict(dst_weights)}; each must be above 0, their sum below 1"
            )
        if self._transport.rank in dst_weights:
            raise TransportError("win_accumulate: a share for this rank itself; it keeps the rest anyway")
        if not self._finite(buffer, self._transport.size):
            return False
        for rank, share in dst_weights.items():
            self._window.accumulate(self._scaled(buffer, self.weight, share), rank)
            self._count_message()
        buffer.mul_(rest)
        self._weight *= np.float32(rest)
        return True

    def win_update(self, buffer: Tensor) -> float:
        """Adds to buffer (n,) and weight what has arrived, and empties the slot. Returns the new weight."""
        self._check(buffer)
        with self._window.locked() as slot:
            np.copyto(self._message, slot)
            slot[:] = 0
        buffer.add_(place_like(torch.from_numpy(self._message)[:-1], buffer))
        self._weight += self._message[-1]
        return self.weight

    def debiased(self, buffer: Tensor) -> Tensor:
        """x / w: this rank's estimate of the mean (n,), in new memory."""
        return buffer / self.weight

    def drain(self, buffer: Tensor) -> float:
        """:meth:`win_update` when every rank has called this: then nothing is under way (collective)."""
        self._transport.barrier()
        weight = self.win_update(buffer)
        self._transport.barrier()  # what a rank gives away from here on is not part of it
        return weight


class NeighborWindow(_Slots):
    """The latest buffer of each neighbour, in a slot of its own, which the neighbour writes when it likes.

    ``sources``: the ranks that may write here. This rank's window is 4 (n + 1) bytes for each of them, and
    4 (n + 1) for the message. Sends 4n bytes to each target, and 4 for the weight. One thread of a rank at a
    time. Making one is collective. Raises :class:`TransportError` where n differs between ranks, for sources
    that are not other ranks, once each, and where ``transport.concurrent`` is False.
    """

    name: ClassVar[str] = "neighbor window"

    def __init__(self, transport: Transport, ledger: Ledger, n: int, sources: Sequence[int]) -> None:
        everyone = gather_neighbours(transport, f"{self.name}: sources", sources)
        super().__init__(transport, ledger, n, len(sources))
        self.sources = tuple(sources)
        self._slots = {
            rank: theirs.index(transport.rank)
            for rank, theirs in enumerate(everyone)
            if transport.rank in theirs
        }

    @property
    def targets(self) -> tuple[int, ...]:
        """The ranks that have a slot for this one, ascending."""
        return tuple(self._slots)

    def win_put(self, buffer: Tensor, dst_weights: Mapping[int, float] | None = None) -> bool:
        """Writes ``dst_weights[j]`` times the buffer (n,) and times the weight 1 into this rank's slot at j.

        Overwrites what was there, and returns when it is done. None: 1 for all :attr:`targets`. Returns False
        where the buffer is not finite, and then reaches nobody. Raises :class:`TransportError` for a rank
        without a slot.
        """
        weights = dict.fromkeys(self._slots, 1.0) if dst_weights is None else dst_weights
        self._check(buffer)
        if strangers := sorted(weights.keys() - self._slots.keys()):
            raise TransportError(f"win_put: rank {strangers} has no slot for rank {self._transport.rank}")
        if not all(0 < weight < math.inf for weight in weights.values()):
            raise TransportError(f"win_put: weights {dict(weights)}; finite and above 0 expected")
        if not self._finite(buffer, max(weights.values(), default=1.0)):
            return False
        for rank, weight in weights.items():
            offset = self._slots[rank] * (self._n + 1)
            self._window.put(self._scaled(buffer, 1.0, weight), rank, offset)
            self._count_message()
        return True

    def win_update(
        self, buffer: Tensor, self_weight: float | None = None, src_weights: Mapping[int, float] | None = None
    ) -> tuple[int, ...]:
        """Overwrites buffer x (n,) by (s x + sum_j a_j v_j) / (s + sum_j a_j w_j); s is ``self_weight``, a_j
        ``src_weights[j]``, and v_j, w_j are the values and the weight in the slot of j.

        Where all have put with weight 1, and s and a_j sum to 1, that is s x + sum_j a_j v_j. A neighbour
        that has put nothing yet is left out, and the others count for more. Slots stay as they are. None: 1
        for this rank, and for each of :attr:`sources`. Returns the ranks that had put something.
        """
        own = 1.0 if self_weight is None else self_weight
        weights = dict.fromkeys(self.sources, 1.0) if src_weights is None else src_weights
        self._check(buffer)
        if strangers := sorted(weights.keys() - set(self.sources)):
            raise TransportError(f"win_update: rank {strangers} is none of the sources {self.sources}")
        with self._window.locked() as memory:
            slots = memory.reshape(len(self.sources), -1) if self.sources else memory.reshape(0, 1)
            heard = {rank: slot for rank, slot in zip(self.sources, slots, strict=True) if slot[-1] != 0}
            taken = {rank: weights.get(rank, 0.0) for rank in heard}
            total = own + sum(weight * float(heard[rank][-1]) for rank, weight in taken.items())
            if not total > 0:
                raise TransportError(f"win_update: the weights sum to {total}; give some above 0")
            # Divided before they are added up: the mean of large values is finite, their sum need not be.
            mean = self._scaled(buffer, 1.0, own / total)
            for rank, weight in taken.items():
                mean += np.float32(weight / total) * heard[rank]
        buffer.copy_(torch.from_numpy(mean)[:-1])
        return tuple(heard)
