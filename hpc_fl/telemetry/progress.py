"""What the person watching a run sees: a bar on a terminal, plain lines in a log, a table at the end."""

import os
import sys
import time
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from hpc_fl.telemetry import events
from hpc_fl.telemetry.messages import describe_checkpoint, describe_exclusion, start_rows
from hpc_fl.telemetry.totals import Totals, outcome_table
from hpc_fl.telemetry.units import format_bytes, format_clock, format_seconds, terminal

if TYPE_CHECKING:
    from rich.console import Console
    from rich.progress import Progress
    from rich.table import Table


class PlainView:
    """A line per state: for log files, and for terminals that cannot be drawn on."""

    interval = 1.0
    """Seconds to leave between two calls of `show`."""

    def __init__(self, console: "Console") -> None:
        self._console = console

    def show(self, number: int, rounds: int, texts: Sequence[str]) -> None:
        """Show the state after round `number` of `rounds`."""
        self.line("  ".join([f"round {number:>{len(str(rounds))}}/{rounds}", *texts]))

    def line(self, text: str) -> None:
        """Write one line that stays, however long, above what is drawn in place."""
        self._console.print(text, markup=False, highlight=False, soft_wrap=True)

    def table(self, table: "Table") -> None:
        """Write the final table; nothing is shown in place after it."""
        self.stop()
        self._console.print(table)

    def stop(self) -> None:
        """Leave the screen as it was."""


class LiveView(PlainView):
    """A bar in the last line of a terminal; other lines scroll by above it."""

    interval = 0.1
    _progress: "Progress | None" = None

    def show(self, number: int, rounds: int, texts: Sequence[str]) -> None:
        """Draw the bar."""
        if self._progress is None:
            self._progress = self._start(rounds)
        self._progress.update(self._progress.task_ids[0], completed=number, status="  ".join(texts))
        self._progress.refresh()

    def stop(self) -> None:
        """End the drawing in place; the bar stays as it was last drawn."""
        if self._progress is not None:
            self._progress.stop()
            self._progress = None

    def _start(self, rounds: int) -> "Progress":
        from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn

        status = TextColumn("{task.fields[status]}", markup=False)
        columns = TextColumn("round"), MofNCompleteColumn(), BarColumn(bar_width=12), status
        # Drawn by hand: a thread that redraws would take the core from the training ten times a second.
        progress = Progress(*columns, console=self._console, auto_refresh=False)
        progress.add_task("", total=rounds, status="")
        progress.start()
        # A job that MPI aborts cannot give a hidden cursor back.
        self._console.show_cursor(True)
        return progress


def choose_view(console: "Console | None", live: bool | None) -> PlainView:
    """Return the view that suits `console` (None: standard output); `live` decides where it is not None."""
    if live is None and (wish := os.environ.get("HPC_FL_LIVE")) is not None:
        live = wish == "1"
    elif live is None and console is not None:
        live = console.is_terminal
    elif live is None:
        live = os.environ.get("TERM") != "dumb" and _terminal_width() > 0
    if live:
        return LiveView(console or terminal(force_terminal=True))
    return PlainView(console or terminal(force_terminal=False, color_system=None, width=100))


def _terminal_width() -> int:
    """Columns of standard output; 0 when it is no terminal."""
    try:
        return os.get_terminal_size(sys.stdout.fileno()).columns
    except (OSError, ValueError, AttributeError):
        return 0


class ProgressSink:
    """Shows a run to a person; only one rank makes it.

    live: True draws a bar in place, at most ten times a second; False writes a line per round, at most one a
    second (the first and the last round, and every other event, always). None chooses the bar on a terminal.
    mpirun gives its ranks a terminal of no width even when its output goes to a file: such a one counts as no
    terminal, so a launcher that knows better sets HPC_FL_LIVE=1, and COLUMNS to the width. HPC_FL_LIVE=0 asks
    for lines. clock: seconds, for tests.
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
        self._shown = 0
        self._next_show = float("-inf")
        self._latest: events.RoundFinished | None = None
        self._origin: tuple[float, int] | None = None

    def handle(self, event: events.Event) -> None:
        """Show one event, or remember it until it is time to show."""
        match event:
            case events.RoundFinished():
                self._round_finished(event)
            case events.RunStarted():
                self._started = event
                self._view.line(_start_table(event))
            case events.RunFinished():
                if self._latest is not None and self._latest.round != self._shown:
                    self._show(self._latest, self._clock())
                self._view.table(outcome_table(event, self._started, self._totals))
            case events.PartyLeftOut():
                self._view.line(describe_exclusion(event))
            case events.CheckpointWritten():
                self._view.line(describe_checkpoint(event))
            case events.Notice(text):
                self._view.line(text)

    def close(self) -> None:
        """Leave the terminal as it was; closing twice is allowed."""
        self._view.stop()

    def _round_finished(self, event: events.RoundFinished) -> None:
        self._totals.add(event.metrics)
        self._latest = event
        now = self._clock()
        if self._origin is None:
            self._origin = (now, event.round)
        if now >= self._next_show or event.round == event.rounds:
            self._show(event, now)

    def _show(self, event: events.RoundFinished, now: float) -> None:
        self._next_show = now + self._view.interval
        self._shown = event.round
        self._view.show(event.round, event.rounds, list(filter(None, self._texts(event, now))))

    def _texts(self, event: events.RoundFinished, now: float) -> list[str]:
        """The parts of a status line: quality, bytes, speed; empty where there is nothing to say."""
        totals = self._totals
        seconds = self._seconds_per_round(event, now)
        left = event.rounds - event.round
        return [
            self._quality("accuracy", "accuracy"),
            self._quality("own models", "model_accuracy"),
            self._quality("parties' test", "party_test_accuracy"),
            self._quality("loss", "loss") or self._quality("train loss", "train_loss"),
            self._quality("distance", "consensus_distance", ".3g"),
            f"sent {format_bytes(totals.bytes_total)}",
            f"{format_seconds(seconds)}/round",
            f"ETA {format_clock(seconds * left)}" if left > 0 else "",
            f"left out {totals.left_out:,} updates" if totals.left_out else "",
        ]

    def _quality(self, name: str, key: str, digits: str = ".4f") -> str:
        """A score, with the round of its evaluation where that is an earlier one."""
        score = self._totals.last.get(key)
        if score is None:
            return ""
        return f"{name} {score.value:{digits}}{'' if score.round == self._shown else f' @{score.round}'}"

    def _seconds_per_round(self, event: events.RoundFinished, now: float) -> float:
        """Wall seconds a round since the first one, whose start-up costs do not repeat."""
        began, first = self._origin or (now, event.round)
        if event.round > first:
            return (now - began) / (event.round - first)
        return float(event.metrics.get("round_seconds", 0.0))


def _start_table(event: events.RunStarted) -> str:
    """Return the run's name above its settings, in two aligned columns that are never wrapped."""
    rows = start_rows(event)
    width = max(map(len, rows))
    return "\n".join([f"run {event.name}", *(f"  {key:<{width}}  {value}" for key, value in rows.items())])
