"""Keeps the warnings that a run shows through ``logging`` or ``warnings``, for its folder."""

from contextvars import ContextVar
from typing import Final

_KEPT: Final[ContextVar[list[str] | None]] = ContextVar("run_warnings", default=None)
"""Each thread has its own value, because ranks may be threads."""


def begin_keeping() -> list[str]:
    """Return a new list, to which :func:`recorded` adds this thread's warnings from now on."""
    kept: list[str] = []
    _KEPT.set(kept)
    return kept


def recorded(text: str) -> str:
    """Keep a warning for this thread's run, if it has one, and return the text for the caller to show.

    Other people may read the run's folder, so the text must say nothing about single samples.
    """
    kept = _KEPT.get()
    warning = text.removeprefix("warning: ")
    if kept is not None and warning not in kept:
        kept.append(warning)
    return text
