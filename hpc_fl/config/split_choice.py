"""Decide from the settings whether a model's stages replay a trace."""

from __future__ import annotations

from enum import Enum, auto
from typing import NamedTuple

from hpc_fl.config.schema import RunSchema


class SplitKind(Enum):
    """How a model in several stages is split. ``TRY_TRACE`` goes without a trace if the trace fails."""

    TRACED = auto()
    UNTRACED = auto()
    TRY_TRACE = auto()


class SplitChoice(NamedTuple):
    """The kind of split that a configuration selects.

    Attributes:
        kind: The kind.
        setting: The setting that selects it, if any.
        conflict: A setting that needs a trace, although ``setting`` rules one out.
    """

    kind: SplitKind
    setting: str | None = None
    conflict: str | None = None


def choose_split(config: RunSchema, *, resumed: bool = False) -> SplitChoice:
    """Return the kind of split for a model in several stages.

    Args:
        config: The run's configuration.
        resumed: Whether ``config`` has been completed with what a stored run had chosen.
    """
    parallel = config.parallel
    if resumed:  # Earlier releases stored the micro-batches that they chose, but not the kind of split.
        parallel = parallel.model_copy(update={"microbatches": None})
    needs_trace = "parallel.trace: true" if parallel.trace else parallel.needs_trace
    if config.excludes_trace is not None:
        return SplitChoice(SplitKind.UNTRACED, config.excludes_trace, needs_trace)
    if needs_trace is not None:
        return SplitChoice(SplitKind.TRACED, needs_trace)
    return SplitChoice(SplitKind.TRY_TRACE)
