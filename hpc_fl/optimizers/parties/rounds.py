"""DiLoCo's outer optimiser, made to take one round of a federation in each ``step()``."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, is_dataclass
from math import inf
from typing import Any, Final

import numpy as np
from torch import Tensor

from hpc_fl.collectives.reduction import Route
from hpc_fl.comm.transport import Transport
from hpc_fl.compression import Codec
from hpc_fl.compression.specs import Spec
from hpc_fl.errors import ConfigError
from hpc_fl.exchange import Exchange
from hpc_fl.gossip.topology import Topology
from hpc_fl.optimizers.diloco.across_islands import Description, digest
from hpc_fl.optimizers.diloco.exchange import fit_codec, open_exchange
from hpc_fl.optimizers.diloco.optimizer import DiLoCo
from hpc_fl.optimizers.parties.gossip_streams import GossipStreams
from hpc_fl.optimizers.parties.local_work import LocalWork, StepWatch
from hpc_fl.optimizers.parties.settings import AnyStrategy, topology_of
from hpc_fl.optimizers.parties.streams import PartyStreams, ServerStreams
from hpc_fl.strategies import Decentralised, schedule_of

_MOMENTUM_LASTS: Final = 30
"""In steps. With 10, unclipped AdamW and 1-bit lookahead raised a Llama's loss by up to 8%."""


@dataclass(eq=False, kw_only=True)
class PartyRounds(DiLoCo):
    """The implementation of :class:`hpc_fl.optimizers.FedAvg`, which describes the arguments.

    Attributes:
        resumes: Whether a state is about to be loaded, so that the parties' models may differ.
        party: This party's number.
        parties: The number of parties.
    """

    strategy: AnyStrategy
    topology: Topology | str | None
    weight: float
    resumes: bool

    def __post_init__(self) -> None:
        self.every = 1
        self.levels = 1  # As in train, no result may depend on where the ranks run.
        self.scheme = "exact" if self.codec and self.codec.collectives[:1] == ("sparse",) else "auto"
        super().__post_init__()
        self.step_watch = StepWatch(self._shard.all_parameters().values())
        self._agree_on_round()

    def _connect(self) -> Transport:
        return super()._connect() if self.topology is None else self._own_transport()

    def settings(self) -> str:
        """Describe the method, which must be the same on all ranks."""
        codec = self.codec if is_dataclass(self.codec) else type(self.codec).__name__
        return repr((self.strategy, codec, getattr(self.topology, "name", self.topology)))

    def _describe(self, *, resumed: bool) -> Description:
        found = super()._describe(resumed=self.resumes)
        return found._replace(options=digest((found.options, self.settings())))

    def _fitted_codec(self, names: Sequence[str]) -> Codec | None:
        shapes = [tuple(self._shard.shape(name)) for name in names] or [(0,)]
        codec: Codec | None = fit_codec(self.codec, shapes) if isinstance(self.codec, Spec) else self.codec
        return codec

    def _exchange(self, n: int, names: Sequence[str]) -> Exchange:
        codec, device = self._fitted_codec(names), self._shard.device
        if self.topology is None:
            return open_exchange(self._transport, self.ledger, codec, n, device, self._route, local=False)
        return open_exchange(self._transport, self.ledger, None, 0, device, Route(), local=False)

    def _make_streams(self, *arguments: Any, **options: Any) -> PartyStreams:
        self._number_parties()
        options["codec"] = self._fitted_codec(self._shard.parameters)
        if not isinstance(self.strategy, Decentralised):
            return ServerStreams(*arguments, **options, server=self.strategy)
        assert self.topology is not None
        graph = topology_of(self.topology, self.parties)
        schedule_of(self.strategy, graph)  # It raises also on the replicas that do not gossip.
        return GossipStreams(*arguments, **options, method=self.strategy, topology=graph, ledger=self.ledger)

    def _number_parties(self) -> None:
        own = self._transport
        self.party, self.parties = self._island.max(own.rank, own.size)
        if self.anywhere(self._island.leads and own.rank != self.party):
            raise ConfigError(
                "comm: the shards of a party order the parties differently. Give each party consecutive "
                "ranks, or use party_mesh()."
            )

    def _exchange_fragments(self, step: int) -> bool:
        self._agree_on_round()
        return super()._exchange_fragments(step)

    def _agree_on_round(self) -> None:
        """Check the weights, and tell the streams about the local work of all parties (collective)."""
        weight, streams = self.weight, self._streams
        assert isinstance(streams, PartyStreams)
        is_valid = isinstance(weight, int | float | np.number) and 0 <= weight < inf
        if is_valid and not isinstance(self.strategy, Decentralised):
            weight = float(self.strategy.weights(np.array([float(weight)]))[0])
        bits = _bits(weight) if is_valid else 0
        work, self.step_watch.work = self.step_watch.work, LocalWork()
        invalid, split, highest, negated_lowest, lr, sgd, adaptive, short = self._across.vote(
            int(not is_valid),
            int(sum(self._island.max(bits, -bits)) != 0),
            bits,
            -bits,
            _bits(work.lr),
            int(work.is_sgd),
            int(work.steps > 0 and not work.is_sgd),
            int(work.has_state and work.steps < _MOMENTUM_LASTS),
        )
        # A replica that does not lead hears of the other parties from its leader, so all ranks raise.
        if invalid or split:
            raise ConfigError(
                f"weight: got {self.weight!r} on this rank. Every party needs a finite number from 0, such "
                "as the size of its whole data set, and all its ranks must pass the same one."
            )
        if self.topology is not None and highest != -negated_lowest:
            raise ConfigError("weight: the parties' weights differ, but gossip has none. Leave weight out.")
        self._across.weight = float(weight) if self.topology is None else 1.0
        streams.local_lr = float(np.int64(lr).view(np.float64))
        streams.is_adaptive, streams.carries_momentum = bool(adaptive and not sgd), bool(short)

    @property
    def rank_inside(self) -> int:
        """This rank's number in its party."""
        number = self._island.shard
        for group in self._island.replica_groups:
            number = number * group.size() + group.rank()
        return number

    def anywhere(self, condition: bool) -> bool:
        """Return whether ``condition`` holds on any rank (collective)."""
        return bool(self._across.max(int(condition))[0])

    def _finish(self) -> None:
        super()._finish()
        self.last_round = self.steps

    @staticmethod
    def _copy(tensor: Tensor) -> Tensor:
        return tensor.detach().to("cpu", copy=True)

    def _close_streams(self) -> None:
        super()._close_streams()
        if isinstance(self._streams, GossipStreams):
            self._streams.close()


def _bits(number: Any) -> int:
    """Return the bits of a float. As integers they order like the numbers, if those are not negative."""
    return int(np.float64(float(number)).view(np.int64))
