"""Divides a round's time into computing, encoding, communicating and waiting.

The engine's phase ``communicate`` includes the codec's kernels, because collectives and mixers encode while
they send. The clock therefore also times the calls of the transport inside that phase.
"""

import threading
import time
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Final, cast

import numpy as np
import torch
from numpy.typing import NDArray

from hpc_fl.comm.transport import Persistent, RepeatedAllreduce, Transport
from hpc_fl.core.telemetry.spans import Spans

PARTS: Final = ("computing", "encoding", "communicating", "waiting")


class RoundClock:
    """Times the rounds of one rank. Build the run on :meth:`timed`, and then call :meth:`watch`."""

    def __init__(self) -> None:
        self._spans = Spans()
        self._gpus = list[torch.device]()
        self._thread = threading.get_ident()
        self._in_transport = 0.0
        self._has_background_exchange = False

    def timed(self, transport: Transport) -> Transport:
        """Return a transport whose calls, requests and subgroups this clock times."""
        return cast("Transport", _Timed(transport, self))

    def watch(self, spans: Spans, devices: Iterable[torch.device]) -> None:
        """Read the phases from a run's ``spans``, each of which from now on ends when its GPU work has."""
        self._spans = spans
        self._gpus = [device for device in devices if device.type == "cuda"]
        spans.end_with(self._wait_for_gpus)

    def read(self) -> tuple[float, float]:
        """Return a round's seconds of encoding and in the transport. Call it once, before ``Spans.take``."""
        exchange = self._spans("communicate").seconds
        # Of an exchange that runs beside training, the round sees only the time that is not hidden.
        in_transport = exchange if self._has_background_exchange else self._in_transport
        self._in_transport = 0.0
        self._has_background_exchange = False
        encoding = self._spans("encode").seconds + self._spans("decode").seconds + exchange - in_transport
        return encoding, in_transport

    def call(self, function: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
        """Make a call of the transport, and count its time if it belongs to the exchange."""
        exchange = self._spans("communicate")
        if exchange.is_open and threading.get_ident() == self._thread:
            self._wait_for_gpus()
            began = time.perf_counter()
            result = function(*arguments, **keywords)
            self._wait_for_gpus()
            self._in_transport += time.perf_counter() - began
        else:
            result = function(*arguments, **keywords)
            self._has_background_exchange |= exchange.is_open

        # Later calls on the result must be timed too. These two types are named tuples of functions.
        if isinstance(result, Persistent | RepeatedAllreduce):
            return type(result)(*(partial(self.call, method) for method in result))
        is_request_or_group = hasattr(result, "wait") or hasattr(result, "isend")
        return _Timed(result, self) if is_request_or_group else result

    def _wait_for_gpus(self) -> None:
        # Waiting for the whole device would include NCCL's receives, whose sends may not have started.
        for gpu in self._gpus:
            torch.cuda.current_stream(gpu).synchronize()


class _Timed:
    """A transport or a request whose methods are called through a clock."""

    sleeps_while_waiting = True
    """Makes the dense collectives wait in ``wait``. The clock would not see their sleeps between polls."""

    def __init__(self, inner: object, clock: RoundClock) -> None:
        self._inner = inner
        self._clock = clock

    def __getattr__(self, name: str) -> Any:
        value = getattr(self._inner, name)
        return partial(self._clock.call, value) if callable(value) else value


def divide_round(by_rank: NDArray[np.float64]) -> dict[str, float]:
    """Return the seconds of :data:`PARTS` for the mean rank, which add up to the slowest rank's round.

    Args:
        by_rank: Each rank's seconds for the round and its :meth:`RoundClock.read`, of shape (ranks, 3).
    """
    round_seconds, encoding, in_transport = by_rank.T
    computing = float((round_seconds - encoding - in_transport).mean())
    # The last rank to arrive waits for no other, so the others' extra time in the transport is waiting.
    communicating = float(in_transport.min())
    waiting = float((in_transport - communicating).mean() + (round_seconds.max() - round_seconds).mean())
    return dict(zip(PARTS, (computing, float(encoding.mean()), communicating, waiting), strict=True))
