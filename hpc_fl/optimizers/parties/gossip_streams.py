"""A round of gossip between parties that consist of several ranks."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

import torch
from torch import Tensor

from hpc_fl.core.state import PartyStates
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.gossip.topology import Topology
from hpc_fl.optimizers.diloco.state import KEPT
from hpc_fl.optimizers.diloco.streams import OuterState
from hpc_fl.optimizers.neighbours import NeighbourGossip
from hpc_fl.optimizers.parties.streams import PartyStreams
from hpc_fl.strategies import MODEL, Decentralised
from hpc_fl.strategies.streams import PartyModel

_METHOD: Final = "method"
_OWN_MODEL: Final = f"row.{MODEL}"


@dataclass(eq=False, kw_only=True)
class GossipStreams(PartyStreams):
    """Mixes each shard with its counterparts in the neighbouring parties. ``agreed`` is this party's own."""

    method: Decentralised
    topology: Topology
    ledger: Ledger
    _gossip: NeighbourGossip | None = None

    def __post_init__(self) -> None:
        super().__post_init__()
        self._has_mixed = False
        self._start_gossip(short_rounds=False)

    def _start_gossip(self, *, short_rounds: bool) -> None:
        """Start again from ``agreed``, which must be equal in all parties (collective)."""
        self.close()
        self._short_rounds = short_rounds
        if self.across.island.leads:
            self._gossip = NeighbourGossip(
                self.across.transport, self.agreed, self.topology, self.method, self.codec,
                statistics=self._statistics, local_momentum=short_rounds, ledger=self.ledger,
            )  # fmt: skip
            self.agreed = self._gossip.tensors()[_OWN_MODEL]

    def meet(
        self, steps: int, parties: Mapping[int, PartyModel], round_: int = 0, total: float = 0.0
    ) -> bool:
        if self.carries_momentum and not self._has_mixed:  # The first round shows which method is stable.
            self._start_gossip(short_rounds=True)
        self._has_mixed = True

        shard = self.shard
        island = self.across.island
        names = self.shard.parameters
        values = shard.empty(names if island.leads else ())
        mean = self._mean_of_differing_replicas(names)
        if island.leads:
            shard.subtract_written(names, self.agreed, values, mean)
        if not self._admit(values):
            values.zero_()
            shard.write(shard.statistics, self._statistics)
        self._statistics = self.across.mean_inside(shard.read(shard.statistics))

        if self._gossip is not None:
            self._gossip.begin(local_momentum=self._short_rounds)
            self._gossip.stepped(self.local_lr)
            self._gossip.mix(values.add_(self.agreed), steps - 1, self._statistics)
        del values

        self._statistics = island.from_leader(self._statistics)
        shard.write(shard.statistics, self._statistics)
        shard.write(names, self.global_params())
        return True

    def apply_in_flight(self) -> None:
        """Average the parties' models, because a gossip over other parameters must start from equal ones."""
        for name in self.shard.parameters:
            self.shard.write([name], self.across.shard_mean(self.shard.read([name]), counts=True))

    def finish(
        self, steps: int, parties: Mapping[int, PartyModel], round_: int = 0, total: float = 0.0
    ) -> None:
        """Make the mean of the parties' models the model of all."""
        self.apply_in_flight()
        self.restart_from(self.shard.read(self.shard.parameters))

    def restart_from(self, values: Tensor) -> None:
        super().restart_from(values)
        self._start_gossip(short_rounds=self._short_rounds)

    def outer_states(self) -> dict[str, OuterState]:
        return {}

    def state(self) -> tuple[dict[str, Tensor], PartyStates]:
        gossip_state = {} if self._gossip is None else self._gossip.state()
        gossip_state.pop(_OWN_MODEL, None)
        shared = self.shared_state() | {_METHOD: torch.tensor([self._has_mixed, self._short_rounds])}
        return shared, {self.across.transport.rank: gossip_state}

    def restore(self, shared: Mapping[str, Tensor], kept: PartyStates) -> None:
        self.restore_shared(shared)
        self._has_mixed, short_rounds = shared[_METHOD].tolist()
        self._start_gossip(short_rounds=short_rounds)
        if self._gossip is not None:
            for name, tensor in self._gossip.tensors().items():
                tensor.copy_(shared["params" if name == _OWN_MODEL else f"{KEPT}.{name}"])
            self._gossip.restore(kept[self.across.transport.rank])

    def close(self) -> None:
        """Free the mixers. Every rank must call this."""
        if self._gossip is not None:
            self._gossip.close()
        self._gossip = None
