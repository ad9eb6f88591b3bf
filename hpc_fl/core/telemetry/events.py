"""The events of a run, and the recorder that passes them to every sink.

Rounds are counted from 1. In every event, ``rounds`` is the number of the last planned round.
"""

from collections.abc import Iterable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Protocol, Self, runtime_checkable


@dataclass(frozen=True, slots=True)
class RunStarted:
    """Event emitted before the first round. ``facts`` holds text such as ``{"data": "digits"}``.

    ``header`` is the short form of ``facts`` that the console shows, or None to show them all.
    ``monitor`` is the key and the sign of the score that ``evaluate.monitor`` names, if any.
    An elastic run emits the event again, with ``recovered`` set, after each change of its group.
    """

    name: str
    run_dir: Path | None
    world_size: int
    parties: int
    parameters: int
    first_round: int
    rounds: int
    facts: Mapping[str, str]
    recovered: bool = False
    header: Mapping[str, str] | None = field(default=None, metadata={"stored": False})
    monitor: tuple[str, int] | None = field(default=None, metadata={"stored": False})


@dataclass(frozen=True, slots=True)
class RoundFinished:
    """Event emitted after each round. ``metrics`` is its metrics.jsonl record: JSON types, never modified."""

    round: int
    rounds: int
    metrics: Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class RoundPassed:
    """Event emitted when rank 0 has ended a gossip round whose record follows later. It is not stored."""

    round: int


@dataclass(frozen=True, slots=True)
class PartyLeftOut:
    """Event emitted when the updates of some parties were excluded from a round."""

    round: int
    party_ids: tuple[int, ...]
    reason: str


@dataclass(frozen=True, slots=True)
class CheckpointWritten:
    """Event emitted when a checkpoint is complete on disk, with the seconds that writing it took."""

    round: int
    path: Path
    best: bool
    seconds: float


@dataclass(frozen=True, slots=True)
class Notice:
    """Event with a one-line message for the user. A warning starts with "warning: ".

    ``was_shown`` says that the user has seen the message by other means, so that it is only stored.
    """

    text: str
    was_shown: bool = field(default=False, metadata={"stored": False})


@dataclass(frozen=True, slots=True)
class RunFinished:
    """Event emitted after the last round.

    ``reason`` is "completed", "stopped by SIGTERM" or similar. ``seconds`` counts from the last start or
    resume.
    """

    reason: str
    rounds_done: int
    seconds: float
    summary: Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class StagesRan:
    """Event with the timeline of one pipeline-parallel step, as planned and as measured.

    Each task is (device, kind, micro-batch, start in seconds, end in seconds).
    """

    planned: Sequence[tuple[int, str, int, float, float]]
    measured: Sequence[tuple[int, str, int, float, float]]


Event = (
    RunStarted
    | RoundFinished
    | RoundPassed
    | PartyLeftOut
    | CheckpointWritten
    | Notice
    | StagesRan
    | RunFinished
)


class Sink(Protocol):
    """A destination for events, such as a file, the terminal or an experiment tracker."""

    def handle(self, event: Event) -> None:
        """Process one event. This is called between rounds, so it must be quick."""

    def close(self) -> None:
        """Write what is still pending and release files and threads."""


@runtime_checkable
class WatchesCrashes(Protocol):
    """A sink that records whether the run has ended with an exception."""

    def crashed(self) -> None:
        """Note the exception. This is called before the sink is closed."""


class Recorder:
    """Hands each event to every sink, in the order given. Every rank makes one, only rank 0 with sinks.

    As a context manager it closes the sinks at the end. When the block itself raised, that error is kept, and
    a failure to close is only attached to it as a note.
    """

    def __init__(self, sinks: Iterable[Sink] = ()) -> None:
        self._sinks = tuple(sinks)

    def emit(self, event: Event) -> None:
        """Hand `event` to every sink; an error of a sink is raised at once."""
        for sink in self._sinks:
            sink.handle(event)

    def close(self) -> None:
        """Close every sink, even when one fails; then raise its error."""
        with ExitStack() as closing:
            for sink in self._sinks:
                closing.callback(sink.close)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _: object, error: BaseException | None, __: object) -> None:
        for sink in self._sinks:
            if error is not None and isinstance(sink, WatchesCrashes):
                sink.crashed()
        try:
            self.close()
        except Exception as failure:
            if error is None:
                raise
            error.add_note(f"closing the telemetry failed as well: {failure}")
