"""What the round loop asks of the way in which rounds go, and what both ways have."""

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from torch import nn

from hpc_fl.exchange import ExchangeResult, Transforms
from hpc_fl.flat import FlatModel
from hpc_fl.rounds.callbacks.group import CallbackGroup
from hpc_fl.rounds.placement import model_placement, optimizer_placement
from hpc_fl.rounds.registry import Placement, RoundState, StateRegistry
from hpc_fl.telemetry.spans import Spans
from hpc_fl.training.cohort import Cohort
from hpc_fl.training.evaluate import Scores
from hpc_fl.training.executor import Executor, LocalBuffers
from hpc_fl.training.optim import OptimizerSpec


@dataclass(kw_only=True, eq=False)
class Rounds(ABC):
    """The base class of all training modes. Every rank builds one and must make the same calls.

    Attributes:
        hosted: The ids of the parties whose data this rank holds, in ascending order.
        callbacks: The callbacks that act inside a round. The round loop calls their other methods.
        params: The global model (n,) that was evaluated last, bitwise identical on every rank.
        causes: The reason for each hosted party that was excluded from the last round.
        registry: All state that outlives a round. A subclass registers its components when it is built.
    """

    model: FlatModel
    hosted: Sequence[int]
    cohort: Cohort
    executor: Executor
    buffers: LocalBuffers
    spans: Spans
    callbacks: CallbackGroup = field(default_factory=CallbackGroup)

    def __post_init__(self) -> None:
        self.params = self.model.values.clone()
        self.causes: dict[int, str] = {}
        self.registry = StateRegistry()

    def _register_local_training(self, optimizer: OptimizerSpec) -> None:
        """Register the parties' local buffers, personal parameters and optimiser state."""
        add = self.registry.add_party_dict
        add("buffer", self.buffers.state(), Placement(self.buffers.place), rollback=True)
        add("optimizer", self.executor.optimizers, optimizer_placement(self.model, optimizer), rollback=True)

    def _register_transforms(
        self, transforms: Transforms, prefix: str = "transforms", fragment: slice | None = None
    ) -> None:
        placement = model_placement(self.model, transforms.host_state, fragment)
        self.registry.add_shared(prefix, transforms.state, transforms.restore, placement)

    def renew(self, cohort: Cohort) -> None:
        """Goes on with other samples of the same parties, of whom ``cohort`` chooses by them."""
        self.cohort = cohort

    @abstractmethod
    def step(self, round_: int, *, stop: bool) -> tuple[tuple[int, ...], ExchangeResult]:
        """Round ``round_`` (from 0): its cohort and result, the same on every rank. ``stop``: asks all to
        stop.
        """

    def measured(self) -> Mapping[str, Any]:
        """What else the record of the last round is to say, by name; the same on every rank."""
        return {}

    @property
    def whole(self) -> bool:
        """Whether :meth:`module` is all of the model, and not what some party has of it."""
        return True

    def module(self) -> nn.Module:
        """What the rounds have made, once ``model`` has its values; every rank must call it."""
        return self.model.module

    @abstractmethod
    def evaluate(self) -> Scores:
        """Measures what the rounds so far have made."""

    def state(self) -> RoundState:
        """Return the state for a checkpoint, valid until the next round. Every rank must call it."""
        return self.registry.state()

    def restore(self, state: RoundState) -> None:
        """Continue from a saved state, moving each tensor to its device. Every rank must call it.

        Args:
            state: A result of :meth:`state` on any device, with the parties that this rank hosts now.

        Raises:
            CheckpointError: If the state does not belong to this run.
        """
        self.registry.restore(state)

    def finish(self, folder: Path) -> Mapping[str, str]:
        """At the end of a run: what else to say of it, by name. May leave files in the run's ``folder``.
        Every rank must call it.
        """
        return {}

    def halt(self) -> None:  # noqa: B027 - most have nothing under way
        """Ends what is under way on this rank alone, when the run is over or has failed."""

    @abstractmethod
    def close(self) -> None:
        """Frees what is held for further rounds (collective)."""
