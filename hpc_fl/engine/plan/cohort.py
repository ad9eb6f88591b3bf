"""Constructs the configured rule that draws each round's parties."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import numpy as np

from hpc_fl.config import Config
from hpc_fl.data.source import Int64Array
from hpc_fl.training.cohort import Clustered, Cohort, FixedCohort, Poisson, RandomCohort

COHORTS: Final[dict[str, Callable[[Any, Config, Any], Cohort]]] = {
    **dict.fromkeys(
        ("all", "lazy", "ornstein_uhlenbeck"), lambda _, config, __: FixedCohort([range(config.parties)])
    ),
    "uniform": lambda section, config, _: RandomCohort(config.parties, section.size, config.seed),
    "poisson": lambda section, config, _: Poisson(config.parties, section.rate, config.seed),
    "weighted": lambda section, config, sizes: _by_size(config, section.size, sizes),
    "clustered": lambda section, config, sizes: Clustered(section.size, config.seed, sizes),
    "power_of_choice": lambda section, config, sizes: _by_size(config, section.candidates, sizes),
    "norm": lambda section, config, _: RandomCohort(
        config.parties, section.candidates or config.parties, config.seed
    ),
    "fixed": lambda section, _, __: FixedCohort(section.rounds),
}
"""The builder of each cohort rule, which takes its section, the configuration and the parties' sizes."""


def make_cohort(config: Config, sizes: Int64Array) -> Cohort:
    """Build the configured rule that draws each round's parties, given every party's number of samples."""
    return COHORTS[config.cohort.name](config.cohort, config, sizes)


def _by_size(config: Config, size: int, sizes: Int64Array) -> RandomCohort:
    """Draw parties in proportion to their samples, without also weighting them by their samples.

    Strategies whose server state is a weighted sum of party states keep the plain weights, and so does CoCoA.
    Their fixed point does not depend on who is drawn.
    """
    strategy = config.strategy
    solver = config.training.solver
    # These are the exceptions above, in which the parties and the server accumulate the same state.
    paired = (strategy.spec.by_share and strategy.spec.keeps) or (solver and solver.name == "cocoa")
    by_samples = strategy.options().get("weighting", "samples") != "equal"
    return RandomCohort(config.parties, size, config.seed, sizes, unbiased=by_samples and not paired)


def arrivals_per_round(config: Config, sizes: Int64Array) -> int:
    """Return how often one party can arrive in a round: repeatedly if a buffer exceeds the parties."""
    buffer = int(config.strategy.options().get("buffer", 1))
    return buffer if buffer > np.count_nonzero(sizes) else 1
