"""Public copies on a periodic topology, where each round of the period has neighbours of its own."""

from collections.abc import Callable, Mapping
from typing import ClassVar

from torch import Tensor

from hpc_fl.comm.transport import Transport
from hpc_fl.core.state import PartyStates, flatten_party_states, party_substates
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.gossip.encoded import EncodedMixer
from hpc_fl.gossip.mixer import Mixer
from hpc_fl.gossip.routes import Placement, Routes


class PerLinkMixer(Mixer):
    """Runs one mixer for each round of a period, so that each of them always meets the same neighbours.

    A neighbour then misses none of the differences that make up its copy. The memory is ``period`` times that
    of one mixer, and the bytes of a round are unchanged.

    Args:
        transport: The ranks. The mixer uses a duplicate.
        ledger: Counts the bytes sent.
        placement: The nodes that each rank hosts.
        period: The number of rounds after which the mixing matrices repeat.
        inner: Builds the mixer of one round of the period.
    """

    name: ClassVar[str] = "per-link"

    def __init__(
        self,
        transport: Transport,
        ledger: Ledger,
        placement: Placement,
        period: int,
        inner: Callable[[Transport, Ledger, Placement], EncodedMixer],
    ) -> None:
        super().__init__(transport, ledger, placement)
        self._links = {f"link{number}": inner(transport, ledger, placement) for number in range(period)}
        for link in self._links.values():
            link.period = period

    @property
    def method(self) -> str:
        """The name of the method of each link."""
        return self._links["link0"].method

    @property
    def measures_step(self) -> bool:
        return self._links["link0"].measures_step

    def _mix(self, rows: Tensor, routes: Routes, round_: int) -> tuple[int, ...]:
        link = self._links[f"link{round_ % len(self._links)}"]
        excluded = link.mix(rows, routes.matrix, round_)
        for other in self._links.values():  # One check of all ranks serves every link.
            other._agreed = other._agreed or link._agreed
        self.step = link.step
        self.payload_bytes = link.payload_bytes
        return excluded

    def agree(self, values: Tensor) -> None:
        for link in self._links.values():
            link.agree(values)

    def state(self) -> PartyStates:
        """Return each hosted node's state on all links, under the prefixes ``link0``, ``link1`` and so on."""
        return flatten_party_states({name: link.state() for name, link in self._links.items()})

    def restore(self, state: Mapping[int, Mapping[str, Tensor]]) -> None:
        states = {node: dict(tensors) for node, tensors in state.items()}
        for name, link in self._links.items():
            link.restore(party_substates(states, name))

    def reset(self) -> None:
        for link in self._links.values():
            link.reset()

    def close(self) -> None:
        self._lane.close()
        for link in self._links.values():
            link.close()
        super().close()
