"""Observes the commits inside each worker, so that the checks do not depend on the run's own records."""

import base64
import logging
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Self

import numpy as np
from numpy.typing import NDArray

from hpc_fl.resilience import commit as resilience


@dataclass(frozen=True)
class Commit:
    """A commit as one worker saw it.

    Attributes:
        launch: Counts the starts of the run, each of which has its own coordinator and generations.
        generation: The number of the group that committed.
        members: The names of its workers, by rank.
        rank: The worker's rank in that group.
        round: The number of completed rounds.
        restored: Whether the group has restored this state instead of training the round.
        time: The monotonic time of the report.
        model: The flat global model (n,), or an empty array if models are not reported.
    """

    launch: int
    generation: int
    members: tuple[str, ...]
    rank: int
    round: int
    restored: bool
    time: float
    model: NDArray[np.float32]

    @classmethod
    def of(cls, report: Mapping[str, Any], launch: int) -> Self:
        """Return the commit of a report of :class:`CommitReporter`."""
        model = np.frombuffer(base64.b64decode(report["model"]), np.float32)
        fields = {name: report[name] for name in ("generation", "rank", "round", "restored", "time")}
        return cls(launch, members=tuple(report["members"]), model=model, **fields)

    @property
    def group(self) -> tuple[int, int]:
        """The launch and the generation. Later groups compare as greater."""
        return self.launch, self.generation

    @property
    def worker(self) -> str:
        """The worker's name."""
        return self.members[self.rank]


class CommitReporter(logging.Handler):
    """Reports the commits that the recovery code logs.

    A group may continue from a commit that a fault interrupted before any worker logged it. The commit that
    a worker restores is therefore reported too.

    Args:
        report: Receives the fields of each commit.
        models: Whether the fields include the global model.
    """

    def __init__(self, report: Callable[..., None], *, models: bool) -> None:
        super().__init__()
        self._report, self._models = report, models
        self._generation: int | None = None

    def install(self) -> None:
        """Report the commits of this process from now on."""
        logger = logging.getLogger("hpc_fl.resilience")
        logger.setLevel(logging.DEBUG)
        logger.addHandler(self)

    def emit(self, record: logging.LogRecord) -> None:
        """Report the commit that is attached to ``record``, if there is one."""
        if (commit := getattr(record, "commit", None)) is not None:
            self._send(commit, restored=commit.order[0] != self._generation)
            self._generation = commit.order[0]
        # A new worker restores a commit of an earlier launch, if any.
        elif (commit := getattr(record, "restoring", None)) is not None and self._generation is not None:
            self._send(commit, restored=True)

    def _send(self, commit: resilience.Commit, *, restored: bool) -> None:
        model = commit.shared["params"].numpy().tobytes() if self._models else b""
        self._report(
            generation=commit.order[0],
            members=list(commit.workers),
            rank=next(rank for rank, part in commit.parts.items() if part.original),
            round=commit.round,
            restored=restored,
            model=base64.b64encode(model).decode(),
        )
