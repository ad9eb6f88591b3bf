"""Applies the decisions of :mod:`hpc_fl.strategies.delay` to a configuration.

Error feedback delivers a part of each update only in later rounds. That is the delay. The server makes up for
it by extrapolating its step (``lookahead``), and a guard reacts if the updates start to oscillate.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from typing import Any

from hpc_fl.config import Config
from hpc_fl.core.telemetry.log import print_and_log
from hpc_fl.engine.assemble.exchanges.codec import declared_codec, uses_feedback
from hpc_fl.engine.assemble.exchanges.exchange_context import ExchangeContext
from hpc_fl.engine.assemble.parts import make_strategy
from hpc_fl.strategies import DiLoCo, FedAvg, Strategy
from hpc_fl.strategies.delay import TRAIN, FeedbackDelay, momentum_of


def codec_is_idle(config: Config, ranks: int) -> bool:
    """Return whether the codec would only encode the sums between ranks, and there is a single rank."""
    return ranks == 1 and config.exchange.carrier not in ("dense", "allgather", "gossip", "vote")


def delay_of(config: Config, ranks: int) -> FeedbackDelay:
    """Return the description of the delay that the run's codec and error feedback cause."""
    section = config.exchange
    codec = declared_codec(config.exchange.codec)
    is_in_use = section.topology is None and not codec_is_idle(config, ranks)
    return FeedbackDelay(codec, is_in_use and uses_feedback(section, codec), TRAIN)


def is_adaptive(config: Config) -> bool:
    """Return whether the local optimiser scales its steps itself. Every one but SGD counts as such."""
    return config.training.optimizer.name != "SGD"


def has_outer_momentum(config: Config) -> bool:
    """Return whether the strategy is DiLoCo or a subclass, with the momentum that a delay harms."""
    strategy = make_strategy(config)
    return strategy.is_of_family("outer_optimizer") and bool(momentum_of(strategy))


def compensation_options(
    context: ExchangeContext, strategy: Strategy, *, tracked: bool, bounds_extrapolation: bool = False
) -> dict[str, Any]:
    """Return the arguments of an :class:`Exchange` with which it compensates the delay.

    Args:
        context: The run's configuration and ranks.
        strategy: The strategy, whose server step is extrapolated.
        tracked: Whether the parties' state relies on every residual being sent in full.
        bounds_extrapolation: Whether an adaptive local optimiser gets no longer extrapolation than SGD.
    """
    config = context.config
    transport = context.transport
    if config.exchange.delay_compensation is False:
        return {}

    def warn(text: str) -> None:
        if transport.rank == 0:
            print_and_log(__name__, logging.WARNING, f"warning: {text}")

    delay = delay_of(config, transport.size)
    guard = None if tracked else delay.guard(momentum_of(strategy), warn)
    if guard:
        guard.is_bounded = is_adaptive(config)
    lookahead = delay.extrapolation(strategy, local_is_adaptive=is_adaptive(config))
    if bounds_extrapolation:
        lookahead = min(lookahead, strategy.longest_lookahead())
    return {"lookahead": lookahead, "guard": guard}


def accuracy_warnings(config: Config, ranks: int, *, starts_ahead: bool = False) -> Iterator[str]:
    """Yield a warning for the kinds of run that lose over 3 points in ``benchmarks.compression``."""
    delay = delay_of(config, ranks)
    if not delay.is_long:
        return
    name = config.strategy.name
    if config.exchange.codec.rotates and make_strategy(config).is_of_family("outer_optimizer"):
        name = DiLoCo.name if has_outer_momentum(config) else FedAvg.name  # also for a user's subclass
    for text in delay.accuracy_warnings(
        name, local_is_adaptive=is_adaptive(config), rounds=config.rounds, starts_ahead=starts_ahead
    ):
        yield f"warning: exchange.codec: {text}"


def top_k_notices(config: Config, ranks: int) -> Iterator[str]:
    """Yield a notice for top-k under local Adam, with which a few of the panel's drawn runs are ruined.

    It is no warning, because most such runs end well.
    """
    codec = config.exchange.codec.name
    optimizer = config.training.optimizer.name
    steps_with_adam = optimizer in ("Adam", "AdamW") and not config.strategy.spec.gradient_only
    if codec in ("topk", "qtopk") and steps_with_adam and not codec_is_idle(config, ranks):
        yield (
            f"{codec} with local {optimizer} can end far worse than a dense run, and nothing shows it. "
            "Compare a short run with exchange.codec=fourbit."
        )
