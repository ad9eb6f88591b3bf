"""Decides between rounds whether the run writes a timed checkpoint or stops.

These decisions rest on clocks and signals, which differ between ranks. Each rank therefore says what it
wants, and all follow the most urgent wish.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from enum import IntEnum
from math import inf
from typing import Final, Literal

import numpy as np

from hpc_fl.comm.gate import declare
from hpc_fl.comm.gate.kinds.control import CLOCK_WISHES
from hpc_fl.comm.launch.time_limit import TimeLimit
from hpc_fl.comm.runtime import StopSignals
from hpc_fl.comm.transport import Transport

OTHER_RANK: Final = "a signal to another rank"
"""The reason for a stop on the ranks that were not asked to stop themselves."""
TIME_LIMIT: Final = "the job's time limit"
"""The reason for a stop before a round that would not end in time."""

_INTERVAL: Final = 300.0
_CHECKPOINT_SHARE: Final = 0.05
"""By default, a timed checkpoint follows after ``_INTERVAL`` seconds, or takes this share of the time."""
_REMEMBERED: Final = 3
"""A phase is expected to take as long as the longest of its last three times."""
_HEADROOM: Final = 1.1
_CLOSING_SECONDS: Final = 15.0
"""The time that a job needs after its last checkpoint. ``job.sh`` ends the ranks 10 s before the limit."""
_LEAD_SHARE: Final = 0.25
_LEAST_LEAD_SECONDS, _MOST_LEAD_SECONDS = 0.25, 30.0
"""A gossip rank may lead by this share of the interval, which delays a checkpoint or a stop as much."""

Phase = Literal["train", "evaluate", "checkpoint"]


class Due(IntEnum):
    """The actions before the next round, in rising urgency. All but the first write a checkpoint."""

    NOTHING = 0
    CHECKPOINT = 1
    OUT_OF_TIME = 2
    SIGNAL = 3

    def stop_reason(self, signals: StopSignals) -> str | None:
        """Return why the run stops, or None if it continues."""
        if self is Due.SIGNAL:
            return signals.requested or OTHER_RANK
        return TIME_LIMIT if self is Due.OUT_OF_TIME else None


class RoundClock:
    """Times the phases of the rounds, and tells what is due.

    A job always tries its first round, because an earlier job's times may be those of other hardware.

    Args:
        transport: All ranks of the run.
        interval: The value of ``checkpoint.seconds``.
        now: Returns the time in seconds.
    """

    def __init__(
        self,
        transport: Transport,
        interval: float | Literal["auto"] | None,
        now: Callable[[], float] = time.monotonic,
    ) -> None:
        self._transport = declare(transport, CLOCK_WISHES)
        self._interval = interval
        self._now = now
        self._limit = TimeLimit()
        self._saved_at = now()
        phases: tuple[Phase, ...] = "train", "evaluate", "checkpoint"
        self._seconds = {phase: deque([0.0], maxlen=_REMEMBERED) for phase in phases}
        self._trains_since = inf

    @contextmanager
    def timing(self, phase: Phase) -> Iterator[None]:
        """Measure one phase of a round. A checkpoint also restarts the interval."""
        began = self._now()
        self._trains_since = began if phase == "train" else inf
        yield
        self._seconds[phase].append(self._now() - began)
        self._trains_since = inf
        if phase == "checkpoint":
            self._saved_at = self._now()

    def due(self, signals: StopSignals) -> Due:
        """Return the most urgent wish of any rank. Every rank must call this."""
        wish = np.array([self.wish(signals)], np.int64)
        if self._transport.size > 1:
            self._transport.allreduce(wish, "max")
        return Due(int(wish[0]))

    def wish(self, signals: StopSignals, lag: int = 0) -> Due:
        """Return what this rank wants, if it has ``lag`` rounds to train before the ranks can meet."""
        if signals.requested is not None:
            return Due.SIGNAL
        # A round is only kept if its evaluation and a checkpoint fit in as well.
        next_round = sum(map(max, self._seconds.values())) + lag * max(self._seconds["train"])
        next_round += max(self._seconds["checkpoint"])  # A busy file system may take twice as long.
        if not self._limit.allows(_HEADROOM * next_round + _CLOSING_SECONDS):
            return Due.OUT_OF_TIME
        return Due.CHECKPOINT if self._now() - self._saved_at >= self._seconds_apart() else Due.NOTHING

    def has_time_for(self, rounds: float) -> bool:
        """Return whether the job lasts for so many more rounds and a checkpoint (collective)."""
        a_round = max(self._seconds["train"]) + max(self._seconds["evaluate"])
        seconds = rounds * a_round + 2 * max(self._seconds["checkpoint"])
        is_late = np.array([not self._limit.allows(_HEADROOM * seconds + _CLOSING_SECONDS)], np.int64)
        if self._transport.size > 1:
            self._transport.allreduce(is_late, "max")
        return not is_late[0]

    @property
    def lead_seconds(self) -> float:
        """The time that a gossip rank may need to catch up with the furthest one."""
        return min(max(_LEAD_SHARE * self._seconds_apart(), _LEAST_LEAD_SECONDS), _MOST_LEAD_SECONDS)

    def allowed_lead(self) -> int:
        """Return the rounds that this rank trains in :attr:`lead_seconds`, at least 1. Any thread may ask."""
        if not (longest := max(self._seconds["train"].copy())):  # No round has been timed yet.
            return 1
        # The round in progress counts too, once it has taken longer than the timed ones.
        return max(1, int(self.lead_seconds / max(longest, self._now() - self._trains_since)))

    def _seconds_apart(self) -> float:
        """Return the seconds from one timed checkpoint to the next, which are infinite without any."""
        if self._interval == "auto":
            return max(_INTERVAL, self._seconds["checkpoint"][-1] / _CHECKPOINT_SHARE)
        return inf if self._interval is None else self._interval
