"""``hpc-fl bench kernels``: compression kernels beside a stream of the same size and beside what others do.

On the CPU the yardstick is ``torch.add(g, r, out=y)``, which moves 12 bytes an element, or the same in place,
which need not read ``y`` before it writes it; on a GPU the time in which its copy bandwidth moves the
operation's floor (docs/kernels.md). Kernels work in place, on the update's memory. Every instruction set that
the processor has is measured. All runs of one table are interleaved.
"""

import os
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final

import torch

from hpc_fl.bench import BenchmarkOptions
from hpc_fl.bench.kernels import cases
from hpc_fl.bench.kernels.cases import KernelTarget, Operation, Update
from hpc_fl.bench.record import Record, interleave
from hpc_fl.telemetry.track import track

_CPU_N: Final = 25_000_000
_GPU_N: Final = (1 << 20, 1 << 24, 1 << 27)
_SMALL: Final = 1 << 10
_NO_VECTORS: Final = "portable"
"""The instruction set that has no bars: what runs where there is nothing better."""
_OVERHEAD_BAR: Final = 20.0
_SCALING_BAR: Final = 1 / 1.7


def run(options: dict[str, str]) -> Iterator[list[Record]]:
    got = BenchmarkOptions("kernels", options)
    times, peers, only = got.number("times"), got["peers"] != "0", got["only"]
    machine = cases.machine_of(got["device"], got.number("threads"))
    gpu = machine.name == "cuda"
    sizes = got.numbers("n") or (_GPU_N if gpu else (_CPU_N,))
    kinds = ("gaussian", "heavy", "equal") if gpu else ("gaussian", "heavy", *(() if only else cases.TIES))
    for n, kind in track({f"{kind} data, n = {n}": (n, kind) for n in sizes for kind in kinds}):
        yield _beside_stream(machine, kind, n, times, peers and (gpu or kind not in cases.TIES), only)
    if not (gpu or only):
        more = {
            "short buffers": partial(_small, machine),
            "two threads": partial(_scaling, machine, sizes[0], times),
        }
        for measure in track(more):
            yield measure()


def _beside_stream(
    machine: KernelTarget, kind: str, n: int, times: int, peers: bool, only: str
) -> list[Record]:
    """All operations, or those with ``only`` in their names, beside the stream: on a GPU, beside the time in
    which it would move their floors.
    """
    update, gpu = Update(machine, kind, n), machine.name == "cuda"
    streams = machine.streams(update.g, update.e, update.out)
    operations = [
        (isa, operation)
        for isa, backend in machine.backends.items()
        for operation in cases.operations(update, backend)
        if only in operation.name
    ]
    works = [work for work, _ in streams.values()] + [operation.ours for _, operation in operations]
    seconds = interleave(*map(update.timed, works), times=times)
    for backend in machine.backends.values():
        backend.check()
    bases = dict(zip(streams, seconds, strict=False))
    data, records = f"{kind}, 2^{n.bit_length() - 1}" if gpu else kind, []
    for (isa, operation), took in zip(operations, seconds[len(streams) :], strict=True):
        name = next(iter(streams)) if gpu else operation.beside
        reachable, floor = streams[name][1] / bases[name], operation.floor * n
        facts = {"bytes": round(floor), "bandwidth": round(floor) / took}
        facts["share"] = facts["bandwidth"] / reachable
        yardstick, against = (f"floor by {name}", floor / reachable) if gpu else (name, bases[name])
        bar = (operation.roofline_bar and 1 / operation.roofline_bar) if gpu else operation.stream_bar
        title = ", ".join(filter(None, (operation.name, data, isa)))
        bar = None if isa == _NO_VECTORS else bar
        records.append(Record.of(title, took, yardstick, against, bar, **_size(n), **facts))
    if not gpu:
        title, stream = f"{cases.IN_PLACE}, {data}", bases[cases.STREAM]
        records.append(Record.of(title, bases[cases.IN_PLACE], cases.STREAM, stream, None, **_size(n)))
    return records + (_beside_peers(update, data, times, only) if peers else [])


def _best(update: Update) -> list[Operation]:
    """Those of the instruction set that runs use."""
    return cases.operations(update, next(iter(update.machine.backends.values())))


def _beside_peers(update: Update, data: str, times: int, only: str) -> list[Record]:
    """The operations beside what others do."""
    records = []
    for operation in _best(update):
        if only in operation.name and operation.peer is not None and operation.speedup is not None:
            pair = update.timed(operation.ours), update.timed(operation.peer)
            ours, peer = interleave(*pair, times=max(3, times // 3))
            title, bar = f"{operation.name}, {data}", 1 / operation.speedup
            records.append(Record.of(title, ours, operation.peer_name, peer, bar, **_size(update.n)))
    return records


def _size(n: int) -> dict[str, int]:
    return {"n": n, "threads": torch.get_num_threads()}


def _small(machine: KernelTarget) -> list[Record]:
    """A whole call on so few elements that only its overhead counts."""
    update, records = Update(machine, "gaussian", _SMALL), []
    for operation in _best(update):
        (seconds,) = interleave(update.timed(operation.ours), times=2000)
        title = f"{operation.name}, 2^10"
        records.append(Record.at_most(title, seconds * 1e6, _OVERHEAD_BAR, "us", **_size(_SMALL)))
    return records


def _scaling(machine: KernelTarget, n: int, times: int) -> list[Record]:
    """Two threads beside one, of all kernels in turn and of an addition alone: two cores of a virtual machine
    share a memory, and now and then a core. Nothing on a single core.
    """
    if len(os.sched_getaffinity(0)) < 2:
        return []
    update = Update(machine, "gaussian", n)
    in_place, _ = machine.streams(update.g, update.e, update.out)[cases.IN_PLACE]
    threads, found = torch.get_num_threads(), [*_best(update), Operation(cases.IN_PLACE, 12, in_place)]
    subjects = [_on_threads(update.timed(one.ours), count) for one in found for count in (2, 1)]
    seconds = interleave(*subjects, times=times)
    torch.set_num_threads(threads)
    records = []
    for operation, two, one in zip(found, seconds[::2], seconds[1::2], strict=True):
        bar = None if operation.stream_bar is None else _SCALING_BAR
        records.append(Record.of(f"{operation.name}, scaling", two, "one thread", one, bar, n=n, threads=2))
    return records


def _on_threads(once: Callable[[], float], threads: int) -> Callable[[], float]:
    def run_there() -> float:
        torch.set_num_threads(threads)
        return once()

    return run_there
