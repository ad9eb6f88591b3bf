"""Builds the rule that narrows a drawn cohort by the parties' losses or updates."""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from hpc_fl.config import Config
from hpc_fl.core.flat import FlatModel
from hpc_fl.engine.parties.parties import Parties
from hpc_fl.engine.rounds.selection import ByNorm, HighestLoss, Lazy, Predicted, Selection
from hpc_fl.strategies import Strategy
from hpc_fl.training.evaluation.measure import Measure
from hpc_fl.training.executor import LocalBuffers


def make_selection(
    config: Config,
    strategy: Strategy,
    parties: Parties,
    model: FlatModel,
    buffers: LocalBuffers,
    measure: Measure,
    amounts: NDArray[np.float64] | None = None,
) -> Selection:
    """Build the selection of ``config.cohort``. For a cohort that is only drawn, it selects every party.

    ``amounts`` are those of :class:`Rounds`.
    """
    options = config.cohort.options()
    match config.cohort.name:
        case "power_of_choice":
            return HighestLoss(
                size=options["size"],
                model=model,
                measure=measure,
                store=parties.store,
                buffers=buffers,
            )
        case "norm":
            return ByNorm(size=options["size"], seed=config.seed, measure=measure)
        case "ornstein_uhlenbeck":
            return Predicted(size=options["size"], measure=measure)
        case "lazy":
            party_amounts = parties.sizes if amounts is None else amounts * (parties.sizes > 0)
            weights = strategy.weights(party_amounts).astype(np.float64)
            shares = weights / weights.sum()
            return Lazy(
                threshold=options["threshold"], memory=options["memory"], shares=shares, measure=measure
            )
    return Selection()
