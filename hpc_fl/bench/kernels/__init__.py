"""``hpc-fl bench kernels``: compression kernels compared with memory bandwidth and with plain torch code.

On a CPU the baseline is ``torch.add(g, r, out=y)``, which moves 12 bytes per element, or its in-place form.
On a GPU it is the time that a device copy needs for the operation's minimum traffic, and times exclude the
launches. The kernels work in place. Every supported instruction set is measured, and all timings of a table
are interleaved.
"""

import os
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Final

import torch

from hpc_fl.bench import BenchmarkOptions
from hpc_fl.bench.kernels import cases
from hpc_fl.bench.kernels.cases import KernelTarget, Operation, Update
from hpc_fl.bench.record import Record, interleave
from hpc_fl.core.telemetry.track import track

_CPU_N: Final = 25_000_000
_GPU_N: Final = (1 << 20, 1 << 24, 1 << 27)
_SMALL: Final = 1 << 10
_NO_VECTORS: Final = "portable"
"""The fallback instruction set, which has no targets."""
_OVERHEAD_TARGET: Final = 20.0
_SCALING_TARGET: Final = 1 / 1.7


def run(options: dict[str, str]) -> Iterator[list[Record]]:
    """Yield the kernels' records for each size and distribution, then their overhead and thread scaling."""
    opts = BenchmarkOptions("kernels", options)
    times = opts.number("times")
    peers = opts["peers"] != "0"
    only = opts["only"]
    machine = cases.machine_of(opts["device"], opts.number("threads"))
    gpu = machine.name == "cuda"
    sizes = opts.numbers("n") or (_GPU_N if gpu else (_CPU_N,))
    kinds = ["gaussian", "heavy"]
    if gpu:
        kinds.append("equal")
    elif not only:
        kinds.extend(cases.TIES)

    for n, kind in track({f"{kind} data, n = {n}": (n, kind) for n in sizes for kind in kinds}):
        with_peers = peers and (gpu or kind not in cases.TIES)
        yield _compare(Update(machine, kind, n), times, with_peers, only)
    if not (gpu or only):
        more = {
            "short buffers": partial(_small, machine),
            "two threads": partial(_scaling, machine, sizes[0], times),
        }
        for measure in track(more):
            yield measure()


def _compare(update: Update, times: int, peers: bool, only: str) -> list[Record]:
    """Time the operations whose name contains ``only`` against their baselines."""
    operations = [
        (isa, operation)
        for isa, backend in update.machine.backends.items()
        for operation in cases.operations(update, backend)
        if only in operation.name
    ]
    records = compare_with_stream(update, operations, times)
    if peers:
        chosen = [operation for operation in _best(update) if only in operation.name]
        records += compare_with_torch(update, chosen, times)
    return records


def compare_with_stream(
    update: Update, operations: Sequence[tuple[str, Operation]], times: int
) -> list[Record]:
    """Time operations, each given with its instruction set, against the memory-bandwidth baseline."""
    machine = update.machine
    n = update.n
    gpu = machine.name == "cuda"
    streams = machine.streams(update.g, update.e, update.out)
    works = [work for work, _ in streams.values()] + [operation.ours for _, operation in operations]
    seconds = interleave(*map(update.timed, works), times=times)
    for backend in machine.backends.values():
        backend.check()

    # The first timings are those of the streams, which are plain passes that measure the memory's bandwidth.
    bases = dict(zip(streams, seconds, strict=False))
    data = _data_name(update)
    records = []
    for (isa, operation), took in zip(operations, seconds[len(streams) :], strict=True):
        name = next(iter(streams)) if gpu else operation.stream_name
        _, stream_bytes = streams[name]
        reachable = stream_bytes / bases[name]  # the stream's bytes per second
        floor = operation.floor * n  # the fewest bytes that any implementation must move
        fields = {"bytes": round(floor), "bandwidth": round(floor) / took}
        fields["share"] = fields["bandwidth"] / reachable
        if gpu:
            baseline = f"floor by {name}"
            baseline_seconds = floor / reachable
            # A share of the bandwidth is the inverse of a ratio of times. None stays None.
            target = operation.roofline_target and 1 / operation.roofline_target
        else:
            baseline = name
            baseline_seconds = bases[name]
            target = operation.stream_target
        title = ", ".join(filter(None, (operation.name, data, isa)))
        target = None if isa == _NO_VECTORS else target
        records.append(Record.of(title, took, baseline, baseline_seconds, target, **_size(n), **fields))
    if not gpu:
        title = f"{cases.IN_PLACE}, {data}"
        stream = bases[cases.STREAM]
        records.append(Record.of(title, bases[cases.IN_PLACE], cases.STREAM, stream, None, **_size(n)))
    return records


def _data_name(update: Update) -> str:
    if update.machine.name == "cuda":
        return f"{update.kind}, 2^{update.n.bit_length() - 1}"
    return update.kind


def _best(update: Update) -> list[Operation]:
    """Return the operations of the fastest instruction set, which training uses."""
    return cases.operations(update, next(iter(update.machine.backends.values())))


def compare_with_torch(update: Update, operations: Sequence[Operation], times: int) -> list[Record]:
    """Time the operations against their plain torch implementations."""
    records = []
    for operation in operations:
        if operation.peer is not None and operation.speedup is not None:
            pair = update.timed(operation.ours), update.timed(operation.peer)
            ours, peer = interleave(*pair, times=max(3, times // 3))
            title = f"{operation.name}, {_data_name(update)}"
            target = 1 / operation.speedup
            records.append(Record.of(title, ours, operation.peer_name, peer, target, **_size(update.n)))
    return records


def _size(n: int) -> dict[str, int]:
    return {"n": n, "threads": torch.get_num_threads()}


def _small(machine: KernelTarget) -> list[Record]:
    """Time each operation on a buffer so small that only the call overhead counts."""
    update = Update(machine, "gaussian", _SMALL)
    records = []
    for operation in _best(update):
        (seconds,) = interleave(update.timed(operation.ours), times=2000)
        title = f"{operation.name}, 2^10"
        records.append(Record.at_most(title, seconds * 1e6, _OVERHEAD_TARGET, "us", **_size(_SMALL)))
    return records


def _scaling(machine: KernelTarget, n: int, times: int) -> list[Record]:
    """Compare two threads with one, for each kernel and for a plain addition. Empty on a single core."""
    if len(os.sched_getaffinity(0)) < 2:
        return []
    update = Update(machine, "gaussian", n)
    in_place, _ = machine.streams(update.g, update.e, update.out)[cases.IN_PLACE]
    threads = torch.get_num_threads()
    operations = [*_best(update), Operation(cases.IN_PLACE, 12, in_place)]
    subjects = [
        _on_threads(update.timed(operation.ours), count) for operation in operations for count in (2, 1)
    ]
    seconds = interleave(*subjects, times=times)
    torch.set_num_threads(threads)

    records = []
    for operation, two_threads, one_thread in zip(operations, seconds[::2], seconds[1::2], strict=True):
        target = None if operation.stream_target is None else _SCALING_TARGET
        records.append(
            Record.of(
                f"{operation.name}, scaling", two_threads, "one thread", one_thread, target, n=n, threads=2
            )
        )
    return records


def _on_threads(once: Callable[[], float], threads: int) -> Callable[[], float]:
    def run_there() -> float:
        torch.set_num_threads(threads)
        return once()

    return run_there
