"""Several updates of one party in one round, which a FedBuff buffer larger than the federation requires.

The exchange takes one row per party. A party's k updates are therefore merged into their mean, and the
scheduler multiplies its weight by k.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace

import torch
from torch import Tensor

from hpc_fl.engine.rounds.asynchronous.scheduler import ArrivalScheduler
from hpc_fl.training.executor import Received, StepHook, Trained
from hpc_fl.training.executors.loop import LoopExecutor


@dataclass(frozen=True)
class UpdateMerger:
    """Merges a party's updates so that each keeps its own staleness discount.

    Attributes:
        discount: The strategy's factor for an update of a given staleness.
        trainable: The number of trainable elements. Averaged buffers follow them.
    """

    discount: Callable[[int], float]
    trainable: int

    def __call__(self, updates: Iterable[tuple[int, Tensor, Trained]]) -> Trained:
        """Merge (staleness, start model, result) triples, given in the order of arrival.

        The merged update appears to start from the first model, and the strategy discounts it by the first
        staleness. Its averaged buffers are those of the last update.
        """
        remaining = iter(updates)
        n = self.trainable
        first_staleness, first_start, first = next(remaining)
        total = first.update.clone()
        losses = [first.loss]
        for staleness, start, trained in remaining:
            factor = self.discount(staleness) / self.discount(first_staleness)
            total[:, :n].add_(trained.update[:, :n], alpha=factor)
            # The buffers are not summed: take the latest values, as a change from the first start model.
            total[:, n:] = trained.update[:, n:] + (start[n:] - first_start[n:])
            losses.append(trained.loss)
        total[:, :n].div_(len(losses))
        return replace(first, update=total, loss=torch.stack(losses).mean(0))


class RepeatingExecutor:
    """Trains each party as often as it arrives in a round of virtual time, and merges its updates.

    Args:
        executor: The executor of a single update.
        scheduler: The source of the arrivals.
        merge: Merges the updates of one party.
    """

    name = "loop"
    side_by_side = 1

    def __init__(self, executor: LoopExecutor, scheduler: ArrivalScheduler, merge: UpdateMerger) -> None:
        self._executor = executor
        self._scheduler = scheduler
        self._merge = merge
        self.optimizers = executor.optimizers

    def train(
        self, party_ids: Sequence[int], received: Received, round_: int, hook: StepHook | None = None
    ) -> Iterator[Trained]:
        for party in party_ids:
            yield self._merge(self._updates(party, round_, hook))

    def _updates(
        self, party: int, round_: int, hook: StepHook | None
    ) -> Iterator[tuple[int, Tensor, Trained]]:
        """Train the party once for each of its arrivals, and yield (staleness, start model, result)."""
        arrivals = self._scheduler.arrivals(round_)
        for leg, version in enumerate((arrivals.started[party], *arrivals.repeats.get(party, ()))):
            start = self._scheduler.model(version)
            self._executor.leg = leg  # Gives each of the party's updates its own batches.
            (trained,) = self._executor.train([party], start, round_, hook)
            yield round_ - version, start, trained
