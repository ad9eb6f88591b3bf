"""Reductions by their codec alone: as an object for many calls, as one call, or dense for the first calls."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Final, TypeAlias, cast

from torch import Tensor

from hpc_fl.collectives.collective import Reduced, Reduction, Running
from hpc_fl.collectives.compressed import Compressed
from hpc_fl.collectives.compressed_sum import Linear, Summed
from hpc_fl.collectives.lowrank import LowRankMean
from hpc_fl.collectives.sharded import Sharded
from hpc_fl.collectives.sparse import SparseSum
from hpc_fl.collectives.vote import Vote
from hpc_fl.comm.staging import with_staging
from hpc_fl.comm.transport import Transport
from hpc_fl.compression import Codec, Identity
from hpc_fl.errors import CodecError
from hpc_fl.state import flatten_state, substate
from hpc_fl.telemetry.ledger import Ledger

if TYPE_CHECKING:
    from mpi4py import MPI

Ranks: TypeAlias = "Transport | MPI.Comm"
"""What programs may give as the ranks to work with: see :func:`transport_of`."""
REDUCTIONS: Final[dict[str, type[Compressed]]] = {
    "dense": Summed,
    "halves": Summed,
    "sharded": Sharded,
    "sparse": SparseSum,
    "vote": Vote,
    "linear": Linear,
    "lowrank": LowRankMean,
}
"""What adds up payloads, by the names that the codecs' specifications have for it."""


def reduction(
    comm: Ranks,
    codec: Codec | None = None,
    *,
    feedback: bool | None = None,
    mean: bool = True,
    ledger: Ledger | None = None,
    collective: type[Compressed] | None = None,
    **options: Any,
) -> Compressed:
    """What reduces buffers over ``comm`` by ``codec`` (None: float32 as it is). Every rank must call it.

    ``feedback``: what the encoding leaves out is added in the next call; None: as the codec needs it.
    ``mean``: the weighted mean, else the weighted sum. ``ledger``: counts the bytes sent. ``collective``: the
    class that carries the payloads, None for the usual one; ``options``: that class's own, and all of them
    take a ``decay`` of what was left out. Keep one object for each buffer: it remembers what was left out of
    it. Raises :class:`CodecError` for a pairing that cannot work.
    """
    codec = codec or Identity()
    carrier = collective or REDUCTIONS[codec.collectives[0]]
    if not carrier.carries(codec):
        raise CodecError(f"collective {carrier.name} cannot carry {codec.name}")
    keeps = codec.needs_feedback if feedback is None else feedback
    return carrier(transport_of(comm), ledger or Ledger(), codec, feedback=keeps, mean=mean, **options)


def allreduce(
    buffer: Any,
    comm: Transport | MPI.Comm,
    codec: Codec | None = None,
    weight: float = 1.0,
    *,
    mean: bool = True,
    ledger: Ledger | None = None,
) -> Reduced:
    """Overwrites ``buffer`` (n,) float32 by the ranks' weighted mean (or sum). Every rank must call it.

    ``buffer``: a torch tensor, NumPy or CuPy array. One call alone: nothing is kept back for a next one, for
    which :func:`reduction` is there. Errors are those of :class:`Compressed`.
    """
    transport = transport_of(comm)
    once = reduction(transport, codec, feedback=False, mean=mean, ledger=ledger)
    reduced = once.allreduce(buffer, weight)
    once.close()  # not after an error, when other ranks may be elsewhere
    if is_communicator(comm):
        transport.close()
    return reduced


def is_communicator(comm: Ranks) -> bool:
    """Return whether ``comm`` is an mpi4py communicator, for which :func:`transport_of` opens a transport."""
    return hasattr(comm, "Get_rank")


def transport_of(comm: Ranks) -> Transport:
    """Return a transport over ``comm`` that accepts host and device buffers. Every rank must call it.

    A communicator's ranks are monitored from now on, so that none can fail or exit while the others wait for
    it (:mod:`hpc_fl.comm.stall_detector`).
    """
    if not is_communicator(comm):
        return with_staging(cast("Transport", comm))
    from hpc_fl.comm.mpi.transport import MpiTransport
    from hpc_fl.comm.stall_detector import attend

    communicator = cast("MPI.Comm", comm)
    if communicator.Get_size() > 1:
        attend(communicator)
    return MpiTransport(communicator)


class DenseFirst(Reduction):
    """``dense`` for the calls with a number below ``rounds``, then ``compressed``; closes both.

    Updates change fastest at the beginning, when an encoding with few bits is furthest behind. Tang et al.:
    1-bit Adam, ICML 2021, begin with dense rounds; Lin, Han, Mao, Wang, Dally: Deep Gradient Compression,
    ICLR 2018, with a larger ratio.

    The number of the call decides, which must be the same on every rank: on both sides of the switch they
    would wait for each other until :class:`TransportTimeout`. Calls without a number are counted from 0, in a
    resumed run again: give the number there. Raises :class:`CodecError` for ``rounds`` below 0.
    """

    def __init__(self, dense: Compressed, compressed: Compressed, rounds: int) -> None:
        if rounds < 0:
            raise CodecError(f"warm-up: rounds = {rounds} given; 0 or more expected")
        self._dense, self._compressed, self._rounds = dense, compressed, rounds
        self.name = compressed.name

    def at(self, number: int) -> Compressed:
        """What carries call ``number`` (0, 1, ...)."""
        return self._dense if number < self._rounds else self._compressed

    def allreduce(
        self, buffer: Tensor, weight: float = 1.0, round_: int | None = None, note: bytes = b""
    ) -> Reduced:
        number = self._number(round_)
        return self.at(number).allreduce(buffer, weight, number, note)

    def start(self, buffer: Tensor, weight: float = 1.0, round_: int | None = None) -> Running[Reduced]:
        number = self._number(round_)
        return self.at(number).start(buffer, weight, number)

    def state(self) -> dict[str, Tensor]:
        """The state of ``compressed`` by its own names, that of ``dense`` as a part of this name."""
        return flatten_state({"dense": self._dense.state()}) | self._compressed.state()

    def restore(self, *states: Mapping[str, Tensor]) -> None:
        """Takes over :meth:`state`, or the state of the compressed reduction alone."""
        self._dense.restore(*(substate(state, "dense") for state in states))
        self._compressed.restore(*states)

    def close(self) -> None:
        self._dense.close()
        self._compressed.close()
