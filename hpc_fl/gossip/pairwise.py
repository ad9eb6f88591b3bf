"""Averaging of two ranks at a time, in no common order.

X. Lian, W. Zhang, C. Zhang, J. Liu: Asynchronous Decentralized Parallel Stochastic Gradient Descent, ICML
2018 (AD-PSGD). There a rank that asks must not be asked meanwhile, or a ring of ranks waits for itself; the
paper divides the graph in two halves, of which one asks. Here every rank may ask any neighbour, on any graph:

    rank i asks                                  rank j, its service thread
    s = copy of x_i          ------ s ----->     d = (s - x_j) / 2
                                                 x_j <- x_j + d
    x_i <- x_i - d           <----- d ------

A service thread never asks, and waits only for messages that are on their way; so no ring of ranks waits for
itself. Both ends apply one d, with opposite signs: the sum of all x is preserved to rounding, whatever comes
between. The price: x_i may move between its copy and the answer (by its own training, or by ranks that ask
it), and d is then as old as one request. AD-PSGD allows for that staleness.

Requests that cross. Where i and j ask each other before either has answered, both know both copies, s_i and
s_j, and make one average of them; nothing but that news is sent back:

    x_i <- x_i + (s_j - s_i) / 2                 x_j <- x_j + (s_i - s_j) / 2

So that both ends judge alike, a request says how many of the other's requests had been answered when the copy
was made. A rank that is asked by a third one while its own request is under way moves half as far,
d = (s - x_j) / 4: else a ring of an even number of ranks that all ask to the right would never agree.
"""

from collections.abc import Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import ClassVar, Final

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from hpc_fl.collectives.agreement import compare
from hpc_fl.collectives.collective import Lane, Running, check_threads
from hpc_fl.collectives.dense.algorithm import kept_if_it_fails
from hpc_fl.comm.buffers import check_rank, unusable
from hpc_fl.comm.transport import Request, Several, Transport, wait_until
from hpc_fl.compression.arrays import all_finite
from hpc_fl.errors import TransportError
from hpc_fl.gossip.mixer import Mixer
from hpc_fl.gossip.pairwise_service import ANSWER, CROSSED, DIFFERENCE, HEADER, REFUSED, VALUES, Service
from hpc_fl.gossip.routes import Placement, Routes, gather_neighbours
from hpc_fl.multidevice import place_like
from hpc_fl.rng import below, key
from hpc_fl.telemetry.ledger import Ledger


@dataclass(frozen=True)
class Averaged:
    """How a request went. ``peer``: the rank asked; None where there is no neighbour.

    ``not_finite``: the rank, this one or the peer, whose buffer held a NaN or an infinity: then both buffers
    are as they were. None: the two were averaged.
    """

    peer: int | None
    not_finite: int | None = None


class PairwiseAverager:
    """Averages ``buffer`` (n,) float32 of this rank with those of neighbours, one at a time; see the module.

    A service thread answers the others from now until :meth:`close`, and so changes the buffer at any time:
    touch it inside :meth:`locked` only, or through :meth:`add`. ``neighbours``: the ranks that may be asked,
    and may ask; None: all others. Needs 8 (n + 1) bytes of scratch. ``seed``: of the choice of peers.
    ``timeout`` (seconds) bounds the wait for a peer's answer; None waits for ever. After a timeout the sum
    may not be preserved, and the job is fit only for ``abort``.

    Making one is collective. Raises :class:`TransportError`, on every rank alike, where n differs, or j is a
    neighbour of i and i none of j; and where the transport does not take several threads.
    """

    name: Final = "pairwise averaging"

    def __init__(
        self,
        transport: Transport,
        ledger: Ledger,
        buffer: Tensor,
        *,
        neighbours: Sequence[int] | None = None,
        seed: int = 0,
        timeout: float | None = None,
    ) -> None:
        if transport.size > 1:
            check_threads(transport, self.name)
        if not isinstance(buffer, Tensor) or buffer.dtype != torch.float32 or buffer.ndim != 1:
            raise unusable(
                buffer, "pairwise averaging takes a tensor (n,) of float32; use x.float().view(-1)"
            )
        self._transport, self._ledger, self._timeout = transport.dup(), ledger, timeout
        others = [rank for rank in range(transport.size) if rank != transport.rank]
        self.neighbours = tuple(others if neighbours is None else neighbours)
        compare(self._transport, {"collective": self.name, "shape": tuple(buffer.shape)})
        everyone = gather_neighbours(transport, f"{self.name}: neighbours", self.neighbours)
        for rank, theirs in enumerate(everyone):
            if strangers := [other for other in theirs if rank not in everyone[other]]:
                raise TransportError(
                    f"pairwise averaging: rank {strangers} is a neighbour of rank {rank}, but not the "
                    "other way round; give an undirected graph"
                )
        self._scratch = np.empty(buffer.numel() + 1, np.float32)
        self._stream, self._drawn = key(seed, transport.rank), 0
        self._lane = Lane(self.name)
        self._service = Service(self._transport, ledger, buffer, self.neighbours, timeout)
        self._open = True

    @property
    def answered(self) -> int:
        """The number of other ranks' requests that this rank has averaged with."""
        return self._service.answered

    def locked(self) -> AbstractContextManager[Tensor]:
        """The buffer (n,), for reading and writing; nobody else changes it meanwhile. Be quick."""
        return self._service.locked()

    def add(self, update: Tensor) -> None:
        """Adds ``update`` (n,) to the buffer."""
        with self._service.locked() as buffer:
            buffer.add_(update)

    def average_with(self, peer: int | None = None) -> Averaged:
        """Averages with ``peer``, and waits; None: a neighbour drawn at random, all alike.

        The peer need not call anything. Raises :class:`TransportTimeout` naming a peer that does not answer,
        :class:`TransportError` for a peer that is no neighbour and inside :meth:`locked`.
        """
        self._service.lock.refuse_holder()
        chosen = self._chosen(peer)
        return self._lane.run(lambda: self._ask(chosen))

    def start(self, peer: int | None = None) -> Running[Averaged]:
        """Starts :meth:`average_with`; the training goes on meanwhile. Several follow one another."""
        chosen = self._chosen(peer)
        return self._lane.submit(lambda: self._ask(chosen))

    def _chosen(self, peer: int | None) -> int | None:
        self._service.check()
        if not self._open:
            raise TransportError("pairwise averaging: closed; make a new one")
        if peer is None and self.neighbours:
            place = below(len(self.neighbours), self._stream, np.array([self._drawn]), 1)
            self._drawn += 1
            return self.neighbours[int(place[0, 0])]
        if peer is None:
            return None
        check_rank(peer, self._transport.size, "peer")
        if peer not in self.neighbours:
            raise TransportError(
                f"pairwise averaging: rank {peer} is no neighbour of rank {self._transport.rank}, "
                f"which has {list(self.neighbours)}"
            )
        return peer

    def _ask(self, peer: int | None) -> Averaged:
        if peer is None:
            return Averaged(None)
        values = self._scratch[1:]
        with self._service.locked() as buffer:
            torch.from_numpy(values).copy_(buffer)
            if not all_finite(values):
                return Averaged(peer, self._transport.rank)
            own, header = self._service.set_off(peer, values)
        try:
            self._exchange(peer, header)
            answer = self._scratch[0]
            if answer == CROSSED:  # the peer's request moves the buffer, when the service has it
                wait_until(lambda: self._service.is_over(own), self._timeout, f"request of rank {peer}")
                return Averaged(peer)
            with self._service.locked() as buffer:
                self._service.own = None
                if answer == DIFFERENCE:
                    buffer.sub_(place_like(torch.from_numpy(values), buffer))
        finally:
            own.over.set()
        return Averaged(peer, peer if answer == REFUSED else None)

    def _exchange(self, peer: int, header: NDArray[np.uint8]) -> None:
        """Sends the copy in the scratch memory; the answer takes its place."""
        under_way: list[Request] = []
        what = f"rank {self._transport.rank}: averaging with rank {peer}"
        with kept_if_it_fails(self._scratch, header, under_way):
            under_way.append(self._transport.isend(header, peer, HEADER))
            under_way.append(self._transport.isend(self._scratch[1:], peer, VALUES))
            wait_until(Several(under_way).done, self._timeout, what)
            self._ledger.add("gossip", self._scratch[1:].nbytes)
            self._ledger.add("headers", header.nbytes)
            under_way.append(self._transport.irecv(self._scratch, peer, ANSWER))
            wait_until(Several(under_way).done, self._timeout, what)

    def close(self, timeout: float | None = None) -> None:
        """Answers until every neighbour has called it too, then frees what it holds (collective).

        ``timeout`` in seconds: raises :class:`TransportTimeout` naming those that have not; None: no limit.
        Calling it again does nothing.
        """
        if not self._open:
            return
        self._open = False
        self._lane.close()
        self._service.finish(timeout)
        self._transport.close()


class PairwiseMixer(Mixer):
    """Rounds of pairwise averaging: in each call every rank averages with one neighbour, drawn at random.

    The weights of the matrix do not count, only who is whose neighbour in the first call, which must be
    mutual. The sum of all rows is preserved to rounding. ``timeout`` in seconds: of one average. Memory: 16 n
    bytes. Sends 4n bytes for the request, and as many for each answer, unless two requests cross. Raises
    :class:`TransportError` unless each rank hosts one node, and where MPI was started without
    MPI_THREAD_MULTIPLE.
    """

    name: ClassVar[str] = "pairwise"

    def __init__(
        self,
        transport: Transport,
        ledger: Ledger,
        placement: Placement,
        *,
        seed: int = 0,
        timeout: float | None = None,
    ) -> None:
        for rank, nodes in enumerate(placement):
            if len(nodes) != 1:
                raise TransportError(
                    f"pairwise averaging is between ranks: rank {rank} hosts {len(nodes)} parties; run with "
                    "as many ranks as parties"
                )
        super().__init__(transport, ledger, placement)
        self._host = {nodes[0]: rank for rank, nodes in enumerate(placement)}
        self._seed, self._timeout = seed, timeout
        self._averager: PairwiseAverager | None = None

    def _mix(self, rows: Tensor, routes: Routes, round_: int) -> tuple[int, ...]:
        if self._averager is None:  # nobody knows n, and who is whose neighbour, before the first call
            self._averager = PairwiseAverager(
                self._transport,
                self._ledger,
                rows[0].clone(),
                neighbours=[self._host[node] for node, _ in routes.matrix.sources(self._nodes[0])],
                seed=self._seed,
                timeout=self._timeout,
            )
        averager = self._averager
        with averager.locked() as buffer:
            buffer.copy_(rows[0])
        self._transport.barrier()  # nobody is asked for a model of the round before
        averaged = averager.average_with()
        self._transport.barrier()  # all who ask have been answered
        own = averaged.not_finite == self._transport.rank
        with averager.locked() as buffer:
            rows[0].copy_(buffer)
        return self._nodes if own else ()

    def close(self) -> None:
        if self._averager is not None:
            self._averager.close()
        super().close()
