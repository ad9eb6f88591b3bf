"""Builds robust aggregation and simulated attacks from the configuration."""

from __future__ import annotations

from hpc_fl.config import Config
from hpc_fl.config.aggregators import Robust
from hpc_fl.core.flat import FlatModel
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.engine.plan.components import component
from hpc_fl.exchange.robust import Aggregator, Bucketing, Mean, SendersMean
from hpc_fl.exchange.robust.attack import UPDATE_FORGERIES, Attacked
from hpc_fl.exchange.robust.consensus import MedianLocalBuffers
from hpc_fl.exchange.robust.quorum import Quorum
from hpc_fl.exchange.robust.statistics import StatisticsMedian
from hpc_fl.strategies import Strategy
from hpc_fl.training.executor import LocalBuffers


def is_robust(config: Config) -> bool:
    """Return whether the run defends against Byzantine parties, by an aggregator or by clipped gossip."""
    return config.exchange.aggregator.name != "mean" or config.exchange.gossip.radius is not None


def make_aggregator(config: Config, strategy: Strategy) -> Aggregator | None:
    """Return the configured rule under the configured attack, or None for the plain weighted mean."""
    aggregator = _rule(config, strategy) if is_robust(config) else None
    if config.exchange.own_elements:
        aggregator = SendersMean()
    if (attack := config.attack) is not None and attack.name in UPDATE_FORGERIES:
        return Attacked(aggregator or Mean(), attack.name, attack.parties)
    return aggregator


def _rule(config: Config, strategy: Strategy) -> Aggregator:
    section = config.exchange.aggregator
    rule: Aggregator = component(section, "exchange.aggregator", discount=strategy.discount)()
    if not isinstance(section, Robust):
        return rule
    if section.bucket > 1:
        rule = Bucketing(rule, section.bucket)

    # A rule that is the mean even in the largest possible round stays as configured, and the run warns of it.
    size = getattr(strategy, "buffer", 0) or config.cohort.first
    most_updates = int(size or config.cohort.options().get("size", config.parties))
    # The quorum is the fewest updates for which the rule is more than the plain mean.
    quorum = next((count for count in range(1, most_updates + 1) if not section.is_mean(count)), 1)
    return rule if quorum == 1 else Quorum(rule, quorum)


def make_statistics_rule(config: Config) -> StatisticsMedian | None:
    """Return the rule for averaged statistics (BatchNorm), or None for the weighted mean."""
    if not is_robust(config):
        return None
    return StatisticsMedian(config.parties, asynchronous=config.keeps_pace != "synchronous")


def make_local_buffers(
    config: Config, model: FlatModel, ledger: Ledger, *, shares_nothing: bool
) -> LocalBuffers:
    """Return the store of personal parameters and local buffers. A robust run takes their median."""
    kind = MedianLocalBuffers if is_robust(config) else LocalBuffers
    return kind(model, ledger, shares_nothing=shares_nothing)
