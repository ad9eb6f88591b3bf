"""Composition of step hooks."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from torch import Tensor

from hpc_fl.training.executor import StepHook


def chain_hooks(hooks: Iterable[StepHook | None]) -> StepHook | None:
    """Return a hook that runs the given hooks in order, or None if all of them are None."""
    present = tuple(hook for hook in hooks if hook is not None)
    if len(present) > 1:
        return _Chain(present)
    return present[0] if present else None


@dataclass(frozen=True)
class _Chain(StepHook):
    hooks: tuple[StepHook, ...]

    def start(self, party_ids: Sequence[int], received: Tensor) -> None:
        for hook in self.hooks:
            hook.start(party_ids, received)

    def gradient(self, party_ids: Sequence[int], params: Tensor, grads: Tensor, received: Tensor) -> None:
        for hook in self.hooks:
            hook.gradient(party_ids, params, grads, received)

    def project(self, party_ids: Sequence[int], params: Tensor, received: Tensor) -> None:
        for hook in self.hooks:
            hook.project(party_ids, params, received)

    def end(self, party_ids: Sequence[int], params: Tensor, received: Tensor) -> None:
        for hook in self.hooks:
            hook.end(party_ids, params, received)
