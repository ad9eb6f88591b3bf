"""The progress display: a bar on a terminal or plain lines in a log, and a summary table at the end."""

import os
import sys
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

from hpc_fl.core import activity
from hpc_fl.core.telemetry import events
from hpc_fl.core.telemetry.heartbeat import Heartbeat
from hpc_fl.core.telemetry.jsonl import JsonlFile
from hpc_fl.core.telemetry.messages import (
    describe_checkpoint,
    describe_exclusion,
    describe_recovery,
    start_rows,
)
from hpc_fl.core.telemetry.totals import Monitored, Totals, outcome_table
from hpc_fl.core.telemetry.units import format_bytes, format_clock, format_seconds, terminal
from hpc_fl.errors import escape_controls

if TYPE_CHECKING:
    from rich.console import Console
    from rich.progress import Progress
    from rich.table import Table


class PlainView:
    """Prints one line per update, for log files and terminals without cursor control."""

    interval = 1.0
    """The minimum number of seconds between two calls of :meth:`show`."""
    pulse = 30.0
    """The seconds between two calls of :meth:`show_running`."""

    def __init__(self, console: "Console") -> None:
        self._console = console

    def show(self, number: int, rounds: int, texts: Sequence[str]) -> None:
        """Print the status ``texts`` after round ``number`` of ``rounds``."""
        self.line("  ".join([f"round {number:>{len(str(rounds))}}/{rounds}", *texts]))

    def show_running(self, number: int, rounds: int, status: str) -> None:
        """Print the ``status`` of the round ``number``, which has not ended yet."""
        self.line(f"  in round {number}/{rounds} {status}")

    def line(self, text: str) -> None:
        """Print permanent text, without wrapping, above any progress bar."""
        self._console.print(escape_controls(text), markup=False, highlight=False, soft_wrap=True)

    def table(self, table: "Table") -> None:
        """Stop any progress bar and print the summary table."""
        self.stop()
        self._console.print(table)

    def stop(self) -> None:
        """Stop updating the display in place. Plain lines need no clean-up."""


class LiveView(PlainView):
    """A bar in the last line of a terminal; other lines scroll by above it."""

    interval = 0.1
    pulse = 1.0
    _progress: "Progress | None" = None
    _texts: Sequence[str] = ()

    def show(self, number: int, rounds: int, texts: Sequence[str]) -> None:
        """Draw the bar."""
        if self._progress is None:
            self._progress = self._start(rounds)
        self._progress.update(self._progress.task_ids[0], completed=number, status="  ".join(texts))
        self._progress.refresh()
        self._texts = texts

    def show_running(self, number: int, rounds: int, status: str) -> None:
        """Draw the bar with the ``status`` before the last round's texts."""
        texts = self._texts
        self.show(number - 1, rounds, [f"next {status}", *texts])
        self._texts = texts

    def stop(self) -> None:
        """Stop updating the progress bar, and leave it as last drawn."""
        if self._progress is not None:
            self._progress.stop()
            self._progress = None

    def _start(self, rounds: int) -> "Progress":
        from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn

        status = TextColumn("{task.fields[status]}", markup=False)
        columns = TextColumn("round"), MofNCompleteColumn(), BarColumn(bar_width=12), status
        # Refresh manually: a refresh thread would interrupt training ten times a second.
        progress = Progress(*columns, console=self._console, auto_refresh=False)
        progress.add_task("", total=rounds, status="")
        progress.start()
        # Keep the cursor visible, because a job that MPI aborts cannot restore it.
        self._console.show_cursor(True)
        return progress


def choose_view(console: "Console | None", live: bool | None) -> PlainView:
    """Return a progress bar for a terminal, and plain lines otherwise.

    Args:
        console: The output. None is standard output.
        live: Force the bar (True) or lines (False). None follows HPC_FL_LIVE, then the kind of output.
    """
    if live is None and (requested := os.environ.get("HPC_FL_LIVE")) is not None:
        live = requested == "1"
    elif live is None and console is not None:
        live = console.is_terminal
    elif live is None:
        live = os.environ.get("TERM") != "dumb" and _terminal_width() > 0
    if live:
        return LiveView(console or terminal(force_terminal=True))
    return PlainView(console or terminal(force_terminal=False, color_system=None, width=100))


def _terminal_width() -> int:
    """Return the width of standard output in columns, or 0 if it is not a terminal."""
    try:
        return os.get_terminal_size(sys.stdout.fileno()).columns
    except OSError, ValueError, AttributeError:
        return 0


class ProgressSink:
    """A sink that displays a run's progress. Only one rank creates it.

    mpirun gives its ranks a terminal of zero width even if its output goes to a file, so such a terminal
    counts as a file. A launcher on a real terminal sets HPC_FL_LIVE=1, and COLUMNS to the width.
    HPC_FL_LIVE=0 forces lines.

    A round that takes long also shows which of this rank's parties trains, and at which step.

    Args:
        console: The output. None is standard output.
        live: True redraws a bar up to ten times a second. False prints at most one round a second, but always
            the first and last round and all other events. None chooses the bar on a terminal.
        clock: Returns the time in seconds.
    """

    def __init__(
        self,
        console: "Console | None" = None,
        *,
        live: bool | None = None,
        clock: Callable[[], float] = time.perf_counter,
    ) -> None:
        self._view = choose_view(console, live)
        self._clock = clock
        self._totals = Totals()
        self._started: events.RunStarted | None = None
        self._shown = self._passed = 0  # the last round that was displayed, and the last that has ended
        self._next_show = float("-inf")
        self._latest: events.RoundFinished | None = None
        self._origin: tuple[float, int] | None = None  # the time and number of the first round that ended
        self._heartbeat: Heartbeat | None = None
        self._drawing = threading.Lock()

    def handle(self, event: events.Event) -> None:
        """Display one event. Rounds are rate-limited, but always added to the totals."""
        if isinstance(event, events.RunStarted | events.RunFinished):
            self._stop_heartbeat()
        with self._drawing:
            self._display(event)
        if isinstance(event, events.RunStarted):
            self._heartbeat = Heartbeat(self._show_running, self._view.pulse)
        elif (
            isinstance(event, events.RoundFinished | events.RoundPassed | events.CheckpointWritten)
            and self._heartbeat
        ):
            self._heartbeat.restart()

    def _stop_heartbeat(self) -> None:
        if self._heartbeat is not None:
            self._heartbeat.stop()
            self._heartbeat = None

    def _show_running(self, seconds: float) -> None:
        with self._drawing:
            assert self._started is not None
            number = max(self._started.first_round, self._passed + 1)
            if number <= self._started.rounds:
                doing = str(activity.TRAINING) or "exchanging, evaluating or waiting for other ranks"
                self._view.show_running(number, self._started.rounds, f"for {format_clock(seconds)}: {doing}")

    def _display(self, event: events.Event) -> None:
        match event:
            case events.RoundFinished():
                self._round_finished(event)
            case events.RoundPassed():
                assert self._started is not None
                self._show_in_time(events.RoundFinished(event.round, self._started.rounds, {}))
            case events.RunStarted():
                self._started = event
                self._passed = 0
                if event.monitor is not None:
                    self._totals.monitored = Monitored(*event.monitor)
                self._view.line(describe_recovery(event) if event.recovered else _start_table(event))
            case events.RunFinished():
                if self._latest is not None and self._latest.round != self._shown:
                    self._show(self._latest, self._clock())
                self._view.table(self._outcome(event))
            case events.PartyLeftOut():
                self._view.line(describe_exclusion(event))
            case events.CheckpointWritten():
                self._view.line(describe_checkpoint(event))
            case events.Notice(text, was_shown=False):
                self._view.line(text)

    def close(self) -> None:
        """Leave the terminal as it was; closing twice is allowed."""
        self._stop_heartbeat()
        self._view.stop()

    def _outcome(self, finished: events.RunFinished) -> "Table":
        """Return the final table. Its best rounds come from all records, and after a recovery all rows do."""
        started = self._started
        if started is None or started.run_dir is None or not (started.recovered or started.first_round > 1):
            return outcome_table(finished, started, self._totals)
        totals = Totals(monitored=self._totals.monitored)
        seconds = finished.seconds
        for record in JsonlFile(started.run_dir / "metrics.jsonl"):
            totals.add(record)
            seconds = record.get("elapsed", seconds)
        if not started.recovered:
            with_all_best = replace(self._totals, best=totals.best, ever_sampled=totals.ever_sampled)
            return outcome_table(finished, started, with_all_best)
        return outcome_table(replace(finished, seconds=seconds), replace(started, first_round=1), totals)

    def _round_finished(self, event: events.RoundFinished) -> None:
        self._totals.add(event.metrics)
        self._latest = event
        if event.round > self._passed:  # Otherwise it has been shown before its record came.
            self._show_in_time(event)

    def _show_in_time(self, event: events.RoundFinished) -> None:
        """Show a round unless the last one was shown a moment ago. One without a record has no metrics."""
        now = self._clock()
        self._passed = event.round
        if self._origin is None:
            self._origin = (now, event.round)
        if now >= self._next_show or event.round == event.rounds:
            self._show(event, now)

    def _show(self, event: events.RoundFinished, now: float) -> None:
        self._next_show = now + self._view.interval
        self._shown = event.round
        self._view.show(event.round, event.rounds, list(filter(None, self._status_fields(event, now))))

    def _status_fields(self, event: events.RoundFinished, now: float) -> list[str]:
        """Return the fields of a status line (scores, bytes, speed), empty for those that do not apply."""
        totals = self._totals
        seconds = self._seconds_per_round(event, now)
        rounds_left = event.rounds - event.round
        recovered = self._started is not None and self._started.recovered
        # The first round alone predicts nothing, because it includes start-up costs such as vmap's traces.
        predicts = rounds_left > 0 and self._origin is not None and event.round > self._origin[1]
        sent = event.metrics["bytes_so_far"] if recovered else totals.bytes_total
        if not event.metrics:
            traffic = ""
        elif totals.simulated and not sent:
            traffic = f"would send {format_bytes(totals.bytes_training)}"
        elif totals.gossip and any(totals.bytes_sent.get("measuring", ())) and not recovered:
            # Gossip averages all models for an exact score, which can cost more than many rounds of training.
            training, evaluation = map(format_bytes, (totals.bytes_training, totals.bytes_evaluation))
            traffic = f"sent {training} + {evaluation} to evaluate"
        else:
            traffic = f"sent {format_bytes(sent)}"

        return [
            self._format_monitored(),
            self._format_score("accuracy", "accuracy"),
            self._format_score("own models", "model_accuracy"),
            self._format_score("parties' test", "party_test_accuracy"),
            self._format_score("loss", "loss") or self._format_score("train loss", "train_loss"),
            self._format_score("distance", "consensus_distance", ".3g"),
            traffic,
            f"{format_seconds(seconds)}/round" if seconds or event.metrics else "",
            f"ETA {format_clock(seconds * rounds_left)}" if predicts else "",
            f"left out {totals.left_out:,} updates" if totals.left_out else "",
        ]

    def _format_monitored(self) -> str:
        """Format the score of ``evaluate.monitor``, unless every status line has it anyway."""
        monitored = self._totals.monitored
        if monitored is None or monitored.key in ("accuracy", "loss"):
            return ""
        return self._format_score(monitored.name, monitored.key)

    def _format_score(self, name: str, key: str, digits: str = ".4f") -> str:
        """Format the latest value of a score, with ``~`` for an estimate and ``@round`` for an old one."""
        score = self._totals.last.get(key)
        if score is None:
            return ""
        about = "~" if key in self._totals.estimated | self._totals.sampled else ""
        old_round = "" if score.round == self._shown else f" @{score.round}"
        return f"{name} {about}{score.value:{digits}}{old_round}"

    def _seconds_per_round(self, event: events.RoundFinished, now: float) -> float:
        """Return the mean wall time per round, excluding the first round with its start-up costs."""
        began, first = self._origin or (now, event.round)
        if event.round > first:
            return (now - began) / (event.round - first)
        return float(event.metrics.get("round_seconds", 0.0))


def _start_table(event: events.RunStarted) -> str:
    """Return the run's name above its settings, in two aligned columns that are never wrapped."""
    rows = start_rows(event if event.header is None else replace(event, facts=event.header))
    width = max(map(len, rows))
    return "\n".join([f"run {event.name}", *(f"  {key:<{width}}  {value}" for key, value in rows.items())])
