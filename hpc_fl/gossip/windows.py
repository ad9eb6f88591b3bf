"""One-sided gossip: a rank writes into its neighbours' MPI windows, and reads its own at any time.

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

from hpc_fl.collectives.agreement import handshake
from hpc_fl.comm.transport import Transport
from hpc_fl.comm.window import Floats, require_windows
from hpc_fl.compression.arrays import all_finite
from hpc_fl.core.multidevice import place_like
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.errors import TransportError
from hpc_fl.gossip.routes import gather_neighbours


class _Slots:
    """An MPI window of message slots, and a host buffer for one message of n values and their weight."""

    name: ClassVar[str]

    def __init__(self, transport: Transport, ledger: Ledger, n: int, slots: int) -> None:
        require_windows(transport, f"One-sided gossip ({type(self).__name__})")
        self._transport = transport.dup()
        self._ledger = ledger
        self._n = n
        handshake(self._transport, {"collective": self.name, "elements": n})
        self._window = self._transport.window(slots * (n + 1))
        self._message: Floats = np.zeros(n + 1, np.float32)

    def close(self) -> None:
        """Free the window and discard any unread messages. Every rank must call this."""
        self._window.close()
        self._transport.close()

    def _scaled(self, buffer: Tensor, weight: float, factor: float) -> Floats:
        """Fill the message buffer with ``factor`` times (``buffer``, ``weight``) and return it."""
        torch.from_numpy(self._message)[:-1].copy_(buffer.detach())
        self._message[-1] = weight
        return np.multiply(self._message, np.float32(factor), out=self._message)

    def _finite(self, buffer: Tensor, factor: float) -> bool:
        """Return whether ``factor`` times the buffer is finite."""
        with np.errstate(over="ignore"):
            return all_finite(self._scaled(buffer, 1.0, factor))

    def _check(self, buffer: Tensor) -> None:
        if buffer.dtype != torch.float32 or buffer.shape != (self._n,):
            raise TransportError(
                f"window of {self._n} float32: a buffer of shape {tuple(buffer.shape)} and "
                f"{buffer.dtype} given; make a window for each buffer"
            )

    def _count_message(self) -> None:
        """Count one message: its n values as "gossip", and its weight as "headers"."""
        self._ledger.add("gossip", self._message[1:].nbytes)
        self._ledger.add("headers", self._message.itemsize)


class PushSumWindow(_Slots):
    """Asynchronous push-sum over a one-sided MPI window.

    Rank i holds a numerator x_i (n,) in the caller's buffer, and a ``weight`` w_i that starts at 1. The sums
    of x_i and of w_i over all buffers and windows are preserved up to rounding, in any order of calls. x_i /
    w_i therefore converges to the mean on every strongly connected graph, even a directed or time-varying
    one.

    The window and the message buffer take 4 (n + 1) bytes each, whatever the degree, and a message has the
    same size. Every rank must construct the window, and may use it from one thread at a time.

    Args:
        transport: The ranks. A duplicate is used.
        ledger: Counts the bytes sent.
        n: The number of elements in the buffer.

    Raises:
        TransportError: If n differs between ranks, or ``transport.concurrent`` is False.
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
        """Push shares of the buffer and the weight to other ranks, and keep the remainder.

        The call returns when the shares are in the targets' windows. The targets need not call anything.

        Args:
            buffer: This rank's numerator (n,), which is scaled in place.
            dst_weights: The share for each target rank.

        Returns:
            True, or False with nothing changed if the buffer times the number of ranks is not finite. The
            shares of all ranks may add up in one window.

        Raises:
            TransportError: Unless the shares are positive, sum to less than 1 and go to other ranks.
        """
        self._check(buffer)
        rest = 1.0 - math.fsum(dst_weights.values())
        # "not ... > 0" also refuses NaN.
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
        """Move the received shares from the window into ``buffer`` (n,), and return the new weight."""
        self._check(buffer)
        with self._window.locked() as slot:
            np.copyto(self._message, slot)
            slot[:] = 0
        buffer.add_(place_like(torch.from_numpy(self._message)[:-1], buffer))
        self._weight += self._message[-1]
        return self.weight

    def debiased(self, buffer: Tensor) -> Tensor:
        """Return x / w, this rank's estimate of the mean, as a new tensor."""
        return buffer / self.weight

    def drain(self, buffer: Tensor) -> float:
        """Run :meth:`win_update` between barriers, leaving nothing in flight. Every rank must call this."""
        self._transport.barrier()
        weight = self.win_update(buffer)
        self._transport.barrier()  # later pushes must not reach a rank that is still draining
        return weight


class NeighborWindow(_Slots):
    """A one-sided MPI window with one slot for the latest buffer of each neighbour.

    Each slot and the message buffer take 4 (n + 1) bytes, and a message has the same size. Every rank must
    construct the window, and may use it from one thread at a time.

    Args:
        transport: The ranks. A duplicate is used.
        ledger: Counts the bytes sent.
        n: The number of elements in the buffer.
        sources: The ranks that may write to this one.

    Raises:
        TransportError: If n differs between ranks, ``sources`` are not distinct other ranks, or
            ``transport.concurrent`` is False.
    """

    name: ClassVar[str] = "neighbor window"

    def __init__(self, transport: Transport, ledger: Ledger, n: int, sources: Sequence[int]) -> None:
        sources_of = gather_neighbours(transport, f"{self.name}: sources", sources)
        super().__init__(transport, ledger, n, len(sources))
        self.sources = tuple(sources)
        # For each rank that this one may write to, the number of this rank's slot there.
        self._slots = {
            target: writers.index(transport.rank)
            for target, writers in enumerate(sources_of)
            if transport.rank in writers
        }

    @property
    def targets(self) -> tuple[int, ...]:
        """The ranks that have a slot for this one, ascending."""
        return tuple(self._slots)

    def win_put(self, buffer: Tensor, dst_weights: Mapping[int, float] | None = None) -> bool:
        """Overwrite this rank's slot at each target with the scaled buffer, and wait for completion.

        Args:
            buffer: The float32 values (n,).
            dst_weights: The factor for each target, which is also stored as the slot's weight. None means 1
                for all :attr:`targets`.

        Returns:
            True, or False with nothing sent if the scaled buffer is not finite.

        Raises:
            TransportError: If a target has no slot for this rank, or a factor is not positive and finite.
        """
        weights = dict.fromkeys(self._slots, 1.0) if dst_weights is None else dst_weights
        self._check(buffer)
        if unknown := sorted(weights.keys() - self._slots.keys()):
            raise TransportError(f"win_put: rank {unknown} has no slot for rank {self._transport.rank}")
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
        """Replace ``buffer`` by the weighted mean of itself and the neighbours' latest buffers.

        The result is (s x + sum_j a_j v_j) / (s + sum_j a_j w_j), where v_j and w_j are the values and the
        weight in slot j. A neighbour that has not written yet is excluded from both sums. The slots stay
        unchanged.

        Args:
            buffer: The float32 values x (n,).
            self_weight: The weight s. None means 1.
            src_weights: The weights a_j. None means 1 for each of :attr:`sources`.

        Returns:
            The source ranks that have written so far.

        Raises:
            TransportError: If a rank in ``src_weights`` is not a source, or the denominator is not positive.
        """
        own_weight = 1.0 if self_weight is None else self_weight
        weights = dict.fromkeys(self.sources, 1.0) if src_weights is None else src_weights
        self._check(buffer)
        if unknown := sorted(weights.keys() - set(self.sources)):
            raise TransportError(f"win_update: rank {unknown} is none of the sources {self.sources}")

        with self._window.locked() as memory:
            slots = memory.reshape(len(self.sources), -1) if self.sources else memory.reshape(0, 1)
            # A slot ends with its weight, which is 0 until the source has written.
            written = {rank: slot for rank, slot in zip(self.sources, slots, strict=True) if slot[-1] != 0}
            used_weights = {rank: weights.get(rank, 0.0) for rank in written}
            total = own_weight + sum(
                weight * float(written[rank][-1]) for rank, weight in used_weights.items()
            )
            if not total > 0:
                raise TransportError(f"win_update: the weights sum to {total}; give some above 0")

            # Divide before adding, because the sum of large values can overflow when their mean does not.
            mean = self._scaled(buffer, 1.0, own_weight / total)
            for rank, weight in used_weights.items():
                mean += np.float32(weight / total) * written[rank]
        buffer.copy_(torch.from_numpy(mean)[:-1])
        return tuple(written)
