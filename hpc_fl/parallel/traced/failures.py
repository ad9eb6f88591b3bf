"""Turn the failure of a trace into a TraceError that names the line of the model's code, and nothing else."""

import logging
import sys
import sysconfig
import traceback
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, redirect_stderr
from pathlib import Path
from threading import get_ident
from typing import Any, Final, TextIO, cast

import torch

from hpc_fl.errors import HpcFlError, TraceError

_LIBRARIES: Final = (Path(torch.__file__).parent, Path(__file__).parents[1])
"""The folders of torch and hpc_fl."""


def is_out_of_memory(error: BaseException) -> bool:
    """Return whether ``error`` reports that a device or the host has too little memory."""
    return isinstance(error, torch.OutOfMemoryError | MemoryError) or "DefaultCPUAllocator" in str(error)


def first_sentence(error: BaseException) -> str:
    """Return the first sentence of an error's message, without its full stop."""
    line = str(error).strip().partition("\n")[0]
    return line.partition(". ")[0].rstrip(". ") or type(error).__name__


def describe(error: BaseException) -> str:
    """Return the end of a clause that says why, and in which line of the model, ``error`` was raised."""
    for frame in reversed(traceback.extract_tb(error.__traceback__)):
        file = Path(frame.filename)
        is_generated = frame.filename.startswith("<eval_with_key>")  # the code of a graph
        is_standard = file.parent == Path(sysconfig.get_path("stdlib"))  # such as contextlib
        if (
            frame.line
            and not is_generated
            and not is_standard
            and not any(map(file.is_relative_to, _LIBRARIES))
        ):
            return f"at {file}:{frame.lineno}, `{frame.line}` ({first_sentence(error)})"
    return f"({first_sentence(error)})"


@contextmanager
def as_trace_error() -> Iterator[None]:
    """Raise TraceError if replaying or checking a trace fails, other than for lack of memory."""
    try:
        yield
    except Exception as error:
        if isinstance(error, HpcFlError | Warning) or is_out_of_memory(error):
            raise
        raise TraceError(f"the check of its trace failed {describe(error)}") from error


class _MutedStream:
    """Passes on to ``stream`` all that is written, except by the thread ``muted``."""

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream
        self.muted: int | None = get_ident()

    def write(self, text: str) -> int:
        return len(text) if get_ident() == self.muted else self._stream.write(text)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)


@contextmanager
def without_torch_diagnostics() -> Iterator[None]:
    """Drop this thread's standard error and torch's logs, in which a failed trace dumps its partial graph."""
    thread = get_ident()

    def is_from_other_thread(_: logging.LogRecord) -> bool:
        return get_ident() != thread

    stream = _MutedStream(sys.stderr)
    # torch's loggers have their own handlers, which hold the real standard error.
    names = [name for name in list(logging.root.manager.loggerDict) if name.partition(".")[0] == "torch"]
    handlers = {handler for name in names for handler in logging.getLogger(name).handlers}
    with ExitStack() as stack, redirect_stderr(cast(TextIO, stream)):
        for handler in handlers:
            handler.addFilter(is_from_other_thread)
            stack.callback(handler.removeFilter, is_from_other_thread)
        try:
            yield
        finally:
            stream.muted = None  # A library that was imported meanwhile may have kept the stream.
