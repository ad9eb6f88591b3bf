"""Rollback of the state that a party changed in a round in which its update did not count."""

from __future__ import annotations

from collections.abc import Callable, Container, Sequence
from dataclasses import dataclass
from typing import Any

from torch import Tensor

from hpc_fl.core.state import PartyStates, State
from hpc_fl.training.executor import StepHook
from hpc_fl.training.hooks import chain_hooks

FromHost = Callable[[State], State]
"""Puts a party's tensors back on their devices."""


class PartyStateRollback:
    """Commits or reverts the state of hosted parties, such as local buffers and control variates.

    A round calls :meth:`begin` before the parties train, :meth:`writes` before a strategy may change their
    tensors in place, and :meth:`end` once it knows whose updates count. The previous tensors stay in memory
    until then. Nothing is copied for stateless parties.
    """

    def __init__(self) -> None:
        # For each tracked dictionary: the live states, those from before the round, and ``from_host``.
        self._tracked: list[tuple[PartyStates, PartyStates, FromHost | None]] = []
        self._replaced: list[tuple[PartyStates, PartyStates, None]] = []

    def track(self, states: PartyStates, from_host: FromHost | None = None) -> None:
        """Include a live dictionary of party states. With ``from_host``, earlier tensors wait on the host."""
        self._tracked.append((states, {}, from_host))

    def track_replaced(self, states: dict[int, dict[Any, Any]]) -> None:
        """Include a live dictionary of any values by party, which no strategy changes in place."""
        self._replaced.append((states, {}, None))

    def begin(self, parties: Sequence[int]) -> None:
        """Remember the current tensors of these parties. Only those that wait on the host are copied."""
        for states, before, from_host in (*self._tracked, *self._replaced):
            for party in states.keys() & parties:
                if from_host is None:
                    before[party] = dict(states[party])
                else:
                    before[party] = {name: tensor.cpu() for name, tensor in states[party].items()}

    def writes(self, parties: Sequence[int]) -> None:
        """Replace the remembered tensors that these parties still hold by copies, which they may change."""
        for states, before, _ in self._tracked:
            if before:
                for party in parties:
                    current = states.get(party, {})
                    for name, tensor in before.get(party, {}).items():
                        if current.get(name) is tensor:
                            current[name] = tensor.clone()

    def end(self, parties: Sequence[int], counted: Container[int]) -> None:
        """Revert the state of the parties that are not in ``counted``, and commit that of the others."""
        for states, before, from_host in (*self._tracked, *self._replaced):
            if states or before:
                for party in parties:
                    previous: dict[str, Tensor] | None = before.pop(party, None)
                    if party in counted:
                        continue
                    if previous is None:  # The party had no state before the round.
                        states.pop(party, None)
                    else:
                        current = states.setdefault(party, {})
                        current.clear()
                        current.update(previous if from_host is None else from_host(previous))

    def guard(self, hook: StepHook | None) -> StepHook | None:
        """Wrap a strategy's hook so that the hook may change party state in place."""
        return None if hook is None else chain_hooks([_CopyOnStart(self), hook])


@dataclass(frozen=True)
class _CopyOnStart(StepHook):
    rollback: PartyStateRollback

    def start(self, party_ids: Sequence[int], received: Tensor) -> None:
        self.rollback.writes(party_ids)
