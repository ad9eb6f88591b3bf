"""Builds the mixers of a gossip run from the configuration."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial

from hpc_fl.comm.transport import Transport
from hpc_fl.compression import Identity
from hpc_fl.core.flat import STATISTICS
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.engine.assemble.context import ExchangeContext
from hpc_fl.engine.assemble.exchanges.codec import make_codec
from hpc_fl.engine.features.gossip.choice import choose_gossip
from hpc_fl.errors import CodecError, ConfigError
from hpc_fl.exchange import GossipExchange
from hpc_fl.gossip import ClippedMixer, DenseMixer, HierarchicalMixer, Mixer, PairwiseMixer, Placement
from hpc_fl.gossip.topology import Schedule
from hpc_fl.strategies import MODEL, Decentralised
from hpc_fl.strategies.decentralised import MASS

MakeMixer = Callable[[Transport, Ledger, Placement], Mixer]


def make_gossip_exchange(
    context: ExchangeContext, strategy: Decentralised, schedule: Schedule
) -> GossipExchange:
    """Build a mixer for each buffer that the parties mix. Every rank must call it.

    Args:
        context: The model and the ranks that the exchange serves.
        strategy: The strategy, which names the buffers.
        schedule: The mixing matrices.

    Raises:
        ConfigError: If the codec or the clipping radius does not fit the method or the weights, or if
            pairwise averaging is configured and a rank does not host exactly one party.
    """
    config = context.config
    model = context.model
    placement = context.parties.placement
    if strategy.pairwise and any(len(ids) != 1 for ids in placement):
        raise ConfigError(
            f"strategy.name: got {config.strategy.name!r} with {config.parties} parties on {len(placement)} "
            f"ranks, but needs one per rank. Use parties={len(placement)}, or -n {config.parties}"
        )
    if config.exchange.gossip.radius is not None:
        _check_clipping(context, strategy, schedule)

    lengths = {MODEL: model.shared, **strategy.travels(model.shared)}
    if model.buffer_segments:
        lengths[STATISTICS] = model.n - model.trainable
    mixers: dict[str, Mixer] = {}
    try:
        for name, length in lengths.items():
            make = _mixer_of(context, strategy, schedule, name, length)
            if schedule.groups:
                make = partial(HierarchicalMixer, groups=schedule.groups, inner=make)
            mixers[name] = make(context.transport, context.ledger, placement)
    except CodecError as error:
        raise ConfigError(f"exchange.codec: {error}") from error
    return GossipExchange(context.transport, schedule, mixers, context.ledger, elements=sum(lengths.values()))


def _mixer_of(
    context: ExchangeContext, strategy: Decentralised, schedule: Schedule, name: str, length: int
) -> MakeMixer:
    """Choose a buffer's mixer, with a codec of its own. Statistics and single numbers are never encoded."""
    config = context.config
    section = context.config.exchange
    encoded = length > 1 and name != STATISTICS
    codec = make_codec(context) if encoded else Identity()
    # Single helper numbers, such as push-sum's mass, are not clipped. A model of one parameter is.
    clipped = encoded or name == STATISTICS or (length == context.model.shared == 1 and name != MASS)
    if section.gossip.radius is not None and clipped:
        return partial(ClippedMixer, codec=codec, radius=section.gossip.radius)
    if not encoded:
        return DenseMixer
    if strategy.pairwise:
        return partial(PairwiseMixer, seed=config.seed, timeout=config.comm.timeout, waits=False)
    _, choice = choose_gossip(config, strategy, codec, length, schedule)
    mixers = choice.models if name == MODEL else choice.others
    # Public copies then reject a user's graph that changes without a period.
    return replace(mixers, period=schedule.period or 1)


def _check_clipping(context: ExchangeContext, strategy: Decentralised, schedule: Schedule) -> None:
    """Reject strategies that rely on a sum over the parties which clipping does not preserve."""
    name = context.config.strategy.name
    if schedule.groups and len(schedule.groups) == 1:
        raise ConfigError(
            "exchange.gossip.radius: a hierarchical topology clips only between groups, and all parties are "
            "in one group. Use another topology, or more groups."
        )
    if not schedule.doubly_stochastic:
        raise ConfigError(
            f"exchange.gossip.radius: {name} mixes {schedule.name} by push-sum, whose weights do not match "
            "clipped models. Use dpsgd on an undirected or regular topology, or remove the radius."
        )
    if strategy.tracks_gradients and not schedule.symmetric:
        raise ConfigError(
            f"exchange.gossip.radius: on the directed topology {schedule.name} a sender cannot know what its "
            f"neighbour clipped, so the corrections of {name} no longer sum to zero. Use an undirected "
            "topology."
        )
