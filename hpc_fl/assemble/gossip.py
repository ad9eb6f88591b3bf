"""Builds the exchange in which parties mix their models with their neighbours'."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from hpc_fl.assemble.codec import make_codec
from hpc_fl.assemble.exchange_context import ExchangeContext
from hpc_fl.comm.transport import Transport
from hpc_fl.config import Config
from hpc_fl.errors import CodecError, ConfigError
from hpc_fl.exchange import GossipExchange
from hpc_fl.flat import STATISTICS, FlatModel
from hpc_fl.gossip import ClippedMixer, DenseMixer, HierarchicalMixer, Mixer, PairwiseMixer, Placement, mixing
from hpc_fl.strategies import MODEL, Decentralised
from hpc_fl.telemetry.ledger import Ledger
from hpc_fl.topology import Schedule

MakeMixer = Callable[[Transport, Ledger, Placement], Mixer]


def make_gossip_exchange(
    context: ExchangeContext, strategy: Decentralised, schedule: Schedule
) -> GossipExchange:
    """Build one mixer for each buffer that the strategy sends. Every rank must call this.

    Raises:
        ConfigError: If the gossip method cannot use the codec, or if pairwise averaging does not have exactly
            one party on each rank.
    """
    config, model, placement = context.config, context.model, context.placement
    transport, ledger = context.transport, context.ledger
    if strategy.pairwise and any(len(ids) != 1 for ids in placement):
        raise ConfigError(
            f"strategy.name: got {config.strategy.name!r} with {config.parties} parties on {transport.size} "
            f"ranks, which needs one a rank; expected parties={transport.size}, or -n {config.parties}"
        )
    lengths = {MODEL: model.shared, **strategy.travels(model.shared)}
    if model.buffer_segments:
        lengths[STATISTICS] = model.n - model.trainable
    pairwise = partial(PairwiseMixer, seed=config.seed, timeout=config.comm.timeout)
    try:
        configured = pairwise if strategy.pairwise else _configured_mixer(config, model)
        mixers: dict[str, Mixer] = {}
        for name, length in lengths.items():
            make: MakeMixer = configured if length > 1 and name != STATISTICS else DenseMixer
            if schedule.groups:  # an allreduce within each group, and gossip between groups
                mixers[name] = HierarchicalMixer(transport, ledger, placement, schedule.groups, make)
            else:
                mixers[name] = make(transport, ledger, placement)
    except CodecError as error:
        raise ConfigError(f"exchange.codec: {error}") from error
    return GossipExchange(transport, schedule, mixers, ledger, elements=sum(lengths.values()))


def _configured_mixer(config: Config, model: FlatModel) -> MakeMixer:
    codec = make_codec(config.exchange.codec, model, config.seed)
    method, step = config.exchange.method, config.exchange.gossip.step
    if (radius := config.exchange.gossip.radius) is not None:
        return lambda transport, ledger, placement: ClippedMixer(
            transport, ledger, placement, codec, radius=radius
        )
    return lambda transport, ledger, placement: mixing(
        transport, codec, placement=placement, method=method, step=step, ledger=ledger
    )
