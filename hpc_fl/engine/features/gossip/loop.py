"""The round loop of a gossip run, whose ranks meet only when something needs them all."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, Final

from hpc_fl.comm.runtime import StopSignals
from hpc_fl.config.barrier import barrier_reason, describe_barrier
from hpc_fl.core.telemetry.events import RoundPassed
from hpc_fl.engine.assemble import RunContext
from hpc_fl.engine.callbacks.base import Callback
from hpc_fl.engine.features.gossip.meetings import Meetings
from hpc_fl.engine.features.gossip.rounds import GossipRounds, LocalRound
from hpc_fl.engine.federation import Federation
from hpc_fl.engine.metrics import Measurement
from hpc_fl.engine.rounds.rounds import TrainedRound

_MOST_UNRECORDED: Final = 1000
"""The ranks of a gossip run meet after at most this many rounds, whose records they hold until then."""
_READS_EACH_ROUND: Final = ("after_round", "after_record", "metrics")


class GossipFederation(Federation):
    """Trains several rounds in one step of the loop, unless something needs a barrier in each."""

    rounds: GossipRounds

    def __init__(self, context: RunContext, *arguments: Any, regrouped: bool = False) -> None:
        super().__init__(context, *arguments, regrouped=regrouped)
        if context.transport.size > 1:
            self.barrier = _why_barrier(context, self.callbacks.members)

    def header_lines(self) -> dict[str, str]:
        if self.barrier == "":
            return {}
        mixers = self.rounds.exchange.mixers.values()
        measures = self.barrier is None and any(mixer.measures_step for mixer in mixers)
        exception = ", unless CHOCO measures its step size" if measures else ""
        return {"barrier": describe_barrier(self.barrier) + exception}

    @contextmanager
    def _training(self, signals: StopSignals) -> Iterator[Callable[[], TrainedRound]]:
        if self.barrier is not None:
            yield self._train_timed_round
            return
        meetings = Meetings(self._transport, signals, self.round, self._config.comm.timeout, self._clock)
        with meetings.open():
            yield partial(self._train_until_meeting, meetings, signals)

    def _train_until_meeting(self, meetings: Meetings, signals: StopSignals) -> TrainedRound:
        """Run gossip rounds until the ranks meet. Record all but the last, and return its result."""
        self.rounds.buffers.forget_mean()
        first = self.round
        local: list[LocalRound] = []
        measured: list[Measurement] = []
        failed = 0  # The rounds in a row in which all of this rank's updates were excluded.
        while True:
            with self._clock.timing("train"):
                self.callbacks.before_round(self.round)
                local.append(self.rounds.advance(self.round))
            self.round += 1
            if local[-1].counted:
                failed = 0
            elif local[-1].totals.left_out:
                failed += 1

            # All ranks know of a planned meeting. Any rank may also call an unplanned one.
            planned = self._needs_all_ranks() or len(local) == _MOST_UNRECORDED
            # Only a meeting can tell whether the other ranks' parties have failed too.
            calls = failed == self._config.max_failed_rounds or bool(self._clock.wish(signals, meetings.lag))
            with self._spans("communicate"):
                if meetings.meet_after(self.round, planned=planned, calls=calls):
                    break
            measured.append(self.records.measure())
            self._recorder.emit(RoundPassed(self.round))

        # The ranks have met, so they can sum their results of all those rounds.
        *earlier, last = self.rounds.combine(local)
        if earlier:
            self._reporter.report_late(first, earlier, measured)
        self.callbacks.after_round(self.round - 1, last.cohort, last.result)
        return last.cohort, last.result

    def _needs_all_ranks(self) -> bool:
        """Return whether the round is the last one, or is to be evaluated or saved."""
        if self._is_complete() or self.callbacks.failure() is not None:
            return True
        return self.round % self._evaluates_every == 0 or self._checkpoints.is_scheduled(self.round)


def _why_barrier(context: RunContext, callbacks: Iterable[Callback]) -> str | None:
    """Return why all ranks of a gossip run meet in every round, or None if they need not."""
    if (reason := barrier_reason(context.config)) is not None:
        return reason
    for callback in callbacks:
        round_hooks = () if callback.may_run_late else _READS_EACH_ROUND
        for hook in ("around_checkpoint", *round_hooks):
            method = getattr(callback, hook)
            # A hook that the callback overrides needs all ranks in the same round.
            if getattr(method, "__func__", None) is not getattr(Callback, hook):
                return f"the callback {type(callback).__name__} has the hook {hook}"
    if not context.world.concurrent:
        return f"{context.world.name} was started without support for threads"
    return None
