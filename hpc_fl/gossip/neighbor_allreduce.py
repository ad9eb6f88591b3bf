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

from hpc_fl.collectives.agreement import compare
from hpc_fl.collectives.collective import Lane, Running, check_threads
from hpc_fl.collectives.dense.algorithm import TAG, kept_if_it_fails, wait_all
from hpc_fl.collectives.messages import ENVELOPE, send_gossip
from hpc_fl.collectives.reduction import Ranks, is_communicator, transport_of
from hpc_fl.comm.buffers import unusable
from hpc_fl.comm.transport import Request, Transport, exchange
from hpc_fl.compression import Codec
from hpc_fl.compression.arrays import all_finite
from hpc_fl.errors import TransportError
from hpc_fl.gossip.columns import UNASKED, Floats, SegmentMixer, compare_lengths
from hpc_fl.gossip.encoded import IncomingPayloads
from hpc_fl.gossip.routes import Received, Routes, Sent, check_neighbours, gather_neighbours
from hpc_fl.multidevice import MultiDeviceTensor
from hpc_fl.telemetry.ledger import Ledger
from hpc_fl.topology import MixingMatrix

Destinations = Mapping[int, float] | Sequence[int]
_NO_MATRIX = MixingMatrix(())


class NeighborAllreduce:
    """The sum above for many calls, dense or with buffers encoded by ``codec``. Making one is collective.

    Works on a duplicate of ``comm``, a transport or a communicator. Holds as much as
    :class:`SegmentMixer` does,
    and a scaled copy (n,) for each weight other than 1 in ``dst_weights``. There is no error feedback: for
    codecs that lose much, mixers are better. The ledger counts "gossip" and "headers".
    """

    def __init__(self, comm: Ranks, codec: Codec | None = None, *, ledger: Ledger | None = None) -> None:
        self._transport = _duplicate(comm)
        self._codec, self._ledger = codec, ledger or Ledger()
        self._columns, self._calls = SegmentMixer(self._transport, 1), count()
        self._lane = Lane("neighbor allreduce")

    def allreduce(
        self,
        buffer: Any,
        *,
        self_weight: float | None = None,
        src_weights: Mapping[int, float],
        dst_weights: Destinations,
        check: bool = False,
    ) -> None:
        """Overwrites ``buffer``, a contiguous torch tensor or NumPy array of float32 (or float64, without a
        codec) of any shape, by the sum.

        ``src_weights``: the weights of the ranks that send here; ``dst_weights``: the ranks that this one
        sends to, with weights or as a list; ``self_weight``: None for 1 less the sum of ``src_weights``. Each
        rank must name those that name it. Ranks without neighbours need not call, unless with ``check``:
        then every rank must, and each raises a :class:`TransportError` that names the ranks where a message
        has no receive, a receive no message, or where shapes, dtypes or codecs differ.

        A buffer that is not finite reaches nobody and stays as it is; its takers keep its weight themselves.
        Raises :class:`TransportError` for other buffers and for ranks that are not other ranks;
        :class:`CodecError`; :class:`WireError`, naming the sender.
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
        """Starts :meth:`allreduce`; ``buffer`` must not be touched before ``wait()`` has returned. Raises
        :class:`TransportError` where MPI was started without MPI_THREAD_MULTIPLE.
        """
        check_threads(self._transport, "neighbor allreduce")
        call = self._prepared(buffer, self_weight, src_weights, dst_weights)
        return self._lane.submit(lambda: self._run(buffer, call, check))

    def close(self) -> None:
        """Waits for what is under way and frees the transport (collective)."""
        self._lane.close()
        self._transport.close()

    def _prepared(
        self, buffer: Any, self_weight: float | None, sources: Mapping[int, float], targets: Destinations
    ) -> tuple[Routes, tuple[float, ...]]:
        """The routes of one row, of which scaled copies are sent, and the factor of each copy."""
        rank, size = self._transport.rank, self._transport.size
        scales = dict(targets) if isinstance(targets, Mapping) else dict.fromkeys(targets, 1.0)
        check_neighbours("src_weights", sources, rank, size)
        check_neighbours("dst_weights", scales, rank, size)
        _check_buffer(buffer, ["float32", "float64"] if self._codec is None else ["float32"])
        order = [(rank + step) % size for step in range(1, size)]
        copies = tuple(sorted(set(scales.values())))
        sent = tuple(
            Sent(copy, tuple(to for to in order if scales.get(to) == scale))
            for copy, scale in enumerate(copies)
        )
        received = tuple(Received(j, ((0, sources[j]),)) for j in reversed(order) if j in sources)
        own = 1.0 - sum(sources.values()) if self_weight is None else self_weight
        return Routes(_NO_MATRIX, sent, received, np.array([[own]]), ((),)), copies

    def _run(self, buffer: Any, call: tuple[Routes, tuple[float, ...]], check: bool) -> None:
        routes, scales = call
        if check:
            self._check(buffer, routes)
        host = buffer.detach().cpu().numpy() if isinstance(buffer, Tensor) else buffer
        row: Floats = host.reshape(-1)
        longest = row.nbytes if self._codec is None else self._codec.nbytes(row.size) + ENVELOPE
        if not 0 < longest <= UNASKED:
            self._ledger.add("headers", compare_lengths(self._transport, routes, row.size, row.itemsize))
        sound = all_finite(row)
        copies = [(row if s == 1 else row * row.dtype.type(s)) if sound else None for s in scales]
        if self._codec is None:
            self._columns.mix(routes, row[None], copies, [sound])
            self._ledger.add("gossip", row.nbytes * routes.leaving * sound)
        else:
            self._run_encoded(self._codec, row, copies, routes)
        if isinstance(buffer, Tensor) and (not buffer.is_cpu or isinstance(buffer, MultiDeviceTensor)):
            buffer.detach().copy_(torch.from_numpy(row).view(buffer.shape))

    def _run_encoded(self, codec: Codec, row: Floats, copies: list[Floats | None], routes: Routes) -> None:
        number, rank, sound = next(self._calls), self._transport.rank, all_finite(row)
        sends: list[Request] = []
        with kept_if_it_fails(sends):
            arrivals = IncomingPayloads(self._transport, codec, routes, torch.from_numpy(row)[None])
            with kept_if_it_fails(arrivals):
                for sent in routes.sent:
                    copy = copies[sent.row]
                    payload = None if copy is None else codec.at(number, rank).encode(copy)
                    sends += send_gossip(self._transport, self._ledger, payload, sent.ranks)
                before, own = row.copy(), float(routes.weights[0, 0])
                row *= row.dtype.type(own) if sound else 1
                for takers, reading in arrivals.readings():
                    for _, weight in takers if sound else ():
                        if reading is None:
                            row += row.dtype.type(weight) * before
                        else:
                            reading.add(weight, row)
            wait_all(*sends)

    def _check(self, buffer: Any, routes: Routes) -> None:
        """Raises :class:`TransportError` on all ranks where the calls do not fit (collective)."""
        what = "neighbor allreduce"
        facts = {
            "collective": what,
            "codec": self._codec,
            "shape": tuple(buffer.shape),
            "dtype": str(buffer.dtype).removeprefix("torch."),
        }
        compare(self._transport, facts)
        targets = gather_neighbours(self._transport, what, [to for sent in routes.sent for to in sent.ranks])
        sources = gather_neighbours(self._transport, what, [source.rank for source in routes.received])
        sent = {(i, j) for i, of in enumerate(targets) for j in of}
        due = {(i, j) for j, of in enumerate(sources) for i in of}
        wrong = [f"rank {i} sends to {j}, which expects nothing" for i, j in sorted(sent - due)]
        wrong += [f"rank {j} expects {i}, which sends nothing" for i, j in sorted(due - sent)]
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
    """One call of :meth:`NeighborAllreduce.allreduce`. Every rank must call it, also without neighbours."""
    once = NeighborAllreduce(comm, codec, ledger=ledger)
    once.allreduce(
        buffer, self_weight=self_weight, src_weights=src_weights, dst_weights=dst_weights, check=check
    )
    once.close()  # not after an error, when other ranks may be elsewhere


def neighbor_allgather(
    buffer: Any,
    comm: Ranks,
    sources: Sequence[int],
    targets: Sequence[int],
    *,
    ledger: Ledger | None = None,
) -> Any:
    """The buffers of ``sources``, in that order: (number of sources, \\*shape of ``buffer``), of its kind.

    ``targets``: the ranks that ``buffer`` goes to: contiguous, of one shape and dtype everywhere. Every rank
    must call it, also without neighbours. Raises :class:`TransportError` for ranks that are not other ranks,
    once each, and on every rank where shapes or dtypes differ.
    """
    transport = _duplicate(comm)
    check_neighbours("sources", sources, transport.rank, transport.size)
    check_neighbours("targets", targets, transport.rank, transport.size)
    shape = (len(sources), *buffer.shape)
    found = buffer.new_empty(shape) if isinstance(buffer, Tensor) else np.empty(shape, buffer.dtype)
    compare(transport, {"collective": "neighbor allgather", "shape": shape[1:], "dtype": buffer.dtype})
    sends, receives = [(buffer, target) for target in targets], list(zip(found, sources, strict=True))
    with kept_if_it_fails(buffer, found):
        exchange(transport, sends, receives, TAG, "no")
    if ledger is not None:
        ledger.add("gossip", buffer.nbytes * len(targets))
    transport.close()  # not after an error, when other ranks may be elsewhere
    return found


def _duplicate(comm: Ranks) -> Transport:
    given = transport_of(comm)
    return given if is_communicator(comm) else given.dup()


def _check_buffer(buffer: Any, dtypes: Sequence[str]) -> None:
    """Raises :class:`TransportError` unless it is contiguous and of one of the dtypes."""
    if not isinstance(buffer, Tensor | np.ndarray):
        raise unusable(buffer, "pass a NumPy array or a torch tensor")
    if str(buffer.dtype).removeprefix("torch.") not in dtypes:
        raise unusable(buffer, f"{' or '.join(dtypes)} expected; convert it")
    contiguous = buffer.is_contiguous() if isinstance(buffer, Tensor) else buffer.flags.carray
    if not contiguous:
        raise unusable(buffer, "it is not contiguous; pass a contiguous one")
