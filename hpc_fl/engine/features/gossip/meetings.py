"""Lets the ranks of a gossip run be in different rounds, and brings them to one round when that is needed.

Rounds that evaluate or write a scheduled checkpoint are meetings that every rank knows in advance. For a stop
signal or a timed checkpoint, one rank has to call a meeting while the others train or wait for neighbours.
A thread of each rank therefore polls the other ranks' threads::

    until a rank calls:   allreduce(does this rank call?, its round, the last round that it lets others begin)
    then:                 hold back this rank's next decision
                          meeting = allreduce(the first round after which this rank can still meet, "max")

The meeting follows the furthest round that any rank has begun, or the next. It decides nothing itself: the
ranks then ask the :class:`RoundClock` what is due, as they do after any round with a barrier.

The slowest rank must catch up before a meeting. A rank therefore pauses once it leads by more rounds than
another rank's clock allows. Nothing else would hold it back under AD-PSGD, and little on a wide graph.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

import numpy as np

from hpc_fl.collectives.dense.algorithm import keep_alive_on_error
from hpc_fl.comm.gate import declare
from hpc_fl.comm.gate.kinds.control import CLOCK_WISHES
from hpc_fl.comm.runtime import StopSignals
from hpc_fl.comm.transport import Transport
from hpc_fl.engine.round_clock import RoundClock
from hpc_fl.errors import TransportError, TransportTimeout

_IDLE_SECONDS: Final = 0.1
"""The pause between two polls. A rank that calls a meeting waits about this long for the others' answer."""
_PROGRESS_SECONDS: Final = 0.01
_POLLS_PER_LEAD: Final = 10
"""A short lead needs more polls, which tell the other ranks that one has slowed down."""


class Meetings:
    """Tells a rank after which round all ranks meet. Every rank must build one, and enter :meth:`open`.

    Args:
        transport: All ranks of the run. It must allow threads.
        signals: This rank calls a meeting as soon as it has received one.
        rounds_done: The number of rounds that all ranks have completed.
        timeout: The value of ``comm.timeout``.
        clock: Times this rank's rounds, and so limits the other ranks' lead.
    """

    def __init__(
        self,
        transport: Transport,
        signals: StopSignals,
        rounds_done: int,
        timeout: float | None,
        clock: RoundClock | None = None,
    ) -> None:
        self._transport = declare(transport, CLOCK_WISHES)
        self._signals = signals
        self._timeout = timeout
        self._changed = threading.Condition()
        self._wake = threading.Event()
        self._undecided = self._furthest = self._slowest = rounds_done + 1
        """The first round after which this rank can still meet, and the latest and earliest of all ranks."""
        self._clock = clock or RoundClock(transport, None)
        self._horizon = self._undecided + 1
        """The last round that a rank may begin."""
        self._called = 0
        """The round of the last meeting that a rank has called."""
        self._calls = False  # This rank waits for the meeting that it has called to be fixed.
        self._holds_back = False  # The ranks are fixing a meeting's round, so no decision may be taken.
        self._closes = False  # This rank has finished, and polls only until all others have.
        self._abandons = False  # The thread must end without waiting for the other ranks.
        self._error: BaseException | None = None

    @contextmanager
    def open(self) -> Iterator[None]:
        """Poll the other ranks inside the context. After an error, leave it without waiting for them."""
        polls = self._transport.dup()
        thread = threading.Thread(target=self._serve, args=(polls,), name="hpc_fl meetings", daemon=True)
        thread.start()
        try:
            yield
            self._closes = True
            self._wake.set()
            thread.join(self._timeout)
        finally:
            self._abandons = True
            self._wake.set()
            thread.join()
        if self._error is not None:
            raise self._error
        polls.close()

    @property
    def lag(self) -> int:
        """The number of rounds by which the furthest rank was ahead of this one at the last poll."""
        return max(0, self._furthest - self._undecided)

    def meet_after(self, rounds_done: int, *, planned: bool, calls: bool) -> bool:
        """Return whether all ranks meet after the round that this rank has just completed.

        The call waits while this rank is too far ahead to begin another round.

        Args:
            rounds_done: The number of rounds that this rank has completed.
            planned: Whether every rank knows by itself that it meets the others after this round.
            calls: Whether this rank wants a meeting as early as possible.
        """
        with self._changed:
            self._calls = calls and not planned and self._called < rounds_done
            if self._calls:
                self._wake.set()
            slowest = self._slowest
            # The timeout starts again whenever the slowest rank has completed a round.
            while not self._changed.wait_for(lambda: self._may_decide(rounds_done, planned), self._timeout):
                if self._slowest == slowest:
                    raise TransportTimeout(
                        f"another rank has not answered or ended its round within {self._timeout} s"
                    )
                slowest = self._slowest
            if self._error is not None:
                raise self._error
            self._undecided = rounds_done + 1
            meets = planned or self._called == rounds_done
        if meets and self._timeout is not None:
            self._await_slowest()
        return meets

    def _may_decide(self, rounds_done: int, planned: bool) -> bool:
        """Return whether :meth:`meet_after` can stop waiting. The caller holds the lock."""
        # The limit on the lead does not hold back a rank that is at a meeting, or on its way to one.
        may_proceed = planned or rounds_done <= self._called or rounds_done < self._horizon
        return self._error is not None or (may_proceed and not (self._calls or self._holds_back))

    def _await_slowest(self) -> None:
        """Wait for all ranks. The slowest may be many rounds behind, and gets the time limit for each."""
        token = np.zeros(1, np.int64)
        arrival = self._transport.iallreduce(token)
        with keep_alive_on_error(token, arrival):
            while True:
                slowest = self._slowest
                try:
                    return arrival.wait()
                except TransportTimeout:
                    if self._slowest == slowest:
                        raise

    def _serve(self, polls: Transport) -> None:
        try:
            while self._poll(polls):
                idle = min(_IDLE_SECONDS, self._clock.lead_seconds / _POLLS_PER_LEAD)
                self._wake.wait(_PROGRESS_SECONDS if self._closes else idle)
                self._wake.clear()
        except BaseException as error:
            with self._changed:
                self._error = error
                self._changed.notify_all()

    def _poll(self, polls: Transport) -> bool:
        """Learn whether any rank calls a meeting, and fix its round. Return whether any rank still trains."""
        with self._changed:
            # A signal calls a meeting, unless one is already ahead of this rank.
            is_signalled = self._signals.requested is not None and self._called < self._undecided
            # The maximum of negated values gives their minimum.
            status = self._calls or is_signalled, not self._closes, self._undecided, -self._undecided
            horizon = self._undecided + self._clock.allowed_lead()
        is_called, is_open, self._furthest, minus_slowest, minus_horizon = self._maxima(
            polls, *status, -horizon
        )
        with self._changed:
            self._slowest = -minus_slowest
            self._horizon = -minus_horizon
            self._changed.notify_all()

        if is_called:
            with self._changed:
                self._holds_back = True
                undecided = self._undecided
            # An earlier call stands until every rank has reached its round: some may have already.
            ahead = self._called if self._called >= undecided else 0
            called, pending = self._maxima(polls, undecided, ahead)
            with self._changed:
                self._called = pending or called
                self._calls = self._holds_back = False
                self._changed.notify_all()
        return bool(is_open)

    def _maxima(self, polls: Transport, *values: int) -> list[int]:
        """Return the maxima over all ranks. This sleeps between tests, so that training keeps the core."""
        buffer = np.array(values, np.int64)
        request = polls.iallreduce(buffer, "max")
        with keep_alive_on_error(buffer, request):
            while not request.done():
                if self._abandons:
                    raise TransportError("the other ranks have not ended their rounds")
                self._wake.wait(_PROGRESS_SECONDS)
                self._wake.clear()
        return [int(value) for value in buffer]
