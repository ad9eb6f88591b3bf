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
from hpc_fl.gossip.rules import GossipRun
from hpc_fl.gossip.topology import Schedule
from hpc_fl.gossip.training import (
    FEW_STEPS,
    Choice,
    TrainingMixers,
    choose,
    momentum_lasts,
    warnings_of,
)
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
    placement = context.placement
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
    config = context.config
    section = context.config.exchange
    encoded = length > 1 and name != STATISTICS
    codec = make_codec(section.codec, context.model, config.seed) if encoded else Identity()
    # Single helper numbers, such as push-sum's mass, are not clipped. A model of one parameter is.
    clipped = encoded or name == STATISTICS or (length == context.model.shared == 1 and name != MASS)
    if section.gossip.radius is not None and clipped:
        return partial(ClippedMixer, codec=codec, radius=section.gossip.radius)
    if not encoded:
        return DenseMixer
    if strategy.pairwise:
        return partial(PairwiseMixer, seed=config.seed, timeout=config.comm.timeout, waits=False)
    _, choice = _choice_of(context, schedule, length)
    mixers = choice.models if name == MODEL else choice.others
    # Public copies then reject a user's graph that changes without a period.
    return replace(mixers, period=schedule.period or 1)


def _run_of(
    config: Config, codec: Codec, n: int, schedule: Schedule, *, is_plain_method: bool = False
) -> GossipRun:
    """Describe a run for the rules that choose its gossip method.

    ``is_plain_method`` describes it as under ``exchange.gossip.method: lookahead``.
    ``lasts`` says whether the local optimiser's momentum outlasts a round.
    """
    steps = config.training.steps
    optimizer = config.training.optimizer
    is_earlier = is_plain_method or config.exchange.gossip.method == "lookahead"
    if is_earlier:
        lasts = config.keeps_optimizer and (steps or FEW_STEPS) < FEW_STEPS
    else:
        groups = optimizer.options(), *config.training.optimizer_groups.values()
        is_plain = optimizer.name == "SGD" and not any(group.get("momentum") for group in groups)
        lasts = momentum_lasts(steps, has_state=config.keeps_optimizer and not is_plain)
    return GossipRun(codec, n, schedule, make_decentralised(config), lasts, is_earlier)


def _configured_choice(config: Config, run: GossipRun) -> Choice:
    section = config.exchange
    # The section of a user's codec may have another default than the codec itself.
    is_default = section.method == next(iter(run.codec.mixed_by), None)
    method: str = section.gossip.method
    if method == "auto" and not is_default:
        method = section.method
    return choose(run, method, section.gossip.step)


def _choice_of(context: ExchangeContext, schedule: Schedule, n: int) -> tuple[GossipRun, Choice]:
    config = context.config
    codec = make_codec(config.exchange.codec, context.model, config.seed)
    run = _run_of(config, codec, n, schedule)
    return run, _configured_choice(config, run)


def configured_mixers(config: Config, codec: Codec, n: int, schedule: Schedule) -> TrainingMixers:
    """Return the method of a run for its models of n parameters."""
    return _configured_choice(config, _run_of(config, codec, n, schedule)).models


def recorded_choice(context: ExchangeContext, schedule: Schedule) -> dict[str, str]:
    """Return the record's ``gossip_rule``, and also its ``gossip_method`` unless a plain method is equal."""
    run, choice = _choice_of(context, schedule, context.model.shared)
    if choice.rule is None or run.n <= 1:
        return {}
    # Compare the rule's choice with what a user would get by naming its method.
    earlier = _run_of(context.config, run.codec, run.n, schedule, is_plain_method=True)
    plain = choose(earlier, str(choice.models.method), context.config.exchange.gossip.step)
    has_others = bool(make_decentralised(context.config).travels(run.n))
    is_plain = plain.models == choice.models and (plain.others == choice.others or not has_others)
    if is_plain:
        return {"gossip_rule": choice.rule}
    return {"gossip_rule": choice.rule, "gossip_method": choice.rule}


def recorded_momentum(context: ExchangeContext, schedule: Schedule) -> dict[str, float]:
    """Return the record's ``gossip_momentum``, for the share that the codec loses of a Gaussian update."""
    run, choice = _choice_of(context, schedule, context.model.shared)
    if choice.models.method != "lookahead" or run.n <= 1:
        return {}
    return {"gossip_momentum": choice.models.damping.momentum(1 - run.sent_share, run.period)}


def gossip_notices(context: ExchangeContext, schedule: Schedule) -> Iterator[str]:
    """Yield the warnings about the run's strategy, codec and method on its graph."""
    for text in warnings_of(*_choice_of(context, schedule, context.model.shared), measures_mixing=True):
        yield f"warning: {text}"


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
