"""Progress of a long command on standard error: a bar on a terminal, or one line per step in a log."""

import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from importlib.util import find_spec

from hpc_fl.core.telemetry.units import format_clock


def say(text: str) -> None:
    """Print one line to standard error and flush it."""
    print(text, file=sys.stderr, flush=True)


def track[T](steps: Mapping[str, T]) -> Iterator[T]:
    """Yield the values of ``steps`` while displaying the current step's name and number.

    From the second step on, the display includes the remaining time, estimated from the mean time per step.
    """
    began = time.perf_counter()
    with _progress_display(len(steps)) as show:
        for done, (name, step) in enumerate(steps.items()):
            status = f"{done + 1}/{len(steps)} {name}"
            if done:
                seconds_left = (time.perf_counter() - began) / done * (len(steps) - done)
                status += f", {format_clock(seconds_left)} left"
            show(done, status)
            yield step


@contextmanager
def _progress_display(steps: int) -> Iterator[Callable[[int, str], None]]:
    """Open a progress display, and yield a function that updates it with (steps done, status text)."""
    if not sys.stderr.isatty() or find_spec("rich") is None:
        yield lambda _, text: say(text)
        return
    from rich.console import Console
    from rich.progress import BarColumn, Progress, TextColumn, TimeElapsedColumn

    columns = BarColumn(bar_width=12), TimeElapsedColumn(), TextColumn("{task.description}", markup=False)
    # Drawn once a second: more would take time from what is measured. Standard output passes through the
    # bar's console only where both are the terminal, and not where it goes to a file.
    stdout_is_terminal = sys.stdout.isatty()
    console = Console(stderr=True)
    progress = Progress(
        *columns, console=console, refresh_per_second=1, transient=True, redirect_stdout=stdout_is_terminal
    )
    with progress:
        task = progress.add_task("", total=steps)
        yield lambda done, text: progress.update(task, completed=done, description=text, refresh=True)
