"""The outer loop of a federation, which takes one round in each ``step()``."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, is_dataclass
from math import prod
from typing import Any
from weakref import proxy

import torch
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh

from hpc_fl.collectives.factory import Route
from hpc_fl.collectives.ranks import Ranks
from hpc_fl.compression import Codec
from hpc_fl.compression.specs import Spec
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.errors import ConfigError
from hpc_fl.exchange import Exchange
from hpc_fl.gossip.topology import Topology
from hpc_fl.optimizers.diloco.correction import Correction
from hpc_fl.optimizers.diloco.exchange import connect, fit_codec, open_exchange, own_transport
from hpc_fl.optimizers.diloco.local_shard import LocalShard
from hpc_fl.optimizers.diloco.local_work import LocalWork
from hpc_fl.optimizers.diloco.outer_loop import OuterLoop
from hpc_fl.optimizers.diloco.words import FEDAVG
from hpc_fl.optimizers.dtensors import local_part
from hpc_fl.optimizers.parties.gossip_streams import GossipStreams
from hpc_fl.optimizers.parties.settings import AnyStrategy, topology_of
from hpc_fl.optimizers.parties.streams import PartyStreams, ServerStreams
from hpc_fl.strategies import Decentralised, FedAvg, schedule_of
from hpc_fl.strategies import DiLoCo as Schedule


@dataclass(eq=False, kw_only=True)
class PartyRounds(OuterLoop):
    """The implementation of :class:`hpc_fl.optimizers.FedAvg`, which describes the arguments.

    Attributes:
        resumes: Whether a state is about to be loaded, so that the parties' models may differ.
        party: This party's number.
        parties: The number of parties.
    """

    model: nn.Module
    comm: Ranks | DeviceMesh | None
    codec: Codec | None
    strategy: AnyStrategy
    topology: Topology | str | None
    weight: float
    offload: bool
    resumes: bool

    party: int = field(init=False, repr=False)
    parties: int = field(init=False, repr=False)
    _state_device = "cpu"

    def __post_init__(self) -> None:
        self.every = 1
        self.fragments = 1
        self.steps = 0
        self.ledger = Ledger()

        shard = LocalShard(self.model, offload=self.offload, words=FEDAVG)
        server = None if isinstance(self.strategy, Decentralised) else self.strategy
        correction = Correction(server or FedAvg(), self.codec if server else None, was_corrected=True)
        self._prepare(shard, correction, saves_work=True)

        ranks = connect(self.comm, shard.model_device, FEDAVG) if server else own_transport(self.comm, FEDAVG)
        self._connect_islands(ranks, resumed=self.resumes)
        self._streams.prepare(LocalWork())  # It checks the weights before any training.

    def _settings(self) -> object:
        codec = self.codec if is_dataclass(self.codec) else type(self.codec).__name__
        return self.strategy, codec, getattr(self.topology, "name", self.topology), bool(self.offload)

    def _fitted_codec(self, names: Sequence[str]) -> Codec | None:
        shapes = [tuple(self._shard.shape(name)) for name in names] or [(0,)]
        codec: Codec | None = fit_codec(self.codec, shapes) if isinstance(self.codec, Spec) else self.codec
        return codec

    def _exchange(self, n: int, names: Sequence[str]) -> Exchange:
        codec = self._fitted_codec(names)
        device = self._shard.device
        if self.topology is None:
            # As in train, no result may depend on where the ranks run.
            scheme = "exact" if codec and codec.collectives[:1] == ("sparse",) else "auto"
            route = Route(levels=1, scheme=scheme)
            return open_exchange(self._transport, self.ledger, codec, n, device, route, local=False)
        # Gossip has its own mixers, so the fragment gets an empty exchange.
        return open_exchange(self._transport, self.ledger, None, 0, device, Route(), local=False)

    def _make_streams(self, **parts: Any) -> PartyStreams:
        self._number_parties()
        rounds = proxy(self)  # A cycle would keep the buffers alive after the federation.
        parts |= {"codec": self._fitted_codec(self._shard.parameters), "weight": lambda: rounds.weight}
        if not isinstance(self.strategy, Decentralised):
            return ServerStreams(Schedule(), **parts, server=self.strategy, weighting=self.strategy)
        assert self.topology is not None
        graph = topology_of(self.topology, self.parties)
        schedule_of(self.strategy, graph)  # It raises also on the replicas that do not gossip.
        return GossipStreams(Schedule(), **parts, method=self.strategy, topology=graph, ledger=self.ledger)

    def _number_parties(self) -> None:
        transport = self._transport
        self.party, self.parties = self._island.max(transport.rank, transport.size)
        if self.anywhere(self._island.leads and transport.rank != self.party):
            raise ConfigError(
                "comm: the shards of a party order the parties differently. Give each party consecutive "
                "ranks, or use party_mesh()."
            )

    @property
    def rank_inside(self) -> int:
        """This rank's number in its party."""
        number = self._island.shard
        for group in self._island.replica_groups:
            number = number * group.size() + group.rank()
        return number

    @property
    def ranks_inside(self) -> int:
        """The number of ranks in this party."""
        return prod(group.size() for group in (*self._island.replica_groups, *self._island.shard_groups))

    def own_frozen(self, *, compares: bool) -> dict[int, Tensor]:
        """Return host copies of the frozen shards that are this party's own, by number, on a first replica.

        With ``compares``, the call is collective and finds the shards in which the parties differ. Otherwise
        it finds the shards that have changed.
        """
        names = self._watch.frozen.names()
        compares = compares and self._across.agree(len(names))
        own_names = self._differing(names) if compares else self.changed_frozen()
        tensors = self._shard.all_parameters()
        number_of = self._shard.names.index
        return {
            number_of(name): local_part(tensors[name]).to("cpu", copy=True)
            for name in own_names
            if self._island.leads
        }

    def frozen_hashes(self) -> dict[tuple[str, str], int]:
        """Return a hash of each frozen shard by its name and its dtype, which a load may convert."""
        names = self._watch.frozen.names()
        tensors = self._shard.all_parameters()
        keys = ((name, str(tensors[name].dtype)) for name in names)
        return dict(zip(keys, self._watch.frozen.fingerprints(names), strict=True))

    def load_frozen(self, saved: Mapping[int, Tensor]) -> None:
        """Load a result of :meth:`own_frozen`. Every rank of the party must call this."""
        names = self._shard.names
        tensors = self._shard.all_parameters()
        # Only the first replica has saved these shards. It tells the others which they are, then sends them.
        flags = self._island.from_leader(torch.tensor([int(number in saved) for number in range(len(names))]))
        for number in flags.nonzero()[:, 0].tolist():
            part = local_part(tensors[names[number]])
            if number in saved and saved[number].shape == part.shape:  # load_state_dict rejects other shards.
                part.copy_(saved[number])
            part.copy_(self._island.from_leader(part.contiguous()))

    def anywhere(self, condition: bool) -> bool:
        """Return whether ``condition`` holds on any rank (collective)."""
        return bool(self._across.max(int(condition))[0])
