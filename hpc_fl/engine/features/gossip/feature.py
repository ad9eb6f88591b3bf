"""What gossip adds to a session: its graph, its rounds and its notices."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from dataclasses import fields, replace

from hpc_fl.collectives.intranode import host_names
from hpc_fl.comm.gate import declare
from hpc_fl.comm.gate.kinds.updates import PARTY_MODELS
from hpc_fl.comm.transport import Transport
from hpc_fl.config import Config
from hpc_fl.config.compatibility.elastic import rank_per_party_problem
from hpc_fl.core.outputs import replace_durably
from hpc_fl.data.source import Int64Array
from hpc_fl.engine.assemble.context import ExchangeContext, RunContext
from hpc_fl.engine.assemble.exchanges.aggregation import is_robust
from hpc_fl.engine.assemble.exchanges.transforms import make_transforms
from hpc_fl.engine.assemble.placed_model import PlacedModel
from hpc_fl.engine.assemble.rounds import common_arguments, evaluator_trial
from hpc_fl.engine.assemble.training.evaluation import make_evaluator
from hpc_fl.engine.callbacks.base import PartyPlacement
from hpc_fl.engine.features.gossip.choice import (
    choose_gossip,
    make_decentralised,
    recorded_choice,
    recorded_momentum,
)
from hpc_fl.engine.features.gossip.loop import GossipFederation
from hpc_fl.engine.features.gossip.mean_model import EstimatedMeanModel
from hpc_fl.engine.features.gossip.memory import GossipBuffers
from hpc_fl.engine.features.gossip.mixers import make_gossip_exchange
from hpc_fl.engine.features.gossip.mixing_watch import MixingWatch
from hpc_fl.engine.features.gossip.rounds import GossipRounds
from hpc_fl.engine.features.gossip.topology import graph_edges, make_schedule
from hpc_fl.engine.plan.models.footprint import RunBuffers
from hpc_fl.engine.plan.resolve import with_parties
from hpc_fl.engine.rundir import RunDir
from hpc_fl.engine.session.feature import Feature
from hpc_fl.errors import ConfigError
from hpc_fl.exchange.mixing_probe import MixingProbe
from hpc_fl.exchange.robust.consensus import RobustConsensusEvaluator
from hpc_fl.gossip.blocks import with_neighbours_together
from hpc_fl.gossip.rules import GossipRun
from hpc_fl.gossip.topology import Schedule
from hpc_fl.gossip.training import Choice, warnings_of
from hpc_fl.privacy.record import PrivacyRecord
from hpc_fl.strategies import MODEL, Decentralised
from hpc_fl.training.evaluation.evaluate import ConsensusEvaluator
from hpc_fl.training.evaluation.user_metrics import UserMetrics


class Gossip(Feature):
    """The feature of a run with ``exchange.topology``.

    Attributes:
        schedule: The mixing matrices, once the parties are placed.

    Raises:
        ConfigError: If the strategy is not one for gossip, or not one for an elastic run.
    """

    federation_class = GossipFederation
    schedule: Schedule

    def __init__(self, config: Config) -> None:
        self._strategy = make_decentralised(config)  # The set-up only reads its properties.
        if config.elastic.enabled and self._strategy.pairwise:  # The configuration cannot tell for a user's.
            raise ConfigError(f"--elastic: {rank_per_party_problem(config)}")

    def place_parties(
        self,
        config: Config,
        placement: PartyPlacement,
        loads: Int64Array,
        names: Sequence[str],
        transport: Transport,
        *,
        resumed: bool,
    ) -> PartyPlacement:
        """Keep neighbours on one rank, or else on one machine."""
        assert config.exchange.topology is not None
        # The groups of a hierarchical topology follow from the placement.
        if transport.size == 1 or "group" in config.exchange.topology.options():
            return placement
        edges = list(graph_edges(with_parties(config, len(loads)), self._strategy, names, resumed=resumed))
        # The ranks that share a party's layers each decide with other peers, and must come to one result.
        machines = host_names(transport) if config.parallel.party_ranks == 1 else [""] * transport.size
        return with_neighbours_together(placement, loads, edges, machines)

    def count_buffers(self, buffers: RunBuffers) -> GossipBuffers:
        shared = {field.name: getattr(buffers, field.name) for field in fields(RunBuffers)}
        return GossipBuffers(**shared, strategy=self._strategy)

    def after_model_placed(
        self, placed: PlacedModel, world: Transport, transport: Transport, record: PrivacyRecord
    ) -> None:
        parties = placed.parties
        self.schedule = make_schedule(
            placed.config,
            self._strategy,
            transport,
            parties.placement,
            parties.node_names,
            resumed=placed.before.resumed,
        )

    def make_rounds(self, context: RunContext, metrics: UserMetrics | None) -> GossipRounds:
        strategy = make_decentralised(context.config)  # A new instance, which may keep state.
        transport = declare(context.transport, PARTY_MODELS)
        exchange_context = replace(ExchangeContext(**vars(context)), transport=transport)
        consensus = RobustConsensusEvaluator if is_robust(context.config) else ConsensusEvaluator
        with evaluator_trial(context):
            evaluator = make_evaluator(consensus, context, metrics, parties=context.config.parties)
        exchange = make_gossip_exchange(exchange_context, strategy, self.schedule)
        estimates = context.config.estimates_mean and context.transport.size > 1  # One rank's mean is free.
        # Only a method that takes a damped step may mix too little, and needs the probe that measures it.
        takes_full_step = exchange.mixers[MODEL].method in ("dense", "direct", "clipped", "pairwise")
        probe = None if takes_full_step else MixingProbe(transport, context.ledger, context.parties.placement)
        run, choice = self._choose(context, strategy)
        return GossipRounds(
            samples=context.parties.sizes,
            work=context.work,
            strategy=strategy,
            exchange=exchange,
            evaluator=evaluator,
            own_test=evaluator.own_test,
            initial_scores=evaluator.initial,
            mean_model=EstimatedMeanModel(evaluator) if estimates else None,
            choice={
                **recorded_choice(context.config, strategy, run, choice),
                **recorded_momentum(run, choice),
            },
            probe=probe,
            transforms=make_transforms(exchange_context),
            **common_arguments(context, metrics),
        )

    def make_watch(self, config: Config, *, regrouped: bool) -> MixingWatch:
        return MixingWatch()

    def notices(self, context: RunContext) -> Iterator[str]:
        strategy = context.config.strategy
        if strategy.spec.family != "gossip":
            yield (
                f"{strategy.name} without a server is D-PSGD: parties have equal weight, whatever their size"
            )
        yield from self.schedule.notes
        for text in warnings_of(*self._choose(context, self._strategy), measures_mixing=True):
            yield f"warning: {text}"
        if context.config.exchange.method == "squeeze":
            yield (
                "exchange.gossip.method=squeeze brings the models close, but not to consensus. choco reaches "
                "consensus on a static topology."
            )

    def header_lines(self, context: RunContext) -> dict[str, str]:
        remark = f"spectral gap {self.schedule.spectral_gap():.3g}"
        if not context.config.exchange.compresses:  # The gap bounds only uncompressed mixing.
            rounds = self.schedule.rounds_to_consensus()
            remark += (
                ", no promise of consensus"
                if rounds is None
                else f", 1/1000 of the distance in {rounds} rounds"
            )
        return {"topology": f"{self.schedule.name} ({remark})"}

    def write_beginning(self, folder: RunDir, context: RunContext) -> None:
        if context.world.rank == 0:
            hosts = {party: rank for rank, ids in enumerate(context.parties.placement) for party in ids}
            ranks = [hosts[party] for party in range(context.config.parties)]
            replace_durably(
                folder.topology, json.dumps({**self.schedule.describe(), "ranks": ranks}).encode()
            )

    def _choose(self, context: RunContext, strategy: Decentralised) -> tuple[GossipRun, Choice]:
        codec = context.algorithm.inspect_codec(context.model.shared_segments, context.config.seed)
        return choose_gossip(context.config, strategy, codec, context.model.shared, self.schedule)
