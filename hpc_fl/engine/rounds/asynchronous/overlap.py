"""Overlap of communication and computation: a round is exchanged while the next one trains.

::

    background     |-- round 0 --|-- round 1 --|-- round 2 --|-- round 3 --|
    main thread                  |exchange|    |exchange|    |exchange|
    starts from    v0            v0            v1            v2

Every round starts from the newest version that is certain to exist, which has staleness 1. The result is
therefore deterministic, whether training or the exchange takes longer.

Li, Yu, Li, Avestimehr, Kim, Schwing: Pipe-SGD, NeurIPS 2018.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from hpc_fl.collectives.collective import with_thread_context
from hpc_fl.core.state import PartyStates
from hpc_fl.engine.rounds.asynchronous.background import BackgroundResult, BackgroundTrainer
from hpc_fl.engine.rounds.asynchronous.scheduler import Arrivals, ArrivalScheduler, MakeHook
from hpc_fl.training.cohort import Cohort
from hpc_fl.training.executor import Received, StepHook, Trained


class OverlapScheduler(ArrivalScheduler):
    """Trains each round one round early. It is also the executor that hands out the results.

    The update of each hosted party, 4n bytes, is held until its round has ended.

    Args:
        trainer: The trainer of the background thread.
        cohort: The rule that draws each round's parties.
        hosted: The parties of this rank.
        last: The number of rounds in the run.
    """

    name = "loop"
    side_by_side = 1
    from_start = True
    virtual_time = False

    def __init__(self, trainer: BackgroundTrainer, cohort: Cohort, hosted: Sequence[int], last: int) -> None:
        super().__init__()
        self._trainer = trainer
        self._cohort = cohort
        self._hosted = frozenset(hosted)
        self._last = last
        self._thread = ThreadPoolExecutor(1, "hpc_fl parties")
        self._results: dict[int, Future[dict[int, BackgroundResult]]] = {}
        self.optimizers: PartyStates = {}

    def _next(self, round_: int) -> Arrivals:
        # Every party starts from the previous version. The next round is in flight from the current one.
        return Arrivals(dict.fromkeys(self._cohort(round_), max(0, round_ - 1)), 0.0, frozenset({round_}))

    def _publish(self, version: int, params: Tensor, make_hook: MakeHook, used: Arrivals | None) -> None:
        super()._publish(version, params, make_hook, used)
        if used is None:
            self._trainer.begin()
        self._results.pop(version - 1, None)  # That round has ended.

        # Keep the current round and the next one in the background thread's queue.
        for round_ in range(version, min(version + 2, self._last)):
            if round_ not in self._results:
                start = self.stale_models[max(0, round_ - 1)]
                local_parties = [party for party in self(round_) if party in self._hosted]
                self._trainer.follow_freezing(round_)
                work = with_thread_context(self._work)
                self._results[round_] = self._thread.submit(work, local_parties, round_, start, make_hook())

    def _work(
        self, parties: Sequence[int], round_: int, start: Tensor, hook: StepHook | None
    ) -> dict[int, BackgroundResult]:
        results = self._trainer.train(parties, start, round_, hook)
        return {result.trained.party_ids[0]: result for result in results}

    def train(
        self, party_ids: Sequence[int], received: Received, round_: int, hook: StepHook | None = None
    ) -> Iterator[Trained]:
        """Wait for the background thread to finish the round, and yield the parties' updates."""
        results = self._results[round_].result()
        for party in party_ids:
            yield self._trainer.take(results[party])

    def expected(self) -> int:
        return self._cohort.expected()

    def weights(self, round_: int, parties: Sequence[int], base: NDArray[np.float32]) -> NDArray[np.float32]:
        return super().weights(round_, parties, self._cohort.weights(round_, parties, base))

    def close(self) -> None:
        """Stop the background thread after its current local step."""
        self._trainer.stopped = True
        self._thread.shutdown(cancel_futures=True)
