"""Counts the model-sized buffers of a gossip run; see :mod:`hpc_fl.engine.plan.models.footprint`."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from math import prod
from typing import Final

import torch

from hpc_fl.compression.backends.cupy_launcher import why_no_cupy
from hpc_fl.config.exchange import CHANGING, DIRECTED
from hpc_fl.config.section import Custom
from hpc_fl.engine.features.gossip.choice import choose_gossip
from hpc_fl.engine.features.gossip.topology import graph_period
from hpc_fl.engine.plan.components import component
from hpc_fl.engine.plan.models.footprint import PROBE, Need, RunBuffers, count_copies
from hpc_fl.errors import TopologyError
from hpc_fl.gossip import topology
from hpc_fl.strategies import MODEL, Decentralised, Own

_MOST_NODES: Final = 512
"""A graph of this size stands for larger ones, which take long to build and get the same gossip method."""
_MIXER_STATE: Final[dict[str | None, int]] = {"lookahead": 4, "choco": 2, "squeeze": 1}
"""Copies per party that a gossip method holds of each buffer that it mixes."""


@dataclass(frozen=True, kw_only=True)
class GossipBuffers(RunBuffers):
    """The buffers of a rank whose parties each keep a model, and mix it by ``strategy``."""

    strategy: Decentralised

    _shared_model = "consensus model"

    def party_model_bytes(self) -> int:
        return self.config.parties * self.copy_bytes

    @property
    def _stored_parties(self) -> int:
        return self.config.parties

    @property
    def _hosted_with_state(self) -> int:
        return self.hosted

    @property
    def _certain_parties(self) -> int:
        return self.hosted

    def _stored_residuals(self, nodes: int) -> int:
        return 0

    def _staged_buffers(self) -> int:
        return self._gossip_buffers[0] if self.config.exchange.method == "dense" else 0

    def _exchange_needs(self) -> list[Need]:
        mixed, state = self._gossip_buffers
        # The model's mixer may use another method than those of the strategy's other buffers.
        of_model = _MIXER_STATE.get(self._method, 0)
        of_others = _MIXER_STATE.get(self.config.exchange.method, 0)
        per_party = (of_model + of_others * (mixed - 1)) * self._links
        # A hierarchical topology mixes one model for the whole group, and not one for each party.
        per_rank_and_party = (per_party, 0) if self._grouped else (0, per_party)
        return [
            Need("party models and mixed buffers", party=mixed),
            Need("strategy state", party=state),
            Need("estimate of the mean model", self._mean_estimate()),
            Need("compressed gossip state", *per_rank_and_party),
        ]

    def _mean_estimate(self) -> float:
        """Count this rank's term of gossip's mean model, and the estimate unless that is on the host."""
        if not self.config.estimates_mean or self.ranks == 1:
            return 0
        if self._has_several_gpus or (not self._on_cpu and why_no_cupy()):
            return 1
        return 3 + 2 / self.ranks

    def _exchange_state(self) -> float:
        method = self.config.exchange.method
        encodes = method == "squeeze" or (method == "choco" and not self._on_cpu)
        mixed = self._gossip_buffers[0]
        copies = encodes * (mixed - (self._method == "lookahead")) * self._links
        copies += mixed * self.hosted * self.strategy.overlap
        return copies + self._grouped  # The mean of the group.

    def _unaccepted_state(self, of_training: float) -> float:
        # Each party is accepted as soon as it has trained.
        spec = self.config.strategy.spec
        return of_training + self._gossip_buffers[1] * (spec.corrects or spec.adds_local_momentum)

    def _round_temporaries(self) -> float:
        exchange = self.config.exchange
        mixing = 0.0
        if exchange.gossip.radius is not None:
            mixing = 2 * self.hosted + 3  # The payloads, the rows before mixing, and differences.
        elif exchange.method != "dense":
            mixing = self._payload * (self.hosted + 2)
        return max(self._local_temporaries(), mixing)

    def _checkpoint(self) -> float:
        """Count the consensus model, and CHOCO's stored state."""
        if self.config.exchange.method != "choco" or not self._on_cpu:
            return 0
        if self._method == "lookahead":  # It hands over its state without a copy.
            return 1
        state = self._exchange_needs()[-1]  # The state of compressed gossip.
        return 1 + state.rank + self.hosted * state.party

    @property
    def _grouped(self) -> bool:
        return getattr(self.config.exchange.topology, "name", None) == "hierarchical"

    @cached_property
    def _gossip_buffers(self) -> tuple[int, int]:
        """The numbers of buffers that a party mixes, and that it keeps to itself."""
        strategy = self.strategy
        lengths = {MODEL: PROBE, **strategy.travels(PROBE)}
        party = Own({name: torch.zeros(length, dtype=torch.float32) for name, length in lengths.items()}, {})
        strategy.init(party)
        return count_copies(party.mixed.values()), count_copies(party.kept.values())

    @cached_property
    def _method(self) -> str | None:
        """The gossip method of the models."""
        if self._codec is None or self.config.exchange.method != "choco":
            return self.config.exchange.method
        n = sum(map(prod, self.built.shared_shapes))
        _, choice = choose_gossip(self.config, self.strategy, self._codec, n, self._schedule)
        return choice.models.method

    @cached_property
    def _links(self) -> int:
        """The number of times that a mixer holds its public copies: once for each round of the period."""
        config = self.config
        section = self.config.exchange.topology
        assert section is not None
        if config.exchange.method not in ("choco", "lookahead"):
            return 1
        if config.parties > _MOST_NODES and (section.name in CHANGING or isinstance(section, Custom)):
            with suppress(TopologyError):  # Building the run reports this with the configuration key.
                return graph_period(config) or 1
        return self._schedule.period or 1

    @cached_property
    def _schedule(self) -> topology.Schedule:
        """The run's kind of graph if it changes or is directed. A ring stands for the other kinds."""
        section = self.config.exchange.topology
        assert section is not None
        if section.name in (*CHANGING, *DIRECTED):
            with suppress(TopologyError):  # Building the run reports this with the configuration key.
                make = component(section, "exchange.topology", topology, seed=self.config.seed)
                return topology.Schedule(make(min(self.config.parties, _MOST_NODES)))
        return topology.Schedule(topology.ring(3))
