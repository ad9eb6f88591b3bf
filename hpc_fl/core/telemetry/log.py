"""Diagnostics for Python's ``logging``, under the logger ``hpc_fl``."""

import logging
import sys
from typing import Final

from hpc_fl.core.telemetry import events
from hpc_fl.core.telemetry.messages import (
    describe_checkpoint,
    describe_exclusion,
    describe_recovery,
    start_rows,
)
from hpc_fl.core.telemetry.run_warnings import recorded
from hpc_fl.core.telemetry.units import format_seconds
from hpc_fl.errors import escape_controls

_WARNING_PREFIX: Final = "warning: "
_RUN_LOGGER: Final = "hpc_fl.run"


def log_displayed(name: str, level: int, text: str) -> None:
    """Log a message that the user sees by other means, but only if logging has been configured.

    Without any handler, ``logging`` writes warnings to standard error, where they would appear a second time.

    Args:
        name: The logger's name, usually the caller's ``__name__``.
        level: The logging level.
        text: The message.
    """
    logger = logging.getLogger(name)
    if logger.hasHandlers():
        logger.log(level, escape_controls(text).rstrip("\n"))


def print_and_log(name: str, level: int, text: str) -> None:
    """Write a line to standard error, and log it as :func:`log_displayed` does. A run stores a warning."""
    if text.startswith(_WARNING_PREFIX):
        recorded(text)
    log_displayed(name, level, text.removeprefix(_WARNING_PREFIX))
    print(escape_controls(text), file=sys.stderr, flush=True)


class LoggingSink:
    """A sink that logs the events of a run to the logger ``hpc_fl.run``.

    Rounds are DEBUG. The start, notices, checkpoints and the end are INFO. Warnings and excluded parties are
    WARNING, and the end of a failed run is ERROR.

    Args:
        displayed: Whether a progress display shows the same events. Without one, warnings go to standard
            error even if logging has not been configured.
    """

    def __init__(self, *, displayed: bool) -> None:
        self._displayed = displayed
        self._logger = logging.getLogger(_RUN_LOGGER)

    def handle(self, event: events.Event) -> None:
        """Log one event."""
        match event:
            case events.RoundFinished(number, rounds, metrics) if self._logger.isEnabledFor(logging.DEBUG):
                keys = ("train_loss", "loss", "accuracy", "estimated", "bytes_total", "round_seconds")
                values = " ".join(f"{key}={metrics[key]}" for key in keys if key in metrics)
                self._log(logging.DEBUG, f"round {number}/{rounds}: {values}")
            case events.RunStarted(recovered=True):
                self._log(logging.INFO, describe_recovery(event))
            case events.RunStarted():
                rows = "; ".join(f"{key}: {value}" for key, value in start_rows(event).items())
                self._log(logging.INFO, f"run {event.name} started; {rows}")
            case events.Notice(text, was_shown=False):
                level = logging.WARNING if text.startswith(_WARNING_PREFIX) else logging.INFO
                self._log(level, text.removeprefix(_WARNING_PREFIX))
            case events.PartyLeftOut():
                self._log(logging.WARNING, describe_exclusion(event))
            case events.CheckpointWritten():
                self._log(logging.INFO, describe_checkpoint(event))
            case events.RunFinished(reason, rounds_done, seconds):
                level = logging.ERROR if reason == "failed" else logging.INFO
                text = f"run ended after round {rounds_done}, in {format_seconds(seconds)}: {reason}"
                log_displayed(_RUN_LOGGER, level, text)  # A failure is also raised as an exception.

    def close(self) -> None:
        """Do nothing: the handlers belong to the application."""

    def _log(self, level: int, text: str) -> None:
        if self._displayed:
            log_displayed(_RUN_LOGGER, level, text)
        else:
            self._logger.log(level, escape_controls(text))
