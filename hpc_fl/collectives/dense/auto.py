"""The dense allreduce that is the fastest for a buffer of its size, measured once for each set of machines.

The answers are kept in a file, so that a run started again on the same machines computes the same bits: which
algorithm adds decides in which order.
"""

import os
import time
from bisect import bisect_left
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass
from functools import lru_cache, partial
from importlib import metadata
from typing import Final

import numpy as np
import torch
from torch import Tensor

from hpc_fl.collectives.collective import Collective, Handle, Lane
from hpc_fl.collectives.dense.algorithm import DenseAllreduce
from hpc_fl.collectives.dense.doubling import Doubling
from hpc_fl.collectives.dense.ring import Ring
from hpc_fl.collectives.dense.twolevel import TwoLevel
from hpc_fl.collectives.intranode import host_names
from hpc_fl.comm.measured import KeptAnswer, slowest
from hpc_fl.comm.transport import Transport
from hpc_fl.telemetry.ledger import Ledger

SIZES: Final = (1 << 10, 1 << 15, 1 << 18, 1 << 20, 1 << 23)
"""Elements at which is measured: 4 KB, 128 KB, 1 MB, 4 MB, 32 MB."""
_UP_TO: Final = (1 << 13, 1 << 17, 1 << 19, 1 << 22)
"""The largest buffers for which the measurement at each of SIZES speaks; the last one for all beyond."""
_SMALL: Final = 1
"""Up to SIZES[1], 128 KB, recursive doubling is worth a trial; from there on the ring."""
_TOO_LONG: Final = 0.06
"""Seconds: the last size is not measured where an allreduce would take longer, but done as the one before."""
_MARGINS: Final = (0.6, 0.75, 0.9, 0.9, 0.9)
"""Another algorithm than the first must take less than this share of its time, at each of SIZES: machines are
noisy, and the more so the shorter the message.
"""
_SECONDS: Final = 0.05
"""An algorithm is measured for about so long, but at least three times and at most twenty."""
_RULE: Final = 3
"""Raised when choices are made in another way: those kept by an earlier version are then not used."""
_SETTINGS: Final = tuple(f"OMPI_MCA_{kind}" for kind in ("btl", "coll", "mpi", "mtl", "osc", "pml"))
_REMEMBERED: Final = 1024
"""Sizes of buffers for which the way is known without another thought."""


@dataclass(frozen=True)
class DenseChoice:
    """Which algorithm, and the seconds that each one took (as the slowest rank saw it)."""

    name: str
    seconds: Mapping[str, float]


class AutoDense:
    """MPI's own allreduce, the ring, recursive doubling or two levels: what a short measurement found.

    See :class:`Collective`. Making one is collective: every rank must. A size is measured when it is first
    used, for about a second at 1 Gbit/s, and the choice kept: :class:`KeptAnswer`. What is sent for that is
    charged as "measuring". Buffers of other dtypes than float32 always use MPI's allreduce. ``start`` runs
    in a thread of its own, on a duplicate of the transport, with the same result.
    """

    name = "auto"

    def __init__(self, transport: Transport, ledger: Ledger) -> None:
        self._ledger = ledger
        self._own = DenseAllreduce(transport, ledger)
        self._transport = transport.dup()
        self._lane = Lane("dense allreduce")
        hosts = host_names(transport)
        self._share_machines = len(set(hosts)) < len(hosts)
        self._choices = Choices(self._transport, hosts, self._measure)
        self._made: dict[str, Collective] = {}
        self._chosen: dict[int, Collective] = {}
        self._way = lru_cache(_REMEMBERED)(self._find_way)

    def allreduce(self, buffer: Tensor) -> None:
        # One look-up before MPI's own, which takes 3 us for 4 KB between two ranks of a machine.
        self._way(buffer.numel())(buffer)

    def start(self, buffer: Tensor) -> Handle:
        if not _is_ours(buffer):
            return self._own.start(buffer)
        return self._lane.submit(partial(self._algorithm(buffer.numel()).allreduce, buffer))

    def choice(self, n: int) -> DenseChoice:
        """What is used for ``n`` elements, and why (collective: it may have to be measured first)."""
        return self._lane.run(partial(self._choices.at, bisect_left(_UP_TO, n)))

    def close(self) -> None:
        """Ends the thread, and frees what was made for the choices (collective)."""
        self._lane.close()
        _close(self._made)
        self._transport.close()

    def _find_way(self, n: int) -> Callable[[Tensor], None]:
        """What sums buffers of ``n`` elements at once."""
        algorithm = self._algorithm(n)
        # MPI's own goes over the transport itself, beside what is queued over the duplicate.
        mpi = algorithm.name == DenseAllreduce.name
        return self._own.allreduce if mpi else partial(self._in_turn, algorithm)

    def _in_turn(self, algorithm: Collective, buffer: Tensor) -> None:
        if _is_ours(buffer):
            self._lane.run(partial(algorithm.allreduce, buffer))
        else:
            self._own.allreduce(buffer)

    def _algorithm(self, n: int) -> Collective:
        """The fastest for ``n`` elements, over the duplicate."""
        index = bisect_left(_UP_TO, n)
        # Asked in its turn once, and then no more: what is queued would have to be waited for.
        if index not in self._chosen:
            name = self.choice(n).name
            if name not in self._made:
                self._made[name] = self._lane.run(partial(ALGORITHMS[name], self._transport, self._ledger))
            self._chosen[index] = self._made[name]
        return self._chosen[index]

    def _measure(self, index: int) -> Mapping[str, float]:
        if self._transport.size == 1:
            return {DenseAllreduce.name: 0.0}
        names = [DenseAllreduce.name]
        names += [Doubling.name] if index <= _SMALL else []
        names += [Ring.name] if index >= _SMALL else []
        names += [TwoLevel.name] if self._share_machines else []
        sent = Ledger()
        candidates = {name: ALGORITHMS[name](self._transport, sent) for name in names}
        seconds = _medians(self._transport, candidates, SIZES[index])
        _close(candidates)
        self._ledger.add("measuring", sent.total)
        return seconds


ALGORITHMS: Final[dict[str, Callable[[Transport, Ledger], Collective]]] = {
    DenseAllreduce.name: DenseAllreduce,
    Ring.name: Ring,
    Doubling.name: Doubling,
    TwoLevel.name: TwoLevel,
}
"""By name: what is chosen among."""


def _is_ours(buffer: Tensor) -> bool:
    """Return whether the Python algorithms accept the buffer. Ranks on different devices must agree."""
    return buffer.dtype == torch.float32


def _close(algorithms: Mapping[str, Collective]) -> None:
    for algorithm in algorithms.values():
        if isinstance(algorithm, TwoLevel):
            algorithm.close()


def _medians(transport: Transport, candidates: Mapping[str, Collective], n: int) -> dict[str, float]:
    """Seconds that each candidate takes for ``n`` float32: medians of what the slowest rank saw (collective).

    Candidates take turns, so that what disturbs the machines disturbs all of them.
    """
    buffer = torch.zeros(n)

    def seconds(candidate: Collective) -> float:
        transport.barrier()
        start = time.perf_counter()
        candidate.allreduce(buffer)
        return slowest(transport, time.perf_counter() - start)

    for candidate in candidates.values():  # memory is touched, and connections made, for the first time
        seconds(candidate)
    times = {name: [seconds(candidate)] for name, candidate in candidates.items()}
    # How often is decided from numbers on which all ranks agree.
    often = {name: max(3, min(20, int(_SECONDS / taken[0]))) for name, taken in times.items()}
    for turn in range(1, max(often.values())):
        for name, candidate in candidates.items():
            if turn < often[name]:
                times[name].append(seconds(candidate))
    return {name: float(np.median(taken)) for name, taken in times.items()}


class Choices:
    """The choices for the ranks of a transport. Making one is collective: every rank must.

    ``measure(i)``: the seconds of each algorithm at ``SIZES[i]``, the usual one first; called on all ranks,
    with the same result. ``hosts``: every rank's machine, by rank.
    """

    def __init__(
        self, transport: Transport, hosts: Sequence[str], measure: Callable[[int], Mapping[str, float]]
    ) -> None:
        self._measure = measure
        facts = {
            "rule": (_RULE, SIZES, _UP_TO, _MARGINS),
            "hosts": list(hosts),
            "transport": transport.name,
            "settings": sorted(kv for kv in os.environ.items() if kv[0].startswith(_SETTINGS)),
            "version": metadata.version("hpc_fl"),
        }
        self._kept = KeptAnswer(transport, "allreduce", facts)
        self._known = [DenseChoice(**choice) for choice in self._kept.known or ()]

    def at(self, index: int) -> DenseChoice:
        """The choice for buffers of the size ``index``; measures what is not known yet (collective)."""
        while len(self._known) <= index:
            self._known.append(self._next(len(self._known)))
            self._kept.keep([asdict(choice) for choice in self._known])
        return self._known[index]

    def _next(self, index: int) -> DenseChoice:
        if index == len(SIZES) - 1:
            below, growth = self._known[index - 1], SIZES[index] / SIZES[index - 1]
            if growth * max(below.seconds.values()) > _TOO_LONG:
                return DenseChoice(below.name, {name: growth * took for name, took in below.seconds.items()})
        seconds = self._measure(index)
        usual, best = next(iter(seconds)), min(seconds, key=seconds.__getitem__)
        return DenseChoice(best if seconds[best] < _MARGINS[index] * seconds[usual] else usual, seconds)
