"""The case ``kernels``: the operations of ``hpc-fl bench kernels`` that have a target on a GPU."""

import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Final

import torch

from benchmarks import BenchmarkOptions
from benchmarks.gpu.records import failure
from hpc_fl.bench.kernels import cases, compare_with_stream, compare_with_torch
from hpc_fl.bench.record import Record
from hpc_fl.compression.backends import Backend

_Build = Callable[[cases.Update, Backend], cases.Operation]

_TIMES: Final = 9
_AGAINST_COPY: Final[Mapping[str, _Build]] = {
    "fourbit": partial(cases.nearest, width=4),
    "onebit": partial(cases.nearest, width=1),
    "topk": partial(cases.top_k, share=0.01, speculative=False),
    "sum4": partial(cases.sum_payloads, width=4),
    "sum1": partial(cases.sum_payloads, width=1),
    "gossip_encode": cases.gossip_encode,
    "gossip_add": cases.gossip_add,
}
_AGAINST_TORCH: Final = {"torch.topk": _AGAINST_COPY["topk"], "torch.compile": _AGAINST_COPY["fourbit"]}


def prepare(opts: BenchmarkOptions) -> Iterator[list[Record]]:
    """Check the options, and return an iterator that measures the kernels in this process."""
    names = opts.names("kernels", {**_AGAINST_COPY, **_AGAINST_TORCH})
    n = 1 << 12 if opts["size"] == "tiny" else 1 << 27
    if opts["n"]:
        n = opts.number("n", 256)
    machine = cases.machine_of("cuda" if torch.cuda.is_available() else "cpu", threads=1)
    return _measure(machine, names, n)


def _measure(machine: cases.KernelTarget, names: Sequence[str], n: int) -> Iterator[list[Record]]:
    update = cases.Update(machine, "gaussian", n)
    for name in names:
        try:
            records = _compare(name, update)
        except Exception:
            traceback.print_exc()
            records = [failure(name)]
        yield records
    del update
    torch.cuda.empty_cache()  # The other cases run in other processes.


def _compare(name: str, update: cases.Update) -> list[Record]:
    isa, backend = next(iter(update.machine.backends.items()))
    if name in _AGAINST_TORCH:
        return compare_with_torch(update, [_AGAINST_TORCH[name](update, backend)], _TIMES)
    return compare_with_stream(update, [(isa, _AGAINST_COPY[name](update, backend))], _TIMES)[:1]
