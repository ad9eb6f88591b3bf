"""A run that all ranks have accepted, and the steps of its set-up that sites add to."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

from hpc_fl.config import Config
from hpc_fl.core.telemetry.events import Event
from hpc_fl.data import Dataset, LocalData
from hpc_fl.engine.assemble.context import RunContext
from hpc_fl.engine.callbacks.base import Callback
from hpc_fl.engine.rundir import RunDir

Opened = Dataset | LocalData


class OwnReport(Callback, ABC):
    """A rank's report of its own, which is both a callback and a sink of the run's events."""

    @abstractmethod
    def handle(self, event: Event) -> None:
        """Store an event."""

    @abstractmethod
    def close(self) -> None:
        """Close the files."""

    @abstractmethod
    def write(self) -> Path:
        """Write the report and return its path."""


@dataclass(frozen=True)
class Agreement:
    """A run that all ranks have accepted. Every rank must call each method, and here none adds anything.

    Under ``data.local``, a subclass from :mod:`hpc_fl.sites` keeps their policies and adds their callbacks.

    Attributes:
        config: The configuration that this rank runs.
        first: Rank 0's run folder. At a site of a lead, it is the site's own unless both are one folder.
        own_folder: The folder that this rank asks for.
    """

    config: Config
    first: RunDir
    own_folder: Path

    @property
    def min_sites(self) -> int:
        """The fewest ranks that must contribute to a round, or 0."""
        return 0

    @property
    def forbidden(self) -> frozenset[str]:
        """The entries of ``accept`` that this rank's policy forbids."""
        return frozenset()

    def open_data(self, read: Callable[[], Opened]) -> Opened:
        """Read this rank's data, at the start or for a reload."""
        return read()

    def make_limits(
        self, context: RunContext, rounds_done: int, on_regroup: ExitStack | None = None
    ) -> Callback | None:
        """Return the callback that keeps the policies' limits. An elastic run closes ``on_regroup``."""
        return None

    def make_score_sharing(self, context: RunContext, folder: RunDir) -> Callback | None:
        """Return the callback that shares the final scores under secure aggregation."""
        return None

    def make_own_report(
        self, context: RunContext, folder: RunDir, *, keeps_files: bool, after_round: int | None
    ) -> OwnReport | None:
        """Return this rank's own report, whose records are kept up to ``after_round``."""
        return None
