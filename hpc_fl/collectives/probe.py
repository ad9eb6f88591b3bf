"""How fast the present world is: its network, and the kernels of codecs while all ranks compute."""

import time
from collections.abc import Callable, Sequence
from statistics import median
from typing import Final

import numpy as np
import torch
from torch import Tensor

from hpc_fl.collectives.cost import RANK, RATIO
from hpc_fl.collectives.messages import Link
from hpc_fl.collectives.world import ClusterModel, Kernel
from hpc_fl.comm.measured import slowest
from hpc_fl.comm.transport import Transport
from hpc_fl.compression import BF16, Codec, Kept, LowRank, OneBit, TopK

_TAG: Final = 0x5052
_SIDE: Final = 1024
_ELEMENTS: Final = _SIDE * _SIDE
"""1 million, 4 MB an array: more than a core's own cache, and a few milliseconds a call."""
_PINGS: Final = 20
_SIZES: Final = (1 << 14, 1 << 16, 1 << 18, 1 << 20, 1 << 22, 1 << 24)
"""Bytes of a message: larger ones are tried until one takes long enough."""
_LONG_ENOUGH: Final = 0.03
"""Seconds, in which 1 Gbit/s moves 4 MB, more than what switches and sockets hold. A kernel that has taken as
long is not timed again: others may use the machine as well.
"""
_TIMES: Final = 3


def measure_world(transport: Transport) -> ClusterModel:
    """The present world, the same numbers on all ranks: those of the slowest. Every rank must call it.

    Takes less than a second at 1 Mbit/s or more.
    """
    if transport.size == 1:
        return ClusterModel(1, Link(0.0), kernels(transport))
    latency = median(latencies(transport))
    return ClusterModel(transport.size, Link(latency, max(bandwidths(transport))), kernels(transport))


def latencies(transport: Transport, times: int = _TIMES + 1) -> list[float]:
    """Seconds of a message of no bytes, measured so often (collective); at least 2 ranks."""
    return [_round_the_ring(transport, 8, _PINGS) for _ in range(times)]


def bandwidths(transport: Transport, times: int = _TIMES) -> list[float]:
    """Bytes a second that a rank sends and receives while all others do, measured so often (collective); at
    least 2 ranks.
    """
    seconds: list[float] = []
    for nbytes in _SIZES:
        seconds = [_round_the_ring(transport, nbytes)]
        if seconds[0] >= _LONG_ENOUGH or nbytes == _SIZES[-1]:
            seconds += (_round_the_ring(transport, nbytes) for _ in range(times - 1))
        # Perhaps a rank only had to wait for a core the first time, and larger messages are worth a trial.
        if min(seconds) >= _LONG_ENOUGH:
            break
    return [nbytes / one for one in seconds]


def _round_the_ring(transport: Transport, nbytes: int, times: int = 1) -> float:
    """Seconds of one step in which all ranks send so much to the right and receive as much from the left."""
    rank, size = transport.rank, transport.size
    out, into = np.ones(nbytes, np.uint8), np.ones(nbytes, np.uint8)  # not zeros: memory that is there
    transport.barrier()
    start = time.perf_counter()
    for _ in range(times):
        receive = transport.irecv(into, (rank - 1) % size, _TAG, "no")
        transport.isend(out, (rank + 1) % size, _TAG).wait()
        receive.wait()
    return slowest(transport, (time.perf_counter() - start) / times)


def kernels(transport: Transport, codecs: Sequence[Codec] = ()) -> dict[str, Kernel]:
    """By codec, what it takes while all ranks compute (collective): those of :data:`CANDIDATES` and, with the
    options given, ``codecs``.
    """
    generator = torch.Generator().manual_seed(transport.rank)
    x, out = torch.randn(_ELEMENTS, generator=generator), torch.zeros(_ELEMENTS)
    adding = _time(transport, lambda: torch.add(out, x, out=out))
    found = {"identity": Kernel(0.0, adding / _ELEMENTS)}
    usual = (BF16(), OneBit(), TopK(ratio=RATIO), LowRank(RANK, ((_SIDE, _SIDE),)))
    for codec in (*usual, *codecs):
        found[codec.name] = _kernel(transport, codec, x, out)
    return found


def _kernel(transport: Transport, codec: Codec, x: Tensor, out: Tensor) -> Kernel:
    """With error feedback where the codec needs it."""
    kept: Kept | None = None
    spares = [torch.zeros_like(x), torch.zeros_like(x)]
    payload = codec.encode(x)

    def encode() -> None:
        nonlocal kept
        if codec.needs_feedback:
            _, kept = codec.encode_keeping(x, kept, spares[0])
            spares.reverse()
        else:
            codec.encode(x)

    encoding = _time(transport, encode)
    decoding = _time(transport, lambda: codec.accumulate(payload, 1.0, out))
    return Kernel(encoding / _ELEMENTS, decoding / _ELEMENTS)


def _time(transport: Transport, work: Callable[[], object]) -> float:
    """The least seconds of a few calls while all ranks do it, after one that does not count."""
    work()
    transport.barrier()
    taken: list[float] = []
    while len(taken) < _TIMES and sum(taken) < _LONG_ENOUGH:
        start = time.perf_counter()
        work()
        taken.append(time.perf_counter() - start)
    return slowest(transport, min(taken))
