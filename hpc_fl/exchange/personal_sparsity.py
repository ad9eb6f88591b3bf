"""Elements that a party has not sent stay in a model of its own."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from hpc_fl.backends import on_device
from hpc_fl.compression import Payload
from hpc_fl.compression.arrays import as_array, set_elements
from hpc_fl.exchange.payloads import Plain
from hpc_fl.multidevice import place_like
from hpc_fl.state import PartyStates


class PersonalSparsifier(Plain):
    """Each party has a whole model of its own. Of how that differs from the agreed one after its local work,
    the party sends the elements that ``codec`` chooses. There it takes what is agreed then, and goes on with
    its own values elsewhere: what it did not send may grow until it is chosen.

    ``agreed`` (n,): the values of all, and ``parties``: where models are kept, with the elements ``taken``;
    set by whoever runs the rounds.
    """

    agreed: Tensor
    parties: PartyStates

    def bind(self, params: Tensor, parties: PartyStates) -> bool:
        """Receive the global model and the parties' state. Return whether parties are evaluated on theirs."""
        self.agreed, self.parties = params, parties
        return type(self) is PersonalSparsifier

    def start(self, parties: Sequence[int]) -> list[Tensor]:
        """Return the model (n,) with which each of these parties starts its local training."""
        found = []
        for party in parties:
            found.append(self.agreed.clone())
            if own := self.parties.get(party):
                n = len(own["taken"])
                agreed = self.agreed[:n]
                taken, model = place_like(own["taken"], agreed), place_like(own["model"][:n], agreed)
                torch.where(taken > 0, agreed, model, out=found[-1][:n])
        return found

    def encode(self, party_id: int, round_: int, x: Tensor) -> Payload:
        codec = self.codec.at(round_, party_id)
        payload, taken = codec.encode(x), torch.zeros_like(x, dtype=torch.uint8)
        with on_device(array := as_array(x)):
            set_elements(taken, codec.read(payload, array).indices, 1)
        model = self.agreed.clone()
        model[: len(x)].add_(x)
        self.parties[party_id] = {"model": model, "taken": taken}
        return payload

    def arrived(self, update: Tensor) -> None:
        """Sees the mean ``update`` of a round (n,), 0 where nobody sent anything, before it is applied."""

    def take(self, parties: Sequence[int]) -> None:
        """After a round, gives these parties what is agreed now, where it matters to them."""
        for party, model in zip(parties, self.start(parties), strict=True):
            self.parties[party]["model"] = model


class LocalResidualSparsifier(PersonalSparsifier):
    """As above, but a party takes what is agreed wherever some party has sent it. So all models stay near to
    the agreed one, which is what the rounds are for.
    """

    def start(self, parties: Sequence[int]) -> list[Tensor]:
        found = []
        for party in parties:
            found.append(self.agreed.clone())
            if own := self.parties.get(party):
                shared = found[-1][: len(own["unsent"])]
                shared.add_(place_like(own["unsent"], shared))
        return found

    def encode(self, party_id: int, round_: int, x: Tensor) -> Payload:
        payload = self.codec.at(round_, party_id).encode(x)
        self.parties[party_id] = {"unsent": x.clone()}
        return payload

    def arrived(self, update: Tensor) -> None:
        for own in self.parties.values():
            own["unsent"] = place_like(own["unsent"], update).masked_fill_(update != 0, 0)

    def take(self, parties: Sequence[int]) -> None:
        """Nothing: what is agreed is not kept by party."""
