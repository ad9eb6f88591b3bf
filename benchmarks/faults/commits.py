"""Observes the commits inside each worker, so that the checks do not depend on the run's own records.

A commit is the state after a round, which the workers keep in memory and continue from after a fault.
"""

import base64
import logging
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Self

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from hpc_fl.elastic import commit as resilience

Models = Mapping[str, NDArray[np.float32]]
"""Flat models (n,) by name: the global one, or under gossip those of the parties."""


def models_of(shared: Mapping[str, Tensor], parties: Mapping[str, Tensor]) -> Models:
    """Return a copy of the models in a rank's state. The tensors of ``parties`` are named ``PARTY/NAME``."""
    party_models = {name: tensor for name, tensor in parties.items() if name.endswith("/own.model")}
    models = party_models or {"global": shared["params"]}
    return {name: tensor.numpy().copy() for name, tensor in models.items()}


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
        models: The worker's models, if they are reported.
    """

    launch: int
    generation: int
    members: tuple[str, ...]
    rank: int
    round: int
    restored: bool
    time: float
    models: Models

    @classmethod
    def of(cls, report: Mapping[str, Any], launch: int) -> Self:
        """Return the commit of a report of :class:`CommitReporter`."""
        texts = report["models"].items()
        models = {name: np.frombuffer(base64.b64decode(text), np.float32) for name, text in texts}
        fields = {name: report[name] for name in ("generation", "rank", "round", "restored", "time")}
        return cls(launch, members=tuple(report["members"]), models=models, **fields)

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
        models: Whether the fields include the worker's models.
    """

    def __init__(self, report: Callable[..., None], *, models: bool) -> None:
        super().__init__()
        self._report = report
        self._models = models
        self._generation: int | None = None

    def install(self) -> None:
        """Report the commits of this process from now on."""
        logger = logging.getLogger("hpc_fl.elastic")
        logger.setLevel(logging.DEBUG)
        logger.addHandler(self)

    def emit(self, record: logging.LogRecord) -> None:
        """Report the commit that is attached to ``record``, if there is one."""
        if (commit := getattr(record, "commit", None)) is not None:
            # ``order[0]`` is the generation. Its first commit holds the restored state, not a new round.
            self._send(commit, restored=commit.order[0] != self._generation)
            self._generation = commit.order[0]
        # A new worker restores a commit of an earlier launch, if any.
        elif (commit := getattr(record, "restoring", None)) is not None and self._generation is not None:
            self._send(commit, restored=True)

    def _send(self, commit: resilience.Commit, *, restored: bool) -> None:
        # The commit holds this worker's own part, and replicas of other ranks' parts.
        rank = next(rank for rank, part in commit.parts.items() if part.original)
        models = models_of(commit.shared, commit.parts[rank].tensors) if self._models else {}
        self._report(
            generation=commit.order[0],
            members=list(commit.workers),
            rank=rank,
            round=commit.round,
            restored=restored,
            models={name: base64.b64encode(model.tobytes()).decode() for name, model in models.items()},
        )
