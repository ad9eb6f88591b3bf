"""Chooses a gossip run's strategy, and its method by the rules of :mod:`hpc_fl.gossip.training`."""

from dataclasses import replace

from hpc_fl.compression import Codec
from hpc_fl.config import Config
from hpc_fl.engine.plan.components import component, require_strategy_type
from hpc_fl.gossip.rules import GossipRun
from hpc_fl.gossip.topology import Schedule
from hpc_fl.gossip.training import FEW_STEPS, Choice, choose, momentum_lasts
from hpc_fl.strategies import DPSGD, Decentralised


def make_decentralised(config: Config) -> Decentralised:
    """Construct the gossip strategy. It is D-PSGD for ``fedavg``."""
    if config.strategy.spec.family not in ("gossip", "custom"):
        return DPSGD()
    strategy: Decentralised = component(config.strategy, "strategy")()
    require_strategy_type(strategy, Decentralised, config.strategy, "no exchange.topology")
    return strategy


def choose_gossip(
    config: Config, strategy: Decentralised, codec: Codec, n: int, schedule: Schedule
) -> tuple[GossipRun, Choice]:
    """Return what the rules know about a buffer of ``n`` elements, and the mixers that they choose for it."""
    section = config.exchange
    method: str = section.gossip.method
    is_plain_method = method == "lookahead"
    has_momentum = _has_lasting_momentum(config, is_plain_method=is_plain_method)
    run = GossipRun(codec, n, schedule, strategy, has_momentum, is_plain_method)
    # The section of a user's codec may have another default than the codec itself.
    is_default = section.method == next(iter(codec.mixed_by), None)
    if method == "auto" and not is_default:
        method = section.method
    return run, choose(run, method, section.gossip.step)


def recorded_choice(
    config: Config, strategy: Decentralised, run: GossipRun, choice: Choice
) -> dict[str, str]:
    """Return the record's ``gossip_rule``, and also its ``gossip_method`` unless a plain method is equal."""
    if choice.rule is None or run.n <= 1:
        return {}
    # Compare the rule's choice with what a user would get by naming its method.
    named = replace(run, local_momentum=_has_lasting_momentum(config, is_plain_method=True), is_earlier=True)
    plain = choose(named, str(choice.models.method), config.exchange.gossip.step)
    has_other_buffers = bool(strategy.travels(run.n))
    if plain.models == choice.models and (plain.others == choice.others or not has_other_buffers):
        return {"gossip_rule": choice.rule}
    return {"gossip_rule": choice.rule, "gossip_method": choice.rule}


def recorded_momentum(run: GossipRun, choice: Choice) -> dict[str, float]:
    """Return the record's ``gossip_momentum``, for the share that the codec loses of a Gaussian update."""
    if choice.models.method != "lookahead" or run.n <= 1:
        return {}
    return {"gossip_momentum": choice.models.damping.momentum(1 - run.sent_share, run.period)}


def _has_lasting_momentum(config: Config, *, is_plain_method: bool) -> bool:
    """Return whether the local momentum outlasts a round. The plain method ``lookahead`` has its own rule."""
    steps = config.training.steps
    optimizer = config.training.optimizer
    if is_plain_method:
        return config.keeps_optimizer and (steps or FEW_STEPS) < FEW_STEPS
    groups = optimizer.options(), *config.training.optimizer_groups.values()
    is_stateless = optimizer.name == "SGD" and not any(group.get("momentum") for group in groups)
    return momentum_lasts(steps, has_state=config.keeps_optimizer and not is_stateless)
