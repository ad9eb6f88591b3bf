"""Merge the named tensors of several components into one dict for a checkpoint, and split them again."""

from __future__ import annotations

from collections.abc import Mapping

from torch import Tensor

State = Mapping[str, Tensor]
"""Tensors by name."""

PartyStates = dict[int, dict[str, Tensor]]
"""The state of the parties hosted on this rank, by party id and tensor name."""


def flatten_state(parts: Mapping[str, State]) -> dict[str, Tensor]:
    """Merge the states of all ``parts`` into one dict whose keys are ``PART.NAME``."""
    return {f"{part}.{name}": tensor for part, state in parts.items() for name, tensor in state.items()}


def substate(state: State, part: str) -> dict[str, Tensor]:
    """Return the tensors whose names start with ``PART.``, without that prefix; see :func:`flatten_state`."""
    prefix = f"{part}."
    return {name.removeprefix(prefix): tensor for name, tensor in state.items() if name.startswith(prefix)}


def flatten_party_states(parts: Mapping[str, PartyStates]) -> PartyStates:
    """Apply :func:`flatten_state` to each party that has state in any of ``parts``."""
    parties = sorted({party for states in parts.values() for party in states})
    return {
        party: flatten_state({part: states.get(party, {}) for part, states in parts.items()})
        for party in parties
    }


def party_substates(states: PartyStates, part: str) -> PartyStates:
    """Apply :func:`substate` to each party, omitting the parties that have no state for ``part``."""
    substates = {party: substate(state, part) for party, state in states.items()}
    return {party: state for party, state in substates.items() if state}
