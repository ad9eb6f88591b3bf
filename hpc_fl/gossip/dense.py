"""Uncompressed gossip: x_i <- sum_j w_ij x_j.

Models are sent point to point, because the neighbourhood collectives of MPI need a communicator for each
graph and cannot exclude the model of one rank.

Nedic, Ozdaglar: Distributed Subgradient Methods for Multi-Agent Optimization, IEEE TAC 2009; Lian et al.: Can
Decentralized Algorithms Outperform Centralized Algorithms?, NeurIPS 2017.
"""

from typing import Any, ClassVar, Final

import torch
from numpy.typing import NDArray
from torch import Tensor

from hpc_fl.collectives.dense.algorithm import TAG
from hpc_fl.comm.staging import uses_nccl
from hpc_fl.comm.transport import Transport
from hpc_fl.compression.arrays import all_finite
from hpc_fl.core.multidevice import MultiDeviceTensor
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.gossip.columns import MAX_UNCHECKED_BYTES, SegmentMixer, bind_short_row, compare_lengths
from hpc_fl.gossip.mixer import Mixer
from hpc_fl.gossip.on_device import DeviceMixer
from hpc_fl.gossip.routes import MAX_CACHED_MATRICES, Placement, Routes
from hpc_fl.gossip.topology import MixingMatrix

_MAX_PERSISTENT_MESSAGES: Final = 8
"""The most messages in each direction for which a persistent exchange is set up. Each holds memory."""


class DenseMixer(Mixer):
    """Uncompressed gossip of float32 or float64 rows.

    Each row is sent once to every other rank that hosts one of its neighbours. GPU rows stay on their
    devices if the transport uses NCCL, and are otherwise staged through host memory. If ranks differ in row
    length or dtype in the first call, every rank raises a :class:`TransportError` that names them.

    Args:
        transport: The ranks. The mixer uses a duplicate.
        ledger: Counts the bytes sent.
        placement: The nodes that each rank hosts.
        segment: The pipeline segment size in bytes. None selects it as :class:`SegmentMixer` describes.
    """

    name: ClassVar[str] = "dense"
    dtypes: ClassVar[tuple[torch.dtype, ...]] = (torch.float32, torch.float64)

    def __init__(
        self, transport: Transport, ledger: Ledger, placement: Placement, *, segment: int | None = None
    ) -> None:
        super().__init__(transport, ledger, placement)
        most = max(map(len, placement))
        self._columns = SegmentMixer(self._transport, most, segment)
        self._on_device = DeviceMixer(self._transport, most, segment) if uses_nccl(transport) else None
        self._prepared: dict[int, _PersistentGossip] = {}

    def mix(self, rows: Tensor, matrix: MixingMatrix, round_: int) -> tuple[int, ...]:
        # No other matrix can have this id while the prepared exchange holds this one.
        prepared = self._prepared.get(id(matrix))
        if prepared is not None and prepared.holds(rows) and self._lane.idle and prepared.run():
            self._ledger.add("gossip", prepared.nbytes)
            return ()
        return super().mix(rows, matrix, round_)

    def close(self) -> None:
        self._forget_prepared()
        super().close()

    def _mix(self, rows: Tensor, routes: Routes, round_: int) -> tuple[int, ...]:
        rows = rows.detach()
        n = rows.shape[1]
        itemsize = rows.element_size()
        nbytes = n * itemsize

        same_as_first_call = self._agree_once({"dtype": rows.dtype, "elements of a row": n})
        # A long message of the wrong length could hang the transfer, so neighbours compare lengths first.
        skip_length_check = same_as_first_call or nbytes <= MAX_UNCHECKED_BYTES
        if not skip_length_check:
            lengths = (n, itemsize, self._columns.segment)
            self._ledger.add("headers", compare_lengths(self._transport, routes, *lengths))

        # The rows are mixed on their devices (NCCL), in place in host memory, or in a host copy.
        if self._on_device is not None:
            finite = [all_finite(row) for row in rows]
            self._on_device.mix(routes, rows, finite)
        elif rows.is_cpu and not isinstance(rows, MultiDeviceTensor):
            array = rows.numpy()
            finite = self._mix_on_host(array, routes)
            # A persistent exchange sends a single short row, and never compares lengths.
            if skip_length_check and len(array) == 1 and 0 < nbytes <= self._columns.short:
                self._prepare_next(array[0], routes)
        else:
            host = rows.cpu()
            finite = self._mix_on_host(host.numpy(), routes)
            rows.copy_(host)

        self._ledger.add("gossip", sum(nbytes * len(sent.ranks) for sent in routes.sent if finite[sent.row]))
        return self._left_out(finite)

    def _mix_on_host(self, array: NDArray[Any], routes: Routes) -> list[bool]:
        """Mix host rows, and return which of them were finite."""
        finite = [all_finite(row) for row in array]
        # A row with a NaN is not sent, or it would spread through the whole graph in a few rounds.
        outgoing = [row if is_finite else None for row, is_finite in zip(array, finite, strict=True)]
        self._columns.mix(routes, array, outgoing, finite)
        return finite

    def _prepare_next(self, row: NDArray[Any], routes: Routes) -> None:
        """Set up a persistent exchange for later calls with this row and matrix, if the degree is small."""
        if not 0 < max(routes.leaving, len(routes.received)) <= _MAX_PERSISTENT_MESSAGES:
            return
        if len(self._prepared) >= MAX_CACHED_MATRICES:
            self._forget_prepared()
        if old := self._prepared.pop(id(routes.matrix), None):
            old.close()
        self._prepared[id(routes.matrix)] = _PersistentGossip(self._transport, routes, row)

    def _forget_prepared(self) -> None:
        while self._prepared:
            self._prepared.popitem()[1].close()


class _PersistentGossip:
    """A persistent gossip exchange for a rank's only ``row`` (n,), at a fixed address.

    For a few kilobytes the set-up costs as much as the messages, so it is done once. The messages are those
    of :class:`SegmentMixer`, so neighbours may use either path.
    """

    __slots__ = ("_address", "_elements", "_exchange", "_mix", "_ready", "_transfer", "matrix", "nbytes")

    def __init__(self, transport: Transport, routes: Routes, row: NDArray[Any]) -> None:
        slots, kernel = bind_short_row(row, routes)
        self._exchange = transport.persistent(
            [(row, rank) for sent in routes.sent for rank in sent.ranks],
            [(slot, source.rank) for slot, source in zip(slots, routes.received, strict=True)],
            TAG,
            "empty",
        )
        self._ready = kernel.ready
        self._transfer = self._exchange.run
        self._mix = kernel.mix
        self.matrix = routes.matrix
        self.nbytes = row.nbytes * routes.leaving
        # The row's memory is held here, so no other tensor can be allocated at its address.
        self._address = row.ctypes.data
        self._elements = row.size

    def holds(self, rows: Tensor) -> bool:
        """Return whether ``rows`` is the memory for which the exchange was prepared."""
        plain = type(rows) is not MultiDeviceTensor
        return plain and rows.data_ptr() == self._address and rows.numel() == self._elements

    def run(self) -> bool:
        """Mix the row and return True, or return False without sending if the row is not finite."""
        if not self._ready():
            return False
        self._transfer()
        self._mix()
        return True

    def close(self) -> None:
        """Free the persistent requests."""
        self._exchange.close()
