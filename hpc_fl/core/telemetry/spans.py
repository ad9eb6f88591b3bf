"""Timers for the phases of a round on one rank, and their timeline in the Chrome trace format."""

import json
import time
from array import array
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, Final, Protocol

from hpc_fl.errors import HpcFlError

PHASES: Final = ("train", "encode", "communicate", "decode", "evaluate", "checkpoint")


class Trace:
    """The timeline of one rank's spans, for chrome://tracing and https://ui.perfetto.dev.

    Spans stay in memory (18 bytes each) until :meth:`write`. Times come from ``time.perf_counter`` plus a
    wall-clock origin, so ranks of one host share a time axis. Across hosts, the axis is as accurate as their
    clocks.
    """

    def __init__(self, rank: int) -> None:
        self.rank = rank
        self._origin = time.time() - time.perf_counter()
        self._ids: dict[str, int] = {}
        self._names = array("H")
        self._starts = array("d")
        self._durations = array("d")

    def __len__(self) -> int:
        return len(self._starts)

    def add(self, name: str, start_seconds: float, duration_seconds: float) -> None:
        """Add a span; `start_seconds` is a reading of `time.perf_counter`."""
        self._names.append(self._ids.setdefault(name, len(self._ids)))
        self._starts.append(start_seconds)
        self._durations.append(duration_seconds)

    def extend(self, other: "Trace") -> None:
        """Add the spans of another trace of this process."""
        names = list(other._ids)
        for name, start, duration in zip(other._names, other._starts, other._durations, strict=True):
            self.add(names[name], start, duration)

    def write(self, path: Path) -> None:
        """Write the spans as trace events in JSON (pid is the rank, times in microseconds since 1970)."""
        names = list(self._ids)
        # "ph" is an event's type: "M" for metadata, and "X" for a span with a duration.
        label = {"ph": "M", "pid": self.rank}
        events: list[dict[str, Any]] = [
            label | {"name": "process_name", "args": {"name": f"rank {self.rank}"}},
            label | {"name": "process_sort_index", "args": {"sort_index": self.rank}},
        ]
        for name, start, duration in zip(self._names, self._starts, self._durations, strict=True):
            times = {"ts": (self._origin + start) * 1e6, "dur": duration * 1e6}
            events.append({"name": names[name], "ph": "X", "pid": self.rank, "tid": 0, **times})
        _write_events(path, events)

    @staticmethod
    def merge(paths: Sequence[Path], out: Path) -> None:
        """Write the traces of all ranks as one file whose time axis begins at the earliest span.

        Only one rank calls it, after all have written. Raises HpcFlError when a file is missing or is no
        trace.
        """
        events = [event for path in paths for event in _read_events(path)]
        timed = [event for event in events if "ts" in event]
        origin = min((event["ts"] for event in timed), default=0.0)
        for event in timed:
            event["ts"] -= origin
        _write_events(out, events)


def _write_events(path: Path, events: Sequence[dict[str, Any]]) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps({"displayTimeUnit": "ms", "traceEvents": events}), encoding="utf-8")


def _read_events(path: Path) -> list[dict[str, Any]]:
    try:
        events: list[dict[str, Any]] = json.loads(path.read_text(encoding="utf-8"))["traceEvents"]
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise HpcFlError(f"{path} is not a trace ({error}); merge the files that Trace.write made") from error
    return events


class Clock(Protocol):
    """The source of the spans' times, on the scale of ``time.perf_counter``."""

    def read(self, deliver: Callable[[float], None]) -> None:
        """Pass the time of this point to ``deliver``, now or later. Readings are delivered in order."""

    def poll(self) -> None:
        """Deliver the readings whose times have become known."""


class _HostClock:
    def read(self, deliver: Callable[[float], None]) -> None:
        deliver(time.perf_counter())

    def poll(self) -> None:
        pass


class Span:
    """A reusable, re-entrant context manager that accumulates the time of one phase."""

    __slots__ = ("_depth", "_start", "_trace", "before_end", "clock", "name", "seconds")

    def __init__(self, name: str, trace: Trace | None, clock: Clock) -> None:
        self.name = name
        self.seconds = 0.0
        self.clock = clock
        self._trace = trace
        self._depth = 0
        self._start = 0.0
        self.before_end: Callable[[], None] | None = None

    @property
    def is_open(self) -> bool:
        """Whether the phase is running."""
        return self._depth > 0

    def __enter__(self) -> None:
        if self._depth == 0:
            self.clock.read(self._began_at)
        self._depth += 1

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        self._depth -= 1
        if self._depth == 0:
            # After a CUDA error, a wait would raise another one.
            if self.before_end is not None and error_type is None:
                self.before_end()
            self.clock.read(self._ended_at)

    def _began_at(self, start: float) -> None:
        self._start = start

    def _ended_at(self, end: float) -> None:
        duration = end - self._start
        self.seconds += duration
        if self._trace is not None:
            self._trace.add(self.name, self._start, duration)


class Spans:
    """Phase timer: ``with spans("train"): ...`` adds the block's wall time to that phase.

    Spans of different names may be nested, and the outer one includes the inner one's time. A name nested in
    itself is counted once. An instance serves one thread.

    Args:
        trace: A timeline to which every span is added as well.
    """

    __slots__ = ("_clock", "_spans", "_trace")

    def __init__(self, trace: Trace | None = None) -> None:
        self._trace = trace
        self._clock: Clock = _HostClock()
        self._spans = {name: Span(name, trace, self._clock) for name in PHASES}

    def __call__(self, phase: str) -> Span:
        """Return the context manager of `phase`; names outside PHASES are allowed."""
        span = self._spans.get(phase)
        if span is None:
            span = self._spans[phase] = Span(phase, self._trace, self._clock)
        return span

    def use_clock(self, clock: Clock) -> None:
        """Time the spans by ``clock``, such as a ``GpuClock``. The old clock's pending spans are dropped."""
        self._clock = clock
        for span in self._spans.values():
            span.clock = clock

    def end_with(self, wait: Callable[[], None]) -> None:
        """Call ``wait`` before each of ``PHASES`` ends, and time the spans on the host.

        A benchmark waits for the GPUs in this way, so that it can compare the phases with its own timers.
        """
        self.use_clock(_HostClock())
        for name in PHASES:
            self._spans[name].before_end = wait

    def each[T](self, phase: str, items: Iterable[T]) -> Iterator[T]:
        """Yield ``items``, charging the time to produce each one to ``phase``. No item may be None."""
        iterator = iter(items)
        while True:
            with self(phase):
                item = next(iterator, None)
            if item is None:
                return
            yield item
            del item  # its memory is free before the next one is made

    def take(self) -> dict[str, float]:
        """Return the seconds per phase since the last call, and reset the timers.

        Every name in ``PHASES`` is present, in that order (0.0 if unused), so that ranks can reduce the
        values as one vector. Other names follow. A span that is still open is counted when it ends, and one
        whose work is still queued on a GPU by the first call after that work. This never waits.
        """
        self._clock.poll()
        seconds = {name: span.seconds for name, span in self._spans.items()}
        for span in self._spans.values():
            span.seconds = 0.0
        return seconds
