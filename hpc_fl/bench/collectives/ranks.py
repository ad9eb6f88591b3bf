"""The per-rank side of ``hpc-fl bench collectives``, which times schemes and baselines alternately."""

import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import asdict, dataclass, field, replace
from importlib import import_module
from typing import Any, Final, Literal

import numpy as np
import torch

from hpc_fl.bench.collectives.cases import HOROVOD, MPI, OTHERS, Call, Case, floor_name
from hpc_fl.bench.collectives.wire import wire_bytes
from hpc_fl.bench.processes import TIME_LIMIT, run_worker, worker
from hpc_fl.bench.record import format_value
from hpc_fl.cluster.netlab.lab import NetLab
from hpc_fl.comm.measurement_cache import max_over_ranks
from hpc_fl.comm.transport import Transport
from hpc_fl.core.telemetry.ledger import Ledger

_SEED: Final = 0x636F6C6C
_CALLS_OF_A_RUN: Final = 3
_TRIALS: Final = 3


def _tuned(algorithm: int) -> Mapping[str, str]:
    """Return the environment that forces an allreduce algorithm of Open MPI's ``tuned`` component."""
    return {
        "OMPI_MCA_coll": "^han,adapt",
        "OMPI_MCA_coll_tuned_use_dynamic_rules": "1",
        "OMPI_MCA_coll_tuned_allreduce_algorithm": str(algorithm),
    }


SETTINGS: Final[Mapping[str, Mapping[str, str]]] = {
    "default": {},
    "ring": _tuned(4),
    "Rabenseifner": _tuned(6),
}
"""The Open MPI settings to try, so that baselines run at their best. The default is slow between hosts."""
_STATISTICS: Final[Mapping[str, Callable[[Sequence[float]], float]]] = {
    "median": np.median,
    "mean": np.mean,
    "least": np.min,
}


@dataclass(frozen=True)
class Series:
    """The measurements of one job.

    Attributes:
        n: The buffer's size in elements.
        schemes: The names of the schemes to time.
        peers: The names of other libraries' operations to time.
        times: The number of timed samples of each.
        warmup: The number of untimed calls of schemes with a residual. Others get one.
        repeats: The number of consecutive calls that one sample averages over.
        wire: Whether to read the interface's byte counters, which exist on the virtual cluster.
        endure: The number of short runs with fresh objects, by scheme, to test for hangs.
        cases: The module whose ``CASES`` defines the schemes.
        statistic: How to summarise the samples. The minimum ("least") filters out other load.
        floors: Whether to time each scheme's floor too.
    """

    n: int
    schemes: Sequence[str]
    peers: Sequence[str] = ()
    times: int = 5
    warmup: int = 8
    repeats: int = 1
    wire: bool = False
    endure: Mapping[str, int] = field(default_factory=dict)
    cases: str = "hpc_fl.bench.collectives.cases"
    statistic: Literal["median", "mean", "least"] = "median"
    floors: bool = False

    def case(self, name: str) -> Case:
        """Return the scheme or the other library's operation called ``name``."""
        case: Case = OTHERS.get(name) or import_module(self.cases).CASES[name]
        return case


@dataclass(frozen=True)
class Timing:
    """The measured cost of one scheme.

    Attributes:
        name: The scheme's name.
        n: The buffer's size in elements.
        ranks: The number of ranks.
        threads: The torch threads of each rank.
        seconds: The slowest rank's time per call, summarised by the series' statistic.
        bytes: The bytes per call of the busiest rank, according to the ledger.
        wire: That rank's bytes per call according to its interface, or None if not read.
        off: The largest relative difference between interface and ledger on any rank.
        ended: The number of runs of ``Series.endure`` that finished.
    """

    name: str
    n: int
    ranks: int
    threads: int
    seconds: float
    bytes: int = 0
    wire: int | None = None
    off: float | None = None
    ended: int | None = None


def timings_of(series: Series, where: int | NetLab, timeout: float = TIME_LIMIT) -> list[Timing]:
    """Measure a series on ``where`` ranks in shared memory, or on a virtual cluster.

    If the series has baselines that use MPI, Open MPI runs with the settings that are fastest for them.

    Raises:
        HpcFlError: If a rank fails.
        TransportTimeout: If a job on a virtual cluster exceeds ``timeout``.
    """
    over_mpi = {HOROVOD, MPI} & {*series.peers}
    settings = best_settings(series.n, where, series.repeats) if over_mpi else {}
    return _run(series, where, timeout, settings)


def best_settings(n: int, where: int | NetLab, repeats: int = 1) -> Mapping[str, str]:
    """Print and return the entry of ``SETTINGS`` that makes ``MPI.Allreduce`` of ``n`` elements fastest.

    Horovod calls that allreduce. Each entry is tried in its own job, as Open MPI reads settings at start-up.
    """
    trial = Series(n, (), (MPI,), times=_TRIALS, warmup=1, repeats=repeats, statistic="least")
    seconds = {
        name: _run(trial, where, TIME_LIMIT, settings)[0].seconds for name, settings in SETTINGS.items()
    }
    best = min(seconds, key=seconds.__getitem__)
    tried = ", ".join(f"{name} {format_value(took, 's')}" for name, took in seconds.items())
    print(f"allreduce of Open MPI, {n} elements: {best} (tried: {tried})", flush=True)
    return SETTINGS[best]


def _run(series: Series, where: int | NetLab, timeout: float, settings: Mapping[str, str]) -> list[Timing]:
    results = run_worker(measure_all, asdict(series), where=where, timeout=timeout, variables=dict(settings))
    return [Timing(**timing) for timing in results]


@dataclass
class _Subject:
    """A scheme or a peer, and what was measured of it on this rank."""

    name: str
    case: Case
    call: Call = field(init=False)
    """The timed call, which is set while the case is open."""
    ledger: Ledger = field(default_factory=Ledger)
    seconds: list[float] = field(default_factory=list)
    sent: int = 0
    wire: int = 0


class _CallTimer:
    """Times calls on one buffer, which it refills before each call."""

    def __init__(self, transport: Transport, series: Series) -> None:
        self._transport = transport
        self._series = series
        self._source = torch.randn(series.n, generator=torch.Generator().manual_seed(_SEED + transport.rank))
        self._buffer = torch.empty(series.n)
        self._turn = 0

    def call(self, subject: _Subject, *, record: bool = True) -> None:
        """Time one sample of ``subject``, and store it if ``record`` is set. Every rank must call this."""
        self._refill()
        wire_before = self._wire()
        sent_before = subject.ledger.total
        self._transport.barrier()
        start = time.perf_counter()
        for _ in range(self._series.repeats):
            subject.call(self._buffer)
        seconds = max_over_ranks(self._transport, (time.perf_counter() - start) / self._series.repeats)
        if record:
            subject.seconds.append(seconds)
            # All ranks have received their data, so the counters include the whole call.
            subject.wire += self._wire() - wire_before
            subject.sent += subject.ledger.total - sent_before

    def _refill(self) -> None:
        """Copy the source with a new rotation, so that the largest elements move between calls."""
        if self._series.repeats > 1:
            self._buffer.zero_()  # Repeated sums would overflow float32.
            return
        self._turn += 1
        cut = self._turn * 7_368_787 % self._series.n  # A large stride gives an unrelated offset each time.
        self._buffer[: self._series.n - cut] = self._source[cut:]
        self._buffer[self._series.n - cut :] = self._source[:cut]

    def _wire(self) -> int:
        # A rank cannot see the retransmissions of the other ranks of its host.
        return wire_bytes(with_retransmissions=self._transport.local_size > 1) if self._series.wire else 0


def measure(transport: Transport, series: Series) -> list[Timing]:
    """Time every scheme and baseline of a series. Every rank must call this, and all get the same timings."""
    subjects = [_Subject(name, series.case(name)) for name in (*series.schemes, *series.peers)]
    # A scheme's floor is the computation that it cannot avoid, and is timed as a subject of its own.
    subjects += [
        _Subject(floor_name(subject.name), Case(subject.case.floor, has_residual=subject.case.has_residual))
        for subject in subjects
        if series.floors and subject.case.floor is not None
    ]

    # A background thread would disturb other subjects, so its owner is open only for its own calls.
    isolated = [subject for subject in subjects if subject.case.isolated]
    others = [subject for subject in subjects if not subject.case.isolated]
    with ExitStack() as opened:
        timer = _CallTimer(transport, series)
        for subject in others:
            subject.call = opened.enter_context(subject.case.open(transport, subject.ledger, series.n))

        for turn in range(series.warmup):
            for subject in others:
                # Only a scheme with a residual needs more than one call to reach its steady state.
                if turn == 0 or subject.case.has_residual:
                    timer.call(subject, record=False)

        for turn in range(series.times):
            # Shutting down a thread can delay the next call by 40 ms, so absorb that in an untimed call.
            if isolated and turn:
                for subject in others[:1]:
                    timer.call(subject, record=False)
            for subject in others:
                timer.call(subject)
            for subject in isolated:
                with subject.case.open(transport, subject.ledger, series.n) as subject.call:
                    timer.call(subject, record=False)
                    timer.call(subject)

    timings = [_timing(transport, series, subject) for subject in others + isolated]
    return timings + [_stress_test(transport, series, name, runs) for name, runs in series.endure.items()]


def _stress_test(transport: Transport, series: Series, name: str, runs: int) -> Timing:
    """Open, call and close a scheme ``runs`` times, and return the mean time of a run."""
    start = time.perf_counter()
    for _ in range(runs):
        with series.case(name).open(transport, Ledger(), series.n) as call:
            for _ in range(_CALLS_OF_A_RUN):
                call(torch.ones(series.n))
    seconds = (time.perf_counter() - start) / runs
    return Timing(
        f"{name}, {runs} runs", series.n, transport.size, torch.get_num_threads(), seconds, ended=runs
    )


def _timing(transport: Transport, series: Series, subject: _Subject) -> Timing:
    """Summarise a subject's samples, with the bytes of the rank that sent most. Every rank must call this."""
    bytes_by_rank = np.zeros((transport.size, 2), np.int64)
    transport.allgather(np.array([subject.sent, subject.wire]), bytes_by_rank)
    calls = series.times * series.repeats
    sent, wire = (bytes_by_rank / calls).T  # each (ranks,): by the ledger, and by the network interface
    busiest = int(sent.argmax())

    seconds = float(_STATISTICS[series.statistic](subject.seconds))
    threads = torch.get_num_threads()
    timing = Timing(subject.name, series.n, transport.size, threads, seconds, round(sent[busiest]))
    if not series.wire:
        return timing
    mismatch = float(np.abs(wire / sent - 1).max()) if sent.all() else None
    return replace(timing, wire=round(wire[busiest]), off=mismatch)


def measure_all(*several: dict[str, Any]) -> list[dict[str, Any]]:
    """Measure several :class:`Series` in a worker, with dicts in and out. Every rank must call this."""
    with worker() as (transport, _):
        results = [timing for series in several for timing in measure(transport, Series(**series))]
    return [asdict(timing) for timing in results]
