"""Calls several callbacks as one."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING, Any, Final

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from hpc_fl.engine.callbacks.base import Callback, PartyPlacement, PendingCheckpoint
from hpc_fl.exchange import ExchangeResult
from hpc_fl.training.context import Round
from hpc_fl.training.evaluation.evaluate import Scores
from hpc_fl.training.executor import StepHook, Trained
from hpc_fl.training.hooks import chain_hooks

if TYPE_CHECKING:  # The rounds package imports this module.
    from hpc_fl.engine.rounds.registry import StateRegistry

TRAINING_HOOKS: Final = ("on_trained", "step_hook")
"""The hooks that see local training."""


class CallbackGroup(Callback):
    """Forwards every call to ``members`` in order. Mappings are merged, and the first reason is returned."""

    def __init__(self, members: Iterable[Callback] = ()) -> None:
        self.members = tuple(members)

    def find[C: Callback](self, kind: type[C]) -> C | None:
        """Return the first member of a class, or None."""
        return next((member for member in self.members if isinstance(member, kind)), None)

    def register_state(self, registry: StateRegistry) -> None:
        for member in self.members:
            member.register_state(registry)

    def checkpoint_meta(self) -> Mapping[str, Any]:
        return _merged(member.checkpoint_meta() for member in self.members)

    def restore_meta(self, meta: Mapping[str, Any]) -> None:
        for member in self.members:
            member.restore_meta(meta)

    def on_resume(self, rounds_done: int) -> None:
        for member in self.members:
            member.on_resume(rounds_done)

    def before_round(self, round_: int) -> None:
        for member in self.members:
            member.before_round(round_)

    def step_hook(self) -> StepHook | None:
        return chain_hooks([member.step_hook() for member in self.members])

    def on_trained(self, trained: Trained, params: Tensor, weights: NDArray[np.float32]) -> None:
        for member in self.members:
            member.on_trained(trained, params, weights)

    def after_server_step(self, params: Tensor, round_: Round) -> None:
        for member in self.members:
            member.after_server_step(params, round_)

    def after_round(self, round_: int, cohort: Sequence[int], result: ExchangeResult) -> None:
        for member in self.members:
            member.after_round(round_, cohort, result)

    def after_evaluation(self, scores: Scores) -> None:
        for member in self.members:
            member.after_evaluation(scores)

    def on_interrupt(self, scores: Scores) -> None:
        for member in self.members:
            member.on_interrupt(scores)

    def final_scores(self, scores: Scores) -> Scores:
        for member in self.members:
            scores = member.final_scores(scores)
        return scores

    def metrics(self) -> Mapping[str, Any]:
        return _merged([member.metrics() for member in self.members])

    def after_record(self, rounds_done: int, bytes_sent: Mapping[str, int]) -> None:
        for member in self.members:
            member.after_record(rounds_done, bytes_sent)

    @contextmanager
    def around_checkpoint(self, checkpoint: PendingCheckpoint) -> Iterator[None]:
        with ExitStack() as stack:
            for member in self.members:
                stack.enter_context(member.around_checkpoint(checkpoint))
            yield

    def before_commit(self) -> None:
        for member in self.members:
            member.before_commit()

    def after_checkpoint(self) -> PartyPlacement | None:
        return _first([member.after_checkpoint() for member in self.members])

    def stop_reason(self) -> str | None:
        return _first([member.stop_reason() for member in self.members])

    def failure(self) -> str | None:
        return _first([member.failure() for member in self.members])

    def after_run(self) -> None:
        for member in self.members:
            member.after_run()

    def summary(self) -> Mapping[str, str]:
        return _merged(member.summary() for member in self.members)


def implemented_hooks(callbacks: Iterable[Callback], hooks: Sequence[str]) -> list[str]:
    """Return ``Class.hook`` for each of the ``hooks`` that a callback's class or instance overrides."""
    return [
        f"{type(callback).__name__}.{hook}"
        for callback in callbacks
        for hook in hooks
        if getattr(getattr(callback, hook, None), "__func__", None) is not getattr(Callback, hook)
    ]


def _merged[T](mappings: Iterable[Mapping[str, T]]) -> dict[str, T]:
    return {key: value for mapping in mappings for key, value in mapping.items()}


def _first[T](values: Iterable[T | None]) -> T | None:
    for value in values:
        if value is not None:
            return value
    return None
