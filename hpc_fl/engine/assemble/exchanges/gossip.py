"""Builds the mixers of a gossip run from the configuration."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial

from hpc_fl.comm.transport import Transport
from hpc_fl.compression import Codec, Identity
from hpc_fl.config import Config
from hpc_fl.core.flat import STATISTICS
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.engine.assemble.exchanges.codec import make_codec
from hpc_fl.engine.assemble.exchanges.exchange_context import ExchangeContext
from hpc_fl.engine.assemble.parts import make_decentralised
from hpc_fl.errors import CodecError, ConfigError
from hpc_fl.exchange import GossipExchange
from hpc_fl.gossip import ClippedMixer, DenseMixer, HierarchicalMixer, Mixer, PairwiseMixer, Placement
from hpc_fl.gossip.topology import Schedule
from hpc_fl.gossip.training import (
    FEW_STEPS,
    TrainingMixers,
    damping_for,
    default_mixers,
    is_fragile,
    rotation_helps,
)
from hpc_fl.strategies import MODEL, Decentralised, GradientTracking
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
    config, model, placement = context.config, context.model, context.placement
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
    """Choose a buffer's mixer. Statistics and single numbers are never encoded."""
    config, section = context.config, context.config.exchange
    encoded = length > 1 and name != STATISTICS
    codec = make_codec(section.codec, context.model, config.seed) if encoded else Identity()
    clipped = encoded or name == STATISTICS or (length == context.model.shared == 1 and name != MASS)
    if section.gossip.radius is not None and clipped:
        return partial(ClippedMixer, codec=codec, radius=section.gossip.radius)
    if not encoded:
        return DenseMixer
    if strategy.pairwise:
        return partial(PairwiseMixer, seed=config.seed, timeout=config.comm.timeout, waits=False)
    mixers = configured_mixers(config, codec, length, schedule, of_models=name == MODEL)
    return replace(mixers, rotates=False) if context.unrotated_gossip else mixers


def configured_mixers(
    config: Config, codec: Codec, n: int, schedule: Schedule, *, of_models: bool = True
) -> TrainingMixers:
    """Return the method for the models of n parameters, or for a strategy's other buffers.

    A step size without a method is CHOCO's.
    """
    section, strategy = config.exchange, make_decentralised(config)
    short_rounds = (config.training.steps or FEW_STEPS) < FEW_STEPS
    lasting = (config.keeps_optimizer and short_rounds) or strategy.follows_mixing
    period = schedule.period or 1  # Public copies then reject a user's graph that changes without a period.
    if section.method == "choco" == next(iter(codec.mixed_by), None) and section.gossip.leaves_method_open:
        exact_mean = strategy.needs_exact_mean or not of_models
        chosen = default_mixers(codec, n, schedule, exact_mean=exact_mean, lasting_momentum=lasting)
        return replace(chosen, period=period, rotates=rotation_helps(codec, n))
    mixers = TrainingMixers(codec, section.method, period, section.gossip.step)
    if section.method == "lookahead":
        return replace(mixers, damping=damping_for(codec, n, schedule, lasting_momentum=lasting))
    return mixers


def stall_notices(context: ExchangeContext, schedule: Schedule) -> Iterator[str]:
    """Yield a sentence if lookahead may never send the small updates of a sparsifier."""
    config, n = context.config, context.model.shared
    if config.exchange.codec.name != "topk" or config.exchange.method not in ("choco", "lookahead"):
        return
    mixers = configured_mixers(
        config, make_codec(config.exchange.codec, context.model, config.seed), n, schedule
    )
    if mixers.method != "lookahead":
        return
    advice = "Use exchange.codec=onebit, or exchange.gossip.method=choco for IID data"
    if is_fragile(schedule):
        yield f"warning: on {schedule.name}, top-k gossip may never send small updates, and stall. {advice}."
    elif not mixers.rotates or context.unrotated_gossip:
        yield (
            f"this top-k gossip may never send small updates, and stall. {advice}, or start a run with the "
            "default ratio and method."
        )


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
    if isinstance(strategy, GradientTracking) and not schedule.symmetric:
        raise ConfigError(
            f"exchange.gossip.radius: on the directed topology {schedule.name} a sender cannot know what its "
            f"neighbour clipped, so the corrections of {name} no longer sum to zero. Use an undirected "
            "topology."
        )
