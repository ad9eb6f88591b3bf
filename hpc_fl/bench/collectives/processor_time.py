"""A rank's processor time in one allreduce. The ranks are threads, so no link counts, and many fit."""

import time
from collections.abc import Iterator, Sequence
from functools import partial
from statistics import fmean
from typing import Final

import torch

from hpc_fl.bench.record import Record, interleave
from hpc_fl.collectives import Reduction, reduction
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.comm.transport import Transport
from hpc_fl.compression import QSGD, OneBit

N: Final = 8_000_000
"""The default number of elements, and the least to which the target applies."""
RANKS: Final = (4, 32)
"""The default numbers of ranks: one for each of the two ways in which the reduction sends its shards."""
_TARGET: Final = 1.2
_TIME_LIMIT: Final = 600.0


def compare_codecs(n: int, rank_counts: Sequence[int], *, times: int, warmup: int) -> Iterator[Record]:
    """Yield the processor time of ``fourbit`` against that of rotated 1-bit, for each number of ranks."""
    threads = torch.get_num_threads()
    torch.set_num_threads(1)  # A thread's clock would miss the work of its helpers.
    try:
        for ranks in rank_counts:
            medians = run_ranks(ranks, partial(_median_seconds, n=n, times=times, warmup=warmup), _TIME_LIMIT)
            # Each rank returns a time for each of the two codecs. Average them over the ranks.
            four_bits, one_bit = map(fmean, zip(*medians, strict=True))
            title = f"fourbit, {n / 1e6:.3g}M x {ranks}, processor time of a rank"
            target = _TARGET if n >= N else None
            yield Record.of(title, four_bits, "onebit rotated", one_bit, target, n=n, ranks=ranks)
    finally:
        torch.set_num_threads(threads)


def _median_seconds(transport: Transport, *, n: int, times: int, warmup: int) -> list[float]:
    update = torch.randn(n, generator=torch.Generator().manual_seed(transport.rank))
    buffer = torch.empty_like(update)

    def seconds(mean: Reduction) -> float:
        buffer.copy_(update)
        start = time.thread_time()
        mean.allreduce(buffer)
        return time.thread_time() - start

    reductions = [reduction(transport, codec) for codec in (QSGD(4, rounding="nearest"), OneBit.rotated())]
    return interleave(*(partial(seconds, mean) for mean in reductions), times=times, warmup=warmup)
