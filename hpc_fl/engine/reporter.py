"""The record step of the round loop: gathers the ranks' measurements, and emits them with their notices."""

from collections.abc import Callable, Sequence
from typing import Any

from hpc_fl.core.telemetry.events import Notice, Recorder, RoundFinished
from hpc_fl.engine.advice.notices import (
    AttributeWatch,
    EvaluationWatch,
    gather_causes,
    logit_warnings,
    round_notices,
)
from hpc_fl.engine.assemble import RunContext
from hpc_fl.engine.callbacks.base import Callback
from hpc_fl.engine.metrics import Measurement, RoundRecords
from hpc_fl.engine.rounds import Rounds
from hpc_fl.engine.rounds.rounds import FinishedRound
from hpc_fl.training.evaluation.evaluate import Scores


class RoundReporter:
    """Emits one record for each round on rank 0. Every rank must make the same calls.

    Args:
        context: The run's objects on this rank.
        rounds: Supplies the warnings that training has raised.
        callbacks: Add their own entries to a record.
        records: Measures this rank, and gathers all ranks' measurements.
        recorder: Receives the events.
        last_round: Returns the number of rounds after which the run ends.
        regrouped: Whether an elastic run continues after a change of its group.
    """

    def __init__(
        self,
        context: RunContext,
        rounds: Rounds,
        callbacks: Callback,
        records: RoundRecords,
        recorder: Recorder,
        *,
        last_round: Callable[[], int],
        regrouped: bool,
    ) -> None:
        self._config = context.config
        self._transport = context.world
        self._scores_logits = not context.work.loss.scores_probabilities
        self._rounds = rounds
        self._callbacks = callbacks
        self._records = records
        self._recorder = recorder
        self._last_round = last_round
        of_features = (
            feature.make_watch(context.config, regrouped=regrouped) for feature in context.features
        )
        of_all_runs = EvaluationWatch(context.config), AttributeWatch(context.buffers.attributes)
        self._watches = *filter(None, of_features), *of_all_runs

    def report(
        self, rounds_done: int, finished: FinishedRound, scores: Scores | None, *, is_last: bool
    ) -> None:
        """Record the round that has just ended."""
        measurement = self._records.measure()
        (record,) = self._records.gather(
            rounds_done, [(finished.cohort, finished.result, measurement)], scores
        )
        if is_last and scores is not None and self._scores_logits:
            self._rounds.warnings += logit_warnings(self._transport, scores, is_local=self._config.data.local)
        self._emit(rounds_done, finished, measurement, record, is_newest=True)

    def report_late(
        self, first: int, rounds: Sequence[FinishedRound], measurements: Sequence[Measurement]
    ) -> None:
        """Tell the callbacks about the gossip ``rounds`` from number ``first`` on, and record them."""
        measured = [
            (finished.cohort, finished.result, measurement)
            for finished, measurement in zip(rounds, measurements, strict=True)
        ]
        records = self._records.gather(first + len(rounds), measured, None)
        for round_, (finished, measurement, record) in enumerate(
            zip(rounds, measurements, records, strict=True), first
        ):
            self._callbacks.after_round(round_, finished.cohort, finished.result)
            self._emit(round_ + 1, finished, measurement, record, is_newest=False)

    def _emit(
        self,
        rounds_done: int,
        finished: FinishedRound,
        measurement: Measurement,
        record: dict[str, Any] | None,
        *,
        is_newest: bool,
    ) -> None:
        """Complete the ``record``, which only rank 0 has, and emit it with its notices."""
        self._callbacks.after_record(rounds_done, measurement.sent)
        causes = gather_causes(self._transport, finished.causes) if finished.result.left_out else {}
        if record is None:
            return

        for name, value in finished.measured.items():
            record.setdefault(name, value)  # A strategy's own names must not replace standard entries.
        record |= self._callbacks.metrics()
        # Rounds that are recorded late came before the one that reached the target.
        if is_newest and (reached := self._callbacks.stop_reason()) is not None:
            record["reached"] = reached

        while self._rounds.warnings:
            text = self._rounds.warnings.pop(0)
            self._rounds.emitted_warnings.add(text)
            self._recorder.emit(Notice(f"warning: {text}"))
        watched = [notice for watch in self._watches for notice in watch.notices(record)]
        for notice in (*round_notices(rounds_done, finished.cohort, finished.result, causes), *watched):
            self._recorder.emit(notice)
        self._recorder.emit(RoundFinished(rounds_done, self._last_round(), record))
