"""Rank-level neighbour collectives whose neighbours are named in each call.

After BlueFog: Ying et al.: BlueFog: Make Decentralized Algorithms Practical for Optimization and Deep
Learning, 2021. ``x <- self_weight x + sum_j src_weights[j] d_j x_j`` over the sources j, where d_j is the
weight that j gives to its messages for this rank in its ``dst_weights``, 1 where it gives none.
"""

from collections.abc import Mapping, Sequence
from itertools import count
from typing import Any

import numpy as np
import torch
from torch import Tensor

from hpc_fl.collectives.agreement import handshake
from hpc_fl.collectives.collective import CollectiveQueue, Running, check_threads
from hpc_fl.collectives.dense.algorithm import TAG, keep_alive_on_error, wait_all
from hpc_fl.collectives.messages import room_for, send_gossip
from hpc_fl.collectives.ranks import Ranks, is_communicator, transport_of
from hpc_fl.comm.buffers import unusable_buffer_error
from hpc_fl.comm.staging import uses_nccl
from hpc_fl.comm.transport import Request, Transport, exchange
from hpc_fl.compression import Codec
from hpc_fl.compression.arrays import all_finite, as_array
from hpc_fl.compression.backends import on_device
from hpc_fl.compression.payload import ENVELOPE
from hpc_fl.core.multidevice import MultiDeviceTensor
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.errors import TransportError
from hpc_fl.gossip.columns import MAX_UNCHECKED_BYTES, Floats, SegmentMixer, compare_lengths
from hpc_fl.gossip.encoded import IncomingPayloads
from hpc_fl.gossip.on_device import DeviceMixer
from hpc_fl.gossip.routes import Received, Routes, Sent, check_neighbours, gather_neighbours
from hpc_fl.gossip.topology import MixingMatrix

Destinations = Mapping[int, float] | Sequence[int]
_NO_MATRIX = MixingMatrix(())


class NeighborAllreduce:
    """A reusable weighted sum over neighbouring ranks, which are named in each call.

    Every rank must construct it. It holds the buffers of a :class:`SegmentMixer`, plus a scaled copy (n,) for
    each distinct weight other than 1 in ``dst_weights``.

    Args:
        comm: The ranks, as a transport or a communicator. A duplicate is used.
        codec: The compression of the messages, or None. There is no error feedback, so use
            :func:`hpc_fl.gossip.mixing` for aggressive compression.
        ledger: Counts the bytes sent as "gossip" and "headers".
    """

    def __init__(self, comm: Ranks, codec: Codec | None = None, *, ledger: Ledger | None = None) -> None:
        self._transport = _duplicate(comm)
        self._codec = codec
        self._ledger = ledger or Ledger()
        self._columns = SegmentMixer(self._transport, 1)
        self._calls = count()
        self._lane = CollectiveQueue("neighbor allreduce")

    def allreduce(
        self,
        buffer: Any,
        *,
        self_weight: float | None = None,
        src_weights: Mapping[int, float],
        dst_weights: Destinations,
        check: bool = False,
    ) -> None:
        """Replace ``buffer`` by the weighted sum of itself and the buffers of its source ranks.

        Sources and destinations must match across ranks. A rank without neighbours need not call this, unless
        ``check`` is set. A non-finite buffer is not sent and stays unchanged; its receivers add its weight to
        their self-weight.

        Args:
            buffer: A contiguous tensor or NumPy array of any shape: float32, or float64 without a codec.
            self_weight: The weight of this rank's buffer. None means 1 minus the sum of ``src_weights``.
            src_weights: The weight of each rank that sends to this one.
            dst_weights: The ranks to send to, as a list or with a factor for each.
            check: Whether to verify first that all sends and receives match, and that shapes, dtypes and
                codecs are equal. Every rank must then call this.

        Raises:
            TransportError: If the buffer or a rank number is invalid, or, on every rank, if ``check`` fails.
            CodecError: If the codec cannot encode the buffer.
            WireError: If a received message is invalid. The error names the sender.
        """
        call = self._prepared(buffer, self_weight, src_weights, dst_weights)
        self._lane.run(lambda: self._run(buffer, call, check))

    def start(
        self,
        buffer: Any,
        *,
        self_weight: float | None = None,
        src_weights: Mapping[int, float],
        dst_weights: Destinations,
        check: bool = False,
    ) -> Running[None]:
        """Start :meth:`allreduce` in the background. Do not touch ``buffer`` until ``wait()`` has returned.

        Raises:
            TransportError: If MPI was initialised without MPI_THREAD_MULTIPLE.
        """
        check_threads(self._transport, "neighbor allreduce")
        call = self._prepared(buffer, self_weight, src_weights, dst_weights)
        return self._lane.submit(lambda: self._run(buffer, call, check))

    def close(self) -> None:
        """Wait for calls in flight and free the transport. Every rank must call this."""
        self._lane.close()
        self._transport.close()

    def _prepared(
        self, buffer: Any, self_weight: float | None, sources: Mapping[int, float], targets: Destinations
    ) -> tuple[Routes, tuple[float, ...]]:
        """Validate a call. Return its routes and the factor of each scaled copy that is sent."""
        rank = self._transport.rank
        size = self._transport.size
        scales = dict(targets) if isinstance(targets, Mapping) else dict.fromkeys(targets, 1.0)
        check_neighbours("src_weights", sources, rank, size)
        check_neighbours("dst_weights", scales, rank, size)
        _check_buffer(buffer, ["float32", "float64"] if self._codec is None else ["float32"])

        # Each rank sends to the next rank first, and receives from the previous one first.
        order = [(rank + step) % size for step in range(1, size)]
        # Targets with the same factor share one scaled copy, which the routes treat as a row.
        distinct_scales = tuple(sorted(set(scales.values())))
        sent = tuple(
            Sent(copy, tuple(target for target in order if scales.get(target) == scale))
            for copy, scale in enumerate(distinct_scales)
        )
        received = tuple(
            Received(source, targets=((0, sources[source]),))
            for source in reversed(order)
            if source in sources
        )
        own_weight = 1.0 - sum(sources.values()) if self_weight is None else self_weight
        routes = Routes(_NO_MATRIX, sent, received, self_weights=(float(own_weight),), inside=((),))
        return routes, distinct_scales

    def _run(self, buffer: Any, call: tuple[Routes, tuple[float, ...]], check: bool) -> None:
        routes, scales = call
        if check:
            self._check(buffer, routes)
        if self._codec is None and uses_nccl(self._transport):
            self._run_on_device(torch.as_tensor(buffer).detach().view(1, -1), routes, scales)
            return
        if self._codec is not None:
            self._run_encoded(self._codec, buffer, routes, scales)
            return

        host = buffer.detach().cpu().numpy() if isinstance(buffer, Tensor) else buffer
        row: Floats = host.reshape(-1)
        self._compare_lengths(routes, row.size, row.itemsize)
        finite = all_finite(row)
        copies: list[Floats | None]
        if finite:
            copies = [row if scale == 1 else row * row.dtype.type(scale) for scale in scales]
        else:
            copies = [None for _ in scales]
        self._columns.mix(routes, row[None], copies, [finite])
        self._ledger.add("gossip", row.nbytes * routes.leaving if finite else 0)
        # For these buffers, ``row`` is a host copy and not a view.
        if isinstance(buffer, Tensor) and (not buffer.is_cpu or isinstance(buffer, MultiDeviceTensor)):
            buffer.detach().copy_(torch.from_numpy(row).view(buffer.shape))

    def _compare_lengths(self, routes: Routes, n: int, itemsize: int) -> None:
        """Check the neighbours' lengths, unless the message is short enough to reveal a mismatch itself."""
        longest = n * itemsize if self._codec is None else room_for(self._codec, n) + ENVELOPE
        if not 0 < longest <= MAX_UNCHECKED_BYTES:
            self._ledger.add("headers", compare_lengths(self._transport, routes, n, itemsize))

    def _run_on_device(self, row: Tensor, routes: Routes, scales: tuple[float, ...]) -> None:
        self._compare_lengths(routes, row.numel(), row.element_size())
        finite = all_finite(row)
        DeviceMixer(self._transport, 1).mix(routes, row, [finite], scales)
        self._ledger.add("gossip", row.numel() * row.element_size() * routes.leaving if finite else 0)

    def _run_encoded(self, codec: Codec, buffer: Any, routes: Routes, scales: tuple[float, ...]) -> None:
        """Encode and decode on the buffer's device, or on the host if the buffer is split across devices."""
        whole = torch.as_tensor(buffer).detach()
        row = (whole.cpu() if isinstance(whole, MultiDeviceTensor) else whole).view(-1)
        self._compare_lengths(routes, row.numel(), row.element_size())
        call_number = next(self._calls)
        rank = self._transport.rank
        finite = all_finite(row)
        sends: list[Request] = []
        with on_device(as_array(row)), keep_alive_on_error(sends):
            arrivals = IncomingPayloads(self._transport, codec, routes, row[None])
            with keep_alive_on_error(arrivals):
                for sent in routes.sent:
                    scale = scales[sent.row]
                    payload = None
                    if finite:
                        payload = codec.at(call_number, rank).encode(row if scale == 1 else row * scale)
                    sends += send_gossip(self._transport, self._ledger, payload, sent.ranks)

                # A non-finite row stays unchanged, but must still receive its sources' messages.
                before = row.clone()
                row *= routes.self_weights[0] if finite else 1
                for receivers, reading in arrivals.readings():
                    if finite:
                        for _, weight in receivers:
                            if reading is None:  # The source was not finite, so this row stands in for it.
                                row += weight * before
                            else:
                                reading.add(weight, as_array(row))
            wait_all(*sends)
        if isinstance(whole, MultiDeviceTensor):
            whole.copy_(row.view(whole.shape))

    def _check(self, buffer: Any, routes: Routes) -> None:
        """Raise :class:`TransportError` on all ranks if their calls do not match (collective)."""
        what = "neighbor allreduce"
        metadata = {
            "collective": what,
            "codec": self._codec,
            "shape": tuple(buffer.shape),
            "dtype": str(buffer.dtype).removeprefix("torch."),
        }
        handshake(self._transport, metadata)

        targets = gather_neighbours(self._transport, what, [to for sent in routes.sent for to in sent.ranks])
        sources = gather_neighbours(self._transport, what, [source.rank for source in routes.received])
        sent = {(i, j) for i, receivers in enumerate(targets) for j in receivers}
        expected = {(i, j) for j, senders in enumerate(sources) for i in senders}
        wrong = [f"rank {i} sends to {j}, which expects nothing" for i, j in sorted(sent - expected)]
        wrong += [f"rank {j} expects {i}, which sends nothing" for i, j in sorted(expected - sent)]
        if wrong:
            raise TransportError(
                f"neighbor allreduce: {'; '.join(wrong[:8])}; src_weights of a rank must name those "
                "that have it in their dst_weights"
            )


def neighbor_allreduce(
    buffer: Any,
    comm: Ranks,
    *,
    self_weight: float | None = None,
    src_weights: Mapping[int, float],
    dst_weights: Destinations,
    codec: Codec | None = None,
    check: bool = False,
    ledger: Ledger | None = None,
) -> None:
    """Replace ``buffer`` by a weighted sum over neighbouring ranks, once.

    Every rank must call this, even without neighbours. For repeated calls use :class:`NeighborAllreduce`.

    Args:
        buffer: A contiguous tensor or NumPy array: float32, or float64 without a codec.
        comm: The ranks, as a transport or a communicator.
        self_weight: The weight of this rank's buffer. None means 1 minus the sum of ``src_weights``.
        src_weights: The weight of each rank that sends to this one.
        dst_weights: The ranks to send to, as a list or with a factor for each.
        codec: The compression of the messages, without error feedback.
        check: Whether to verify first that the calls of all ranks match.
        ledger: Counts the bytes sent.

    Raises:
        TransportError: If the buffer or a rank number is invalid, or ``check`` fails.
    """
    once = NeighborAllreduce(comm, codec, ledger=ledger)
    once.allreduce(
        buffer, self_weight=self_weight, src_weights=src_weights, dst_weights=dst_weights, check=check
    )
    once.close()  # skipped after an error, because other ranks may never reach this collective


def neighbor_allgather(
    buffer: Any,
    comm: Ranks,
    sources: Sequence[int],
    targets: Sequence[int],
    *,
    ledger: Ledger | None = None,
) -> Any:
    """Gather the buffers of neighbouring ranks. Every rank must call this, even without neighbours.

    Args:
        buffer: A contiguous tensor or NumPy array, with the same shape and dtype on all ranks.
        comm: The ranks, as a transport or a communicator.
        sources: The ranks to receive from.
        targets: The ranks to send to.
        ledger: Counts the bytes sent.

    Returns:
        The buffers of ``sources``, stacked in that order, in the array type of ``buffer``.

    Raises:
        TransportError: If a rank number is repeated, out of range or this rank's own, or, on every rank, if
            shapes or dtypes differ.
    """
    transport = _duplicate(comm)
    check_neighbours("sources", sources, transport.rank, transport.size)
    check_neighbours("targets", targets, transport.rank, transport.size)
    shape = (len(sources), *buffer.shape)
    gathered = buffer.new_empty(shape) if isinstance(buffer, Tensor) else np.empty(shape, buffer.dtype)
    handshake(transport, {"collective": "neighbor allgather", "shape": shape[1:], "dtype": buffer.dtype})

    sends = [(buffer, target) for target in targets]
    receives = list(zip(gathered, sources, strict=True))
    with keep_alive_on_error(buffer, gathered):
        exchange(transport, sends, receives, TAG, "no")
    if ledger is not None:
        ledger.add("gossip", buffer.nbytes * len(targets))
    transport.close()  # skipped after an error, because other ranks may never reach this collective
    return gathered


def _duplicate(comm: Ranks) -> Transport:
    """Return a private transport. For a communicator, ``transport_of`` has already made a duplicate."""
    transport = transport_of(comm)
    return transport if is_communicator(comm) else transport.dup()


def _check_buffer(buffer: Any, dtypes: Sequence[str]) -> None:
    """Raise :class:`TransportError` unless ``buffer`` is a contiguous array of one of ``dtypes``."""
    if not isinstance(buffer, Tensor | np.ndarray):
        raise unusable_buffer_error(buffer, "pass a NumPy array or a torch tensor")
    if str(buffer.dtype).removeprefix("torch.") not in dtypes:
        raise unusable_buffer_error(buffer, f"{' or '.join(dtypes)} expected; convert it")
    contiguous = buffer.is_contiguous() if isinstance(buffer, Tensor) else buffer.flags.carray
    if not contiguous:
        raise unusable_buffer_error(buffer, "it is not contiguous; pass a contiguous one")
