"""Sparse updates whose unsent elements stay in each party's local model."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from hpc_fl.compression import Payload
from hpc_fl.compression.arrays import as_array, set_elements
from hpc_fl.compression.backends import on_device
from hpc_fl.core.multidevice import place_like
from hpc_fl.core.state import PartyStates
from hpc_fl.exchange.payloads import Plain


class PersonalSparsifier(Plain):
    """An encoder under which each party keeps a personalised model, and shares only selected elements of it.

    After local training, a party sends the elements that ``codec`` selects from its difference to the global
    model. It then adopts the global values of those elements, and keeps its own values elsewhere, where the
    difference can grow until it is selected.

    Attributes:
        agreed: The global model (n,), set by :meth:`bind`.
        parties: Each party's ``model`` and the mask ``taken`` of the elements that it sent, set by
            :meth:`bind`.
    """

    agreed: Tensor
    parties: PartyStates

    def bind(self, params: Tensor, parties: PartyStates) -> bool:
        """Store the global model and the parties' state. Return whether the models are personalised."""
        self.agreed = params
        self.parties = parties
        return type(self) is PersonalSparsifier  # Under the subclass below, parties keep only residuals.

    def start(self, parties: Sequence[int]) -> list[Tensor]:
        """Return the model (n,) with which each of these parties starts its local training."""
        models = []
        for party in parties:
            models.append(self.agreed.clone())
            if state := self.parties.get(party):
                # The party takes the global values where it has sent elements, and its own elsewhere.
                n = len(state["taken"])
                agreed = self.agreed[:n]
                taken = place_like(state["taken"], agreed)
                model = place_like(state["model"][:n], agreed)
                torch.where(taken > 0, agreed, model, out=models[-1][:n])
        return models

    def encode(self, party_id: int, round_: int, x: Tensor) -> Payload:
        codec = self.codec.at(round_, party_id)
        payload = codec.encode(x)
        taken = torch.zeros_like(x, dtype=torch.uint8)
        array = as_array(x)
        with on_device(array):
            set_elements(taken, codec.read(payload, array).indices, 1)
        model = self.agreed.clone()
        model[: len(x)].add_(x)
        self.parties[party_id] = {"model": model, "taken": taken}
        return payload

    def arrived(self, update: Tensor) -> None:
        """Receive a round's mean update (n,) before it is applied. It is 0 where no party sent a value."""

    def take(self, parties: Sequence[int]) -> None:
        """Copy the new global values of the elements that these parties sent into their own models."""
        for party, model in zip(parties, self.start(parties), strict=True):
            self.parties[party]["model"] = model


class LocalResidualSparsifier(PersonalSparsifier):
    """An encoder under which a party adds its unsent residual to the global model before it trains.

    A residual is dropped wherever any party has sent an element, so the local models stay close to the global
    model, which is the result of the run.
    """

    def start(self, parties: Sequence[int]) -> list[Tensor]:
        models = []
        for party in parties:
            models.append(self.agreed.clone())
            if state := self.parties.get(party):
                shared = models[-1][: len(state["unsent"])]
                shared.add_(place_like(state["unsent"], shared))
        return models

    def encode(self, party_id: int, round_: int, x: Tensor) -> Payload:
        payload = self.codec.at(round_, party_id).encode(x)
        self.parties[party_id] = {"unsent": x.clone()}
        return payload

    def arrived(self, update: Tensor) -> None:
        for state in self.parties.values():
            state["unsent"] = place_like(state["unsent"], update).masked_fill_(update != 0, 0)

    def take(self, parties: Sequence[int]) -> None:
        """Do nothing, because parties store only residuals and no copy of the global model."""
