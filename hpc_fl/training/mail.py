"""The messages between a rank's parties and the user's server function, in packed form."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor

from hpc_fl.core.state import PartyStates, State
from hpc_fl.training.function_state import pack_state, unpack_state, updated


@dataclass
class Mail:
    """What the hosted parties have sent in this round, and all that they have received.

    Attributes:
        devices: The model's devices, on which the tensors of a GPU arrive.
        has_server: Whether anything reads ``sent``.
        why_no_weight: Why the run cannot use ``context.weight``, or None if it can.
        has_weights: Whether a party has set its weight since the last record.
        sent: The message of each party that has trained in this round.
        to_all: What the server has sent to all parties.
        to_one: What it has sent to single parties, unless it has sent the key to all since.
        simulated_bytes: On rank 0, what the last round would have sent with a rank for each party.
    """

    devices: Sequence[torch.device]
    has_server: bool = False
    why_no_weight: str | None = "these parties train in the background"
    has_weights: bool = False
    sent: PartyStates = field(default_factory=dict)
    to_all: dict[str, Tensor] = field(default_factory=dict)
    to_one: PartyStates = field(default_factory=dict)
    simulated_bytes: int = 0

    def pack(self, message: Mapping[Any, Any], name: str) -> dict[str, Tensor]:
        """Return a packed copy of a message. Raise ModelError, which begins with ``name``, for a bad one."""
        if isinstance(message, Mapping) and not message:
            return {}
        return pack_state(message, self.devices, name)

    def received(self, party: int | None) -> dict[Any, Any]:
        """Return a copy of what the server has sent to all parties, and to this one."""
        received = unpack_state(self.to_all, self.devices)
        if party is not None:
            received |= unpack_state(self.to_one.get(party, {}), self.devices)
        return received

    def deliver_to_all(self, message: State) -> None:
        """Replace the message's keys for every party."""
        if message:
            self.to_all = updated(self.to_all, message)
            for party, earlier in self.to_one.items():
                self.to_one[party] = updated(earlier, {}, dropped=message)

    def deliver(self, party: int, message: State) -> None:
        """Replace the message's keys for one party."""
        self.to_one[party] = updated(self.to_one.get(party, {}), message)
