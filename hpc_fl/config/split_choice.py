"""Decide from the settings whether a model's stages replay a trace."""

from __future__ import annotations

from enum import Enum, auto
from typing import NamedTuple

from hpc_fl.config.schema import RunSchema


class SplitKind(Enum):
    """How a model in several stages is split."""

    TRACED = auto()
    UNTRACED = auto()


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


def choose_split(config: RunSchema) -> SplitChoice:
    """Return the kind of split for a model in several stages. Only a setting selects a trace."""
    parallel = config.parallel
    needs_trace = "parallel.trace: true" if parallel.trace else parallel.needs_trace
    if config.excludes_trace is not None:
        return SplitChoice(SplitKind.UNTRACED, config.excludes_trace, needs_trace)
    if setting := needs_trace or parallel.tunes_pipeline:
        return SplitChoice(SplitKind.TRACED, setting)
    return SplitChoice(SplitKind.UNTRACED)
