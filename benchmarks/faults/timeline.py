"""The progress of a run over time, from which the time lost to a fault follows in one way for all systems."""

from collections.abc import Callable
from itertools import pairwise
from statistics import median
from typing import Final

from benchmarks.faults.forks import Forks

LIMIT: Final = 120.0
"""The seconds without the expected progress after which a timed run has failed."""
_ROUNDS_BEFORE: Final = 10
_ROUNDS_AFTER: Final = 3
"""A round that was nearly done may still finish after a fault, so the measurement spans some more."""


class Timeline:
    """The times at which a run first completed its rounds. A repeated round is no progress."""

    def __init__(self) -> None:
        self._points: list[tuple[int, float]] = []  # (round, time of its completion), ascending

    @property
    def round(self) -> int:
        """The highest completed round."""
        return self._points[-1][0] if self._points else 0

    def add(self, round_: int, time: float) -> None:
        """Note that a round was completed at ``time``. Rounds may be left out."""
        if round_ > self.round:
            self._points.append((round_, time))

    def round_seconds(self) -> float:
        """Return the median time of a round."""
        return median(
            (end - start) / (last - first) for (first, start), (last, end) in pairwise(self._points)
        )

    def lost_since(self, round_: int) -> float:
        """Return how much longer the rounds after ``round_`` took than as many median rounds."""
        points_since = (point for point in self._points if point[0] >= round_)
        (first_round, start), *_, (last_round, end) = points_since
        return end - start - (last_round - first_round) * self.round_seconds()


def time_lost(
    forks: Forks,
    timeline: Timeline,
    strike: Callable[[], object],
    phase: float,
    poll: Callable[[], object] = bool,
) -> float:
    """Let a run settle, inject a fault, and return the seconds that the run lost.

    The loss is the time of the rounds that follow the fault, less the time of as many median rounds.

    Args:
        forks: The run's processes.
        timeline: The run's progress, which the processes' reports or ``poll`` update.
        strike: Injects the fault.
        phase: The moment within a round at which to call ``strike``, from 0 to 1.
        poll: Updates ``timeline`` for a run that sends no reports, and is called regularly while waiting. The
            default, ``bool``, serves as a function that does nothing.

    Raises:
        StalledError: If the run makes no progress.
    """

    def advance(rounds: int) -> None:
        """Wait until the run has completed this many more rounds."""
        wanted = timeline.round + rounds

        def reached() -> bool:
            poll()
            return timeline.round >= wanted

        if not forks.wait(reached, LIMIT):
            raise forks.stalled(f"round {wanted} was not completed within {LIMIT:g} s")

    # The first wait covers the run's start, and brings a stale timeline up to date. Only then are the
    # undisturbed rounds counted, which give the median time of a round.
    advance(1)
    advance(_ROUNDS_BEFORE)

    # A round has just ended, so this pause leads to the wanted moment within the next one.
    forks.pause(phase * timeline.round_seconds())
    poll()  # A further round may have ended during the pause.
    last_undisturbed_round = timeline.round

    strike()
    advance(_ROUNDS_AFTER)
    return timeline.lost_since(last_undisturbed_round)
