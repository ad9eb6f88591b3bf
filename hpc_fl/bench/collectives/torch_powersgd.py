"""PyTorch's ``powerSGD_hook`` over gloo, as the baseline of the low-rank reduction."""

import os
import socket
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from datetime import timedelta
from math import prod
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor, distributed
from torch._C._distributed_c10d import TCPStore
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook

from hpc_fl.comm.transport import Transport
from hpc_fl.core.telemetry.ledger import Ledger

_RANK: Final = 4
_DENSE_STEPS: Final = 2
"""The fewest dense steps that torch accepts with error feedback. The baseline starts counting after them."""
_TRIALS: Final = 3
_TIMEOUT: Final = timedelta(minutes=2)


def open_torch_powersgd(
    shapes_of: Callable[[int], Sequence[tuple[int, ...]]],
) -> Callable[[Transport, Ledger, int], AbstractContextManager[Callable[[Tensor], object]]]:
    """Return the baseline as an ``open(transport, ledger, n)`` for buffers of shapes ``shapes_of(n)``."""
    return lambda transport, _, n: torch_powersgd(transport, shapes_of(n))


@contextmanager
def torch_powersgd(
    transport: Transport, shapes: Sequence[tuple[int, ...]], *, batched: bool | None = None
) -> Iterator[Callable[[Tensor], object]]:
    """Yield a call that replaces a flat buffer by torch's rank-4 PowerSGD approximation of the ranks' mean.

    Error feedback and warm start are on, and the hook compresses the same tensors as
    :class:`~hpc_fl.compression.LowRank`. It runs on a gloo group of its own, whether or not a default process
    group exists. Every rank must enter and leave the context, and make the same calls inside it.

    Args:
        transport: The ranks.
        shapes: The shapes of the tensors that make up the buffer, in order.
        batched: Torch's ``batch_tensors_with_same_shape``, which saves calls but copies the matrices twice.
            By default both settings are timed on entry, and the faster one is used.
    """
    group = _private_group(transport)
    if batched is None:
        seconds = np.array([_seconds(_hook(group, shapes, setting), shapes) for setting in (False, True)])
        transport.allreduce(seconds)  # so that all ranks choose the same setting
        batched = bool(seconds[1] < seconds[0])
    yield _hook(group, shapes, batched)
    # The hook's callbacks run on the group's threads, and must end before the group can be destroyed.
    group.barrier().wait()


class _Bucket:
    """The methods of ``torch.distributed.GradBucket`` that the hook uses. Python cannot construct one."""

    def __init__(self, flat: Tensor, shapes: Sequence[tuple[int, ...]]) -> None:
        self._flat = flat
        pieces = torch.split(flat, [prod(shape) for shape in shapes])
        self._gradients = [piece.view(shape) for piece, shape in zip(pieces, shapes, strict=True)]

    def buffer(self) -> Tensor:
        return self._flat

    def gradients(self) -> list[Tensor]:
        return self._gradients

    def index(self) -> int:
        return 0

    def is_last(self) -> bool:
        return True


def _hook(group: Any, shapes: Sequence[tuple[int, ...]], batched: bool) -> Callable[[Tensor], object]:
    """Return a blocking call of the hook with a fresh state."""
    state = PowerSGDState(
        group,
        matrix_approximation_rank=_RANK,
        start_powerSGD_iter=_DENSE_STEPS,
        min_compression_rate=1,
        use_error_feedback=True,
        warm_start=True,
        batch_tensors_with_same_shape=batched,
    )
    state.iter = _DENSE_STEPS  # Skip the dense steps, so that the first call already compresses.
    bucket: Any = None

    def call(buffer: Tensor) -> object:
        nonlocal bucket
        # The views are reused, so that creating them is not counted against torch.
        if bucket is None or bucket.buffer().data_ptr() != buffer.data_ptr():
            bucket = _Bucket(buffer, shapes)
        return powerSGD_hook(state, bucket).wait()

    return call


def _seconds(call: Callable[[Tensor], object], shapes: Sequence[tuple[int, ...]]) -> float:
    """Return the shortest time of a few calls. The first call also allocates the hook's state."""
    buffer = torch.empty(sum(map(prod, shapes)))
    generator = torch.Generator().manual_seed(0)
    times = []
    for _ in range(1 + _TRIALS):
        buffer.uniform_(-1, 1, generator=generator)
        start = time.perf_counter()
        call(buffer)
        times.append(time.perf_counter() - start)
    return min(times)


def _private_group(transport: Transport) -> Any:
    """Return a gloo group that ``torch.distributed`` does not register."""
    return distributed.ProcessGroupGloo(shared_store(transport), transport.rank, transport.size, _TIMEOUT)


def shared_store(transport: Transport) -> TCPStore:
    """Return a store for a gloo group, which listens on one address. Every rank must call this."""
    os.environ.setdefault("GLOO_SOCKET_IFNAME", "lo")
    address = os.environ.get("MASTER_ADDR", "127.0.0.1")
    port = np.zeros(1, np.int64)
    listener = None
    if transport.rank == 0:
        server = socket.create_server((address, 0))
        port[0] = server.getsockname()[1]
        listener = server.detach()  # The store takes over the socket, which keeps the port reserved.
    transport.broadcast(port)
    return TCPStore(
        address, int(port[0]), transport.size, transport.rank == 0, _TIMEOUT, master_listen_fd=listener
    )
