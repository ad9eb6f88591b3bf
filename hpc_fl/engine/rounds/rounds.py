"""The interface between the round loop and the training modes, and the state that all modes share."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray
from torch import nn

from hpc_fl.checkpoint.model_file import FUNCTION_STATE
from hpc_fl.comm.transport import Transport
from hpc_fl.core.flat import FlatModel
from hpc_fl.core.telemetry.spans import Spans
from hpc_fl.engine.callbacks.group import CallbackGroup
from hpc_fl.engine.rounds.placement import model_placement, optimizer_placement
from hpc_fl.engine.rounds.registry import Placement, RoundState, StateRegistry
from hpc_fl.engine.rounds.rollback import HostBackup
from hpc_fl.exchange import Exchange, ExchangeResult, Transforms
from hpc_fl.exchange.upgrade import upgrade_guards
from hpc_fl.training.cohort import Cohort
from hpc_fl.training.evaluation.evaluate import Scores
from hpc_fl.training.evaluation.own_models import OwnTest
from hpc_fl.training.evaluation.user_metrics import UserMetrics
from hpc_fl.training.executor import Executor, LocalBuffers
from hpc_fl.training.executors.loop import LoopExecutor
from hpc_fl.training.optim import OptimizerSpec

TrainedRound = tuple[tuple[int, ...], ExchangeResult]
"""A round's cohort and the result of its exchange, identical on every rank."""


def with_agreed_stop(result: ExchangeResult, transport: Transport, *, stop: bool) -> ExchangeResult:
    """Return ``result``, whose ``stop`` says whether any rank has asked to stop (collective)."""
    if transport.size > 1:
        # ``agree`` is a logical AND over the ranks: the run continues only if every rank wants to.
        stop = not transport.agree(int(not stop))
    return replace(result, stop=True) if stop else result


@dataclass(frozen=True)
class FinishedRound:
    """The inputs of a round's record and of its notices.

    Attributes:
        cohort: The round's parties.
        result: The result of its exchange.
        causes: The reason for each hosted party that was excluded.
        measured: Further entries for the record.
    """

    cohort: tuple[int, ...]
    result: ExchangeResult
    causes: Mapping[int, str]
    measured: Mapping[str, Any]


@dataclass(kw_only=True, eq=False)
class Rounds(ABC):
    """The base class of all training modes. Every rank builds one and must make the same calls.

    Attributes:
        hosted: The ids of the parties whose data this rank holds, in ascending order.
        callbacks: The callbacks that act inside a round. The round loop calls their other methods.
        metrics: The user's evaluation metrics, if there are any.
        own_test: The samples on which the parties' own models are scored, if they are.
        initial_scores: The test scores of the model as it was built, if it was scored.
        amounts: Every party's tokens or given weight, where these replace its samples in the weights.
        rolls_back_on_host: Whether the optimiser state from before a round waits in host memory.
        is_private: Whether the run adds noise. An evaluation must then not decide which layers are frozen.
        params: The global model (n,) that was evaluated last, bitwise identical on every rank.
        causes: The reason for each hosted party that was excluded from the last round.
        warnings: Texts that rank 0 has yet to emit, which it does with the next record.
        emitted_warnings: The texts that rank 0 has emitted, and that other ranks may also have shown.
        registry: All state that outlives a round. A subclass registers its components when it is built.
    """

    model: FlatModel
    hosted: Sequence[int]
    cohort: Cohort
    executor: Executor
    buffers: LocalBuffers
    spans: Spans
    callbacks: CallbackGroup = field(default_factory=CallbackGroup)
    metrics: UserMetrics | None = None
    own_test: OwnTest | None = None
    initial_scores: Scores | None = None
    amounts: NDArray[np.float64] | None = None
    rolls_back_on_host: bool = False
    is_private: bool = False

    def __post_init__(self) -> None:
        self.params = self.model.values.clone()
        self.causes: dict[int, str] = {}
        self.warnings: list[str] = []
        self.emitted_warnings: set[str] = set()
        self.registry = StateRegistry()

    def _register_local_training(self, optimizer: OptimizerSpec) -> None:
        """Register the parties' local buffers, personal parameters and optimiser state."""
        buffers = self.buffers
        self.registry.add_parties(
            "buffer", buffers.state, buffers.restore, Placement(buffers.place), optional=True
        )
        self.registry.rollback.track(buffers.state())
        add = partial(self.registry.add_party_dict, rollback=True, optional=True)
        add(FUNCTION_STATE, self.buffers.function_state)
        attributes = buffers.attributes
        self.registry.add_parties("attributes", lambda: attributes.states, attributes.restore, optional=True)
        self.registry.rollback.track(attributes.states)
        self.registry.rollback.track_replaced(attributes.kept)
        placement = optimizer_placement(self.model, optimizer)
        executor = self.executor
        add("optimizer", executor.optimizers, placement, rollback=not self.rolls_back_on_host)
        if self.rolls_back_on_host:
            backup = HostBackup(
                executor.optimizers, placement.apply, overlaps=isinstance(executor, LoopExecutor)
            )
            self.registry.rollback.track_on_host(backup)
            if isinstance(executor, LoopExecutor):
                executor.await_backup = backup.release

    def _register_transforms(
        self, transforms: Transforms, prefix: str = "transforms", fragment: slice | None = None
    ) -> None:
        placement = model_placement(self.model, transforms.host_state, fragment)
        self.registry.add_shared(prefix, transforms.state, transforms.restore, placement)

    def _register_guard(self, exchange: Exchange, prefix: str = "guard") -> None:
        guard = exchange.guard
        if guard is not None:
            self.registry.add_shared(prefix, guard.state, lambda state: guard.restore(upgrade_guards(state)))

    def _amounts_of(self, parties: Sequence[int], samples: NDArray[Any]) -> NDArray[Any]:
        """Return what the parties with these ``samples`` are weighted by. Without samples, that is 0."""
        return samples if self.amounts is None else self.amounts[list(parties)] * (samples > 0)

    def renew(self, cohort: Cohort) -> None:
        """Switch to a new cohort sampler after the parties' data have been reloaded."""
        self.cohort = cohort

    @abstractmethod
    def train_round(self, round_: int) -> TrainedRound:
        """Run the round of this number, from 0. Every rank must call it."""

    @property
    @abstractmethod
    def _ranks(self) -> Transport:
        """The ranks that train the rounds together."""

    def step(self, round_: int, *, stop: bool) -> TrainedRound:
        """Run :meth:`train_round` in a loop of the caller's own.

        Args:
            round_: The round's number, from 0.
            stop: Whether this rank asks all ranks to stop after the round.

        Returns:
            The cohort and the result of the exchange, identical on every rank.
        """
        cohort, mixed = self.train_round(round_)
        return cohort, with_agreed_stop(mixed, self._ranks, stop=stop)

    def measured(self) -> Mapping[str, Any]:
        """Return further entries for the last round's record, identical on every rank."""
        return {}

    @property
    def whole(self) -> bool:
        """Whether :meth:`module` returns the complete model, rather than one party's layers."""
        return True

    def module(self) -> nn.Module:
        """Return the trained module, once ``model`` holds the final values. Every rank must call it."""
        return self.model.module

    @abstractmethod
    def evaluate(self) -> Scores:
        """Evaluate the current model. Every rank must call it."""

    def evaluate_in_full(self, rounds_done: int, has_time: Callable[[float], bool]) -> Scores | None:
        """Repeat the last exact evaluation as :meth:`Evaluator.in_full` does. Every rank must call it."""
        return None

    def estimate(self) -> Scores:
        """Like :meth:`evaluate`, but a mode may save bytes with scores that are marked as estimated."""
        return self.evaluate()

    def restart_estimate(self) -> None:  # noqa: B027 - most modes estimate nothing
        """Continue :meth:`estimate` as a run would that resumes now. Every rank must call it."""

    def reset_params(self) -> None:  # noqa: B027 - most modes never take ``params`` from the module
        """Compute ``params`` again, without what an evaluation has written. Every rank must call it."""

    def state(self) -> RoundState:
        """Return the state for a checkpoint, valid until the next round. Every rank must call it."""
        return self.registry.state()

    def is_residual(self, name: str) -> bool:
        """Return whether a party's tensor is error feedback that can be lost without a lasting bias."""
        return False

    def is_inner_state(self, name: str) -> bool:
        """Return whether a party's tensor is optimiser state or unsent changes, which it can do without."""
        return name.startswith("optimizer.")

    def restore(self, state: RoundState) -> None:
        """Continue from a saved state, moving each tensor to its device. Every rank must call it.

        Args:
            state: A result of :meth:`state` on any device, with the parties that this rank hosts now.

        Raises:
            CheckpointError: If the state does not belong to this run.
        """
        self.registry.restore(state)

    def finish(self, folder: Path) -> Mapping[str, str]:
        """Write any final files into the run's ``folder``, and return further rows for the run's summary.

        Every rank must call it.
        """
        return {}

    def halt(self) -> None:  # noqa: B027 - most modes have no background work
        """Stop this rank's background work when the run has ended or failed. This is not a collective."""

    @abstractmethod
    def close(self) -> None:
        """Free the communication resources (collective)."""
