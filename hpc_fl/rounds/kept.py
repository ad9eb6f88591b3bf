"""Rollback of the state that a party changed in a round in which its update did not count."""

from __future__ import annotations

from collections.abc import Container, Sequence
from dataclasses import dataclass

from torch import Tensor

from hpc_fl.state import PartyStates
from hpc_fl.training.executor import StepHook


class Kept:
    """Commits or reverts the state of hosted parties, such as local buffers and control variates.

    A round calls :meth:`begin` before the parties train, :meth:`writes` before a strategy may change their
    tensors in place, and :meth:`end` once it knows whose updates count. The previous tensors stay in memory
    until then. Nothing is copied for stateless parties.
    """

    def __init__(self) -> None:
        self._kinds: list[tuple[PartyStates, PartyStates]] = []

    def track(self, states: PartyStates) -> None:
        """Include a live dictionary of party states in the rollback. The state registry calls this."""
        self._kinds.append((states, {}))

    def begin(self, parties: Sequence[int]) -> None:
        """Remembers what these parties keep now."""
        for states, before in self._kinds:
            if states:
                before.update({party: dict(states[party]) for party in parties if party in states})

    def writes(self, parties: Sequence[int]) -> None:
        """Gives these parties copies of the tensors that are remembered, unless they have new ones."""
        for states, before in self._kinds:
            for party in parties if before else ():
                now = states.get(party, {})
                for name, tensor in before.get(party, {}).items():
                    if now.get(name) is tensor:
                        now[name] = tensor.clone()

    def end(self, parties: Sequence[int], counted: Container[int]) -> None:
        """Puts back what those of ``parties`` kept that are not ``counted``, and forgets what was."""
        for states, before in self._kinds:
            for party in parties if states or before else ():
                was: dict[str, Tensor] | None = before.pop(party, None)
                if party in counted:
                    continue
                if was is None:
                    states.pop(party, None)
                else:
                    now = states.setdefault(party, {})
                    now.clear()
                    now.update(was)

    def guard(self, hook: StepHook | None) -> StepHook | None:
        """The same hook, whose party states may be written from its start on."""
        return None if hook is None else _Guarded(hook, self)


@dataclass(frozen=True)
class _Guarded(StepHook):
    hook: StepHook
    kept: Kept

    def start(self, party_ids: Sequence[int], received: Tensor) -> None:
        self.kept.writes(party_ids)
        self.hook.start(party_ids, received)

    def gradient(self, party_ids: Sequence[int], params: Tensor, grads: Tensor, received: Tensor) -> None:
        self.hook.gradient(party_ids, params, grads, received)

    def end(self, party_ids: Sequence[int], params: Tensor, received: Tensor) -> None:
        self.hook.end(party_ids, params, received)
