"""What must go into a checkpoint: tensors by name, of one object or by party, put together under the names of
their owners and taken apart again.
"""

from __future__ import annotations

from collections.abc import Mapping

from torch import Tensor

State = Mapping[str, Tensor]
"""Tensors by name."""

PartyStates = dict[int, dict[str, Tensor]]
"""What the parties hosted on this rank keep, by party id and name."""


def flatten_state(parts: Mapping[str, State]) -> dict[str, Tensor]:
    """The tensors of all ``parts``, each named PART.NAME."""
    return {f"{part}.{name}": tensor for part, of in parts.items() for name, tensor in of.items()}


def substate(state: State, part: str) -> dict[str, Tensor]:
    """The inverse of :func:`flatten_state` for one part; empty where it has none."""
    prefix = f"{part}."
    return {name.removeprefix(prefix): tensor for name, tensor in state.items() if name.startswith(prefix)}


def flatten_party_states(parts: Mapping[str, PartyStates]) -> PartyStates:
    """:func:`flatten_state` for each party that some part has a state of."""
    parties = sorted({party for of in parts.values() for party in of})
    return {
        party: flatten_state({part: of.get(party, {}) for part, of in parts.items()}) for party in parties
    }


def party_substates(states: PartyStates, part: str) -> PartyStates:
    """:func:`substate` for each party; those that have none are absent."""
    found = {party: substate(state, part) for party, state in states.items()}
    return {party: state for party, state in found.items() if state}
