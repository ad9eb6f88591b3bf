"""A clock that tells when the GPUs have finished the work queued so far, without waiting for them."""

import logging
import time
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

import torch

logger = logging.getLogger("hpc_fl")

_ORIGIN_SECONDS: Final = 0.05
"""An idle stream gets a new origin this often, because the clocks of a GPU and its host drift apart."""
_PENDING_READINGS: Final = 64
"""From this many pending readings on, each new one delivers those that are complete."""


class _Timeline:
    """One GPU's stream, whose events are timed from an origin: an earlier event with a known host time."""

    def __init__(self, gpu: torch.device) -> None:
        self.gpu = gpu
        self.stream: Any = torch.cuda.current_stream(gpu)
        self._spare_events: list[Any] = []
        self._origin = self.record()
        self._origin_time = time.perf_counter()

    def record(self) -> Any:
        """Return an event at the end of the stream."""
        if not self._spare_events:
            self._spare_events.append(torch.cuda.Event(enable_timing=True))  # type: ignore[no-untyped-call]
        event = self._spare_events.pop()
        event.record(self.stream)
        return event

    def renew_origin(self, now: float) -> None:
        """Replace an old origin. The stream must be idle, so that it reaches the new event ``now``."""
        if now - self._origin_time > _ORIGIN_SECONDS:
            self._origin.record(self.stream)
            self._origin_time = now

    def has_reached(self, event: Any) -> bool:
        """Return whether ``event`` can be timed. The origin may be on the stream of an earlier round."""
        return bool(event.query() and self._origin.query())

    def advance_to(self, event: Any, recorded_at: float) -> float:
        """Return the host time at which the stream reached ``event``, which becomes the origin."""
        reached_at: float = self._origin_time + self._origin.elapsed_time(event) / 1000
        self._spare_events.append(self._origin)
        self._origin = event
        # The true time lies between the recording and now. These bounds keep errors from adding up.
        self._origin_time = min(max(reached_at, recorded_at), time.perf_counter())
        return self._origin_time


class _Reading(NamedTuple):
    """A pending reading, with an event for each stream that was busy at ``host_time``."""

    deliver: Callable[[float], None]
    host_time: float
    events: list[tuple[_Timeline, Any]]


class GpuClock:
    """Reads the later of the host's time and the time at which each GPU's stream gets to this point.

    Readings are on the scale of ``time.perf_counter``, and are delivered in order. While the streams are
    idle, which is when the host limits the speed, a reading costs only a query of each stream.

    After a CUDA error the clock reads the host's time. It raises nothing, because it is also read while the
    exception of a failed kernel propagates. An instance serves one thread.
    """

    def __init__(self, gpus: Sequence[torch.device]) -> None:
        self._timelines = [_Timeline(gpu) for gpu in gpus]
        self._pending = deque[_Reading]()
        self._latest = 0.0

    def read(self, deliver: Callable[[float], None]) -> None:
        """Pass this point's time to ``deliver``: at once if the streams are idle, and otherwise later."""
        try:
            events = [(line, line.record()) for line in self._timelines if not line.stream.query()]
            if self._pending and (not events or len(self._pending) >= _PENDING_READINGS):
                self._deliver_complete()
            now = time.perf_counter()
            if events or self._pending:
                self._pending.append(_Reading(deliver, now, events))
                return
            for timeline in self._timelines:
                timeline.renew_origin(now)
        except RuntimeError as error:
            self._fall_back_to_host(error)
            now = time.perf_counter()
        deliver(now)

    def poll(self) -> None:
        """Deliver the readings that are complete, and from now on follow the caller's current streams."""
        try:
            self._deliver_complete()
            # Looking the stream up takes longer than a whole reading, so ``read`` does not.
            for timeline in self._timelines:
                timeline.stream = torch.cuda.current_stream(timeline.gpu)
        except RuntimeError as error:
            self._fall_back_to_host(error)

    def _deliver_complete(self) -> None:
        while self._pending:
            reading = self._pending[0]
            for timeline, event in reading.events:
                if not timeline.has_reached(event):
                    return
            for timeline, event in reading.events:
                self._latest = max(self._latest, timeline.advance_to(event, reading.host_time))
            self._deliver_oldest()

    def _deliver_oldest(self) -> None:
        reading = self._pending.popleft()
        self._latest = max(self._latest, reading.host_time)
        reading.deliver(self._latest)

    def _fall_back_to_host(self, error: RuntimeError) -> None:
        logger.debug("The phases are timed on the host from now on, after this error: %s", error)
        self._timelines = []
        while self._pending:
            self._deliver_oldest()
