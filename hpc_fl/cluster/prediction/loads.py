"""The local work of each rank, counted from the cohorts, the parties' sizes and the placement of a run."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

import numpy as np

from hpc_fl.config import Config
from hpc_fl.data import place
from hpc_fl.data.source import Int64Array
from hpc_fl.engine.plan.cohort import make_cohort
from hpc_fl.training.batching.batches import LocalSteps
from hpc_fl.training.division import divide, round_costs

_MOST_ROUNDS: Final = 32
"""The loads are averaged over the first cohorts only, so that a long run is predicted quickly."""
_MOST_DRAWS: Final = 1 << 16


class Load(NamedTuple):
    """The local work of a mean round.

    Attributes:
        busiest: The steps of the busiest rank.
        total: The steps of all ranks.
        parties: The most parties on one rank.
        idle: The number of ranks that train no party, and are no servers.
    """

    busiest: float
    total: float
    parties: float
    idle: float


@dataclass(frozen=True)
class RankLoads:
    """Places the first cohorts of a run on any number of ranks, as the run would.

    Attributes:
        config: The run's configuration.
        sizes: Each party's number of samples.
        obstacle: Why parties stay on their home ranks, or None if each cohort is divided.
        placed_by_size: False if the home ranks are chosen before the sizes are known.
    """

    config: Config
    sizes: Int64Array
    obstacle: str | None
    placed_by_size: bool = True

    def on(self, ranks: int) -> Load:
        """Return the load on ``ranks`` ranks, which include any servers."""
        training = self.config.training
        sizes = self.sizes
        local = LocalSteps(training.step_size, training.epochs, training.steps, training.drop_last)
        trainers = max(1, min(ranks - self.config.comm.servers, len(sizes)))
        homes = None if self.obstacle is None else self._homes(trainers)

        by_round: list[Any] = []
        for cohort in self._cohorts():
            counts = sizes[cohort]
            steps = local.total(counts, cohort).astype(np.float64)
            if training.step_size is None:  # A full batch takes time in proportion to its samples.
                steps *= counts / sizes.mean()
            # The rank of each party in the cohort: dealt out by cost if parties may move, and else its home.
            if homes is None:
                rank_of = divide(round_costs(local, counts, cohort), max(1, min(trainers, len(cohort))))
            else:
                rank_of = homes[cohort]
            busiest = np.bincount(rank_of, weights=steps, minlength=1).max()
            parties = np.bincount(rank_of, minlength=1).max()
            idle = max(0, ranks - self.config.comm.servers - len(np.unique(rank_of)))
            by_round.append((busiest, steps.sum(), parties, idle))
        return Load(*np.mean(by_round, axis=0).tolist())

    def __str__(self) -> str:
        if self.obstacle is None:
            return "each cohort is divided among the ranks"
        return f"parties train on their home ranks ({self.obstacle})"

    def _homes(self, ranks: int) -> Int64Array:
        """Return each party's home rank."""
        homes = np.zeros_like(self.sizes)
        weights = self.sizes if self.placed_by_size else homes + 1  # Unknown sizes all count as 1.
        for rank, hosted in enumerate(place(weights, ranks)):
            homes[list(hosted)] = rank
        return homes

    def _cohorts(self) -> Iterator[list[int]]:
        """Yield the parties that train in the first rounds. Large cohorts vary little, so fewer suffice."""
        config = self.config
        rng = np.random.default_rng(0)
        draw = make_cohort(config, self.sizes)
        n_rounds = max(1, min(config.rounds, _MOST_ROUNDS, _MOST_DRAWS // max(1, draw.expected())))
        for round_ in range(n_rounds):
            if config.cohort.name == "power_of_choice":  # The candidates' losses are unknown.
                yield rng.permutation(draw(round_))[: config.cohort.options()["size"]].tolist()
            else:
                yield list(draw(round_))
