"""Exchanges of one large flat buffer: the memory that each codec takes, and the time of a dense one."""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from statistics import median
from typing import Any, Final

import numpy as np
import torch

from hpc_fl.bench import BenchmarkOptions
from hpc_fl.bench.collectives.cases import CASES as SCHEMES
from hpc_fl.bench.collectives.cases import Call
from hpc_fl.bench.processes import available, peak_share, resident, run_worker, worker
from hpc_fl.bench.record import Record, timed
from hpc_fl.collectives import AutoDense
from hpc_fl.comm.transport import Transport
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.core.telemetry.track import say, track
from hpc_fl.exchange import DenseExchange, Updates

_FEDERATED: Final = "federated"
_WHOLE: Final = "onebit"
_GIB: Final = 2**30
_BYTES_PER_ELEMENT: Final = 30
"""The free memory that two ranks need per exchanged element, with a margin."""
_MEMORY_TARGET: Final = 12.0
_SECONDS_TARGET: Final = 2.5
_BUFFERS_TARGET: Final = 2.2
_SIZE_RANKS: Final = 6


def memory(opts: BenchmarkOptions) -> Iterator[list[Record]]:
    """Yield the peak memory of a large 1-bit exchange, then each scheme's bytes per element and rank."""
    n = opts.number("n")
    table_n = opts.number("table")
    schemes = opts.names("schemes", SCHEMES) or SCHEMES
    fits = min(n, available() // _BYTES_PER_ELEMENT)
    if fits < n:
        say(
            f"{n:,} elements need {n * _BYTES_PER_ELEMENT / 1e9:.0f} GB of free memory: {fits:,} are measured"
        )
    for _ in track({f"{fits:,} elements, {_WHOLE}": fits}):
        results = run_worker(measure, _WHOLE, fits, 3, where=2)
        title = f"{fits:,} elements, {_WHOLE}: memory of both ranks"
        allowed = _MEMORY_TARGET * fits / n  # The target shrinks with the buffer.
        yield [Record.at_most(title, results["together"] / _GIB, allowed, "GiB", n=fits, ranks=2)]

    for name in track({f"{table_n:,} elements, {name}": name for name in schemes}):
        results = run_worker(measure, name, table_n, 2, where=2)
        per_element = (results["peak"] - results["before"]) / table_n
        title = f"{name}: memory of a rank for a parameter"
        fields = {"n": table_n, "ranks": 2}
        yield [Record.of(title, per_element, "the buffer", 4.0, None, unit="B", **fields)]


def size(opts: BenchmarkOptions) -> Iterator[list[Record]]:
    """Yield the time and the memory of averaging large float32 updates from 6 ranks."""
    n = opts.number("n")
    for _ in track({f"{n:,} elements, {_SIZE_RANKS} ranks": n}):
        results = run_worker(measure, _FEDERATED, n, opts.number("times"), where=_SIZE_RANKS)
        title = f"{n:,} elements, dense, federated"
        fields = {"n": n, "ranks": _SIZE_RANKS}
        buffers = (results["peak"] - results["before"]) / (4 * n)
        yield [
            Record.at_most(f"{title}: an exchange", results["seconds"], _SECONDS_TARGET, "s", **fields),
            Record.at_most(f"{title}: memory of a rank", buffers, _BUFFERS_TARGET, "buffers", **fields),
        ]


@contextmanager
def _federated(transport: Transport, ledger: Ledger, n: int) -> Iterator[Call]:
    """Open a round's dense exchange, in which the buffer is the update of this rank's only party."""
    dense = AutoDense(transport, ledger)
    exchange = DenseExchange(transport, dense, lengths={"model": n}, device=torch.device("cpu"))

    def call(buffer: torch.Tensor) -> object:
        weights_and_losses = np.ones(1, np.float32), torch.zeros(1)
        updates = Updates([transport.rank], {"model": buffer.unsqueeze(0)}, *weights_and_losses)
        return exchange(iter([updates]), total=transport.size)

    yield call
    dense.close()


def measure(name: str, n: int, times: int) -> dict[str, Any]:
    """Time ``times`` exchanges of ``n`` elements with scheme ``name``, and measure their memory.

    Every rank must call this, in a fresh process, because peak memory never falls.

    Returns:
        The median ``seconds``, the resident bytes ``before`` the buffer exists and at the ``peak``, each as
        the maximum over the ranks; and the joint peak of all ranks, ``together``.
    """
    with worker() as (transport, _):
        taken = []
        opened = _federated if name == _FEDERATED else SCHEMES[name].open
        before = resident()["VmRSS"]
        with opened(transport, Ledger(), n) as call:
            buffer = torch.empty(n).normal_(generator=torch.Generator().manual_seed(transport.rank))
            for _ in range(times):
                transport.barrier()
                taken.append(timed(partial(call, buffer)))
        highest = np.array([median(taken), before, resident()["VmHWM"]])
        together = np.array([peak_share()])
        transport.allreduce(highest, "max")
        transport.allreduce(together)
    values = [*highest.tolist(), *together.tolist()]
    return dict(zip(("seconds", "before", "peak", "together"), values, strict=True))
