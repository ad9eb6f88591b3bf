"""The exceptions of hpc_fl, helpers for their messages, and the exit codes of the command line.

Each error message is one line that says what is wrong and what to do about it.
"""

import re
from collections.abc import Iterable, Sequence
from typing import Final

EXIT_OK: Final = 0
EXIT_FAILURE: Final = 1
EXIT_CONFIG: Final = 2
"""The configuration or the command line cannot be used, or names no data file; nothing was trained."""
EXIT_RESUME: Final = 75
"""EX_TEMPFAIL of sysexits.h: a signal stopped the run after a checkpoint. Restart it with --resume."""
_CONTROL: Final = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]")


def escape_controls(text: str) -> str:
    """Spell out the control characters with which another site's text could rewrite a terminal.

    Line feeds and tabs stay.
    """
    # ``ascii`` returns the escape sequence in quotes, which the slice removes.
    return _CONTROL.sub(lambda match: ascii(match[0])[1:-1], text)


def listed(items: Iterable[object], most: int = 8) -> str:
    """Join the first ``most`` items with commas and count the rest, as in "3, 5, 7 and 2 more"."""
    texts = list(map(str, items))
    more = f" and {len(texts) - most} more" if len(texts) > most else ""
    return ", ".join(texts[:most]) + more


class HpcFlError(Exception):
    """Base class of hpc_fl's errors. The command line prints them as one line, without a traceback."""


class ConfigError(HpcFlError):
    """The configuration is invalid. The message names the key, its value and the allowed values."""


class DataError(HpcFlError):
    """A data set cannot be read, or cannot be partitioned as requested."""


class MissingDataError(DataError):
    """A data file that the configuration names does not exist. The command line exits with 2."""


class ModelError(HpcFlError):
    """A model cannot be built, or cannot be trained as asked."""


class EvaluationError(ModelError):
    """A user's metric or evaluation function has failed. All ranks that evaluate together raise it."""


class FailedStopError(HpcFlError):
    """The user's code has failed while a signal was stopping the run. The job exits with 75."""


class MicrobatchError(ModelError, ConfigError):
    """A model's samples interact, so its batches cannot be divided. Change the model or the setting."""


class TraceError(ModelError):
    """A model cannot be traced for a split, or its trace would not compute what the model does.

    Attributes:
        cause: One clause without a full stop, with the line of the model's code or the setting at fault.
        advice: Sentences that say how the model could be traced, or "".
    """

    def __init__(self, cause: str, advice: str = "") -> None:
        super().__init__(cause, advice)
        self.cause = cause
        self.advice = advice

    def __str__(self) -> str:
        sentences = (
            f"the model cannot be split with a trace: {self.cause}.",
            self.advice,
            "To split it without one, use train with parallel.stages and parallel.trace: false, without "
            "shards, party_ranks, micro-batches or parallel.checkpointing.",
        )
        return " ".join(filter(None, sentences))


class TransportError(HpcFlError, RuntimeError):
    """A message or a collective failed, or was called with buffers that it cannot take.

    It is a RuntimeError, as the errors of torch.distributed are, so a script's handler of those catches it.
    """


class TransportTimeout(TransportError):  # noqa: N818 - reads as the event, like TimeoutExpired
    """A wait exceeded its time limit."""


class DeadRanksError(TransportError):
    """A required rank has died, or another rank has revoked the transport for that reason.

    Attributes:
        ranks: The ranks known to be dead, numbered as in the transport that raised the error.
    """

    def __init__(self, message: str, ranks: Sequence[int]) -> None:
        super().__init__(message)
        self.ranks = tuple(ranks)


class CheckpointError(HpcFlError):
    """A checkpoint could not be written, or none of those found is intact."""


class CodecError(HpcFlError):
    """A buffer cannot be encoded or decoded as asked: wrong dtype, shape, device or parameter."""


class NotFiniteError(CodecError):
    """An update or its error-feedback residual contains NaN or infinity. The residual is left unchanged."""


class PrivacyError(HpcFlError):
    """An operation would reveal more about a party than its privacy settings allow."""


class WireError(HpcFlError):
    """A payload is malformed, truncated, altered or of another codec; nothing was written to the output."""


class TopologyError(HpcFlError):
    """A graph or its mixing weights cannot be used for gossip. The message names the nodes and the fix."""


def exit_code_of(error: BaseException) -> int:
    """Return the exit code of a job that an error has ended."""
    if isinstance(error, FailedStopError):
        return EXIT_RESUME
    return EXIT_CONFIG if isinstance(error, ConfigError | MissingDataError) else EXIT_FAILURE


def few(things: Sequence[object], most: int = 8) -> str:
    """Join the first ``most`` items of a sequence with commas and count the rest, as in "3, 5 and 2 more"."""
    more = f" and {len(things) - most} more" if len(things) > most else ""
    return ", ".join(map(str, things[:most])) + more


class StoppedRunWarning(UserWarning):
    """A signal has stopped a run early, so its model is unfinished."""
