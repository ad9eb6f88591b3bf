"""Applies the decisions of :mod:`hpc_fl.strategies.delay` to a configuration.

Error feedback delivers a part of each update only in later rounds. That is the delay. The server makes up for
it by extrapolating its step (``lookahead``), and a guard reacts if the updates start to oscillate.
"""

from hpc_fl.compression.specs import Spec
from hpc_fl.config import Config
from hpc_fl.config.exchange import ExchangeSection
from hpc_fl.engine.plan.collective import codec_is_idle
from hpc_fl.strategies import Strategy
from hpc_fl.strategies.delay import TRAIN, FeedbackDelay, momentum_of


def uses_feedback(section: ExchangeSection, codec: Spec) -> bool:
    """Return whether the codec gets error feedback. The section cannot tell if a user's is unbiased."""
    return not codec.unbiased if section.keeps is None else section.keeps


def delay_of(config: Config, codec: Spec, ranks: int) -> FeedbackDelay:
    """Return the description of the delay that the run's codec and error feedback cause."""
    section = config.exchange
    is_in_use = section.topology is None and not codec_is_idle(config, ranks)
    return FeedbackDelay(codec, is_in_use and uses_feedback(section, codec), TRAIN)


def is_adaptive(config: Config) -> bool:
    """Return whether the local optimiser scales its steps itself. Every one but SGD counts as such."""
    return config.training.optimizer.name != "SGD"


def has_outer_momentum(strategy: Strategy) -> bool:
    """Return whether the strategy is DiLoCo or a subclass, with the momentum that a delay harms."""
    return strategy.is_of_family("outer_optimizer") and bool(momentum_of(strategy))
