"""Separate push and pull intervals: parties train several local rounds between communications.

With ``push`` 2 and ``pull`` 3, a party does the following::

    pull, train, train, push, train, pull, train, push, train, train, push, pull, ...

Progress that has not been pushed yet is added to the model that the party pulls.

Dean et al.: Large Scale Distributed Deep Networks, NeurIPS 2012, section 4.1.

The intervals ``push`` and ``pull`` work under ``ssp``, and with ``fedbuff`` if ``compensate`` is off and the
buffer is at most the number of parties.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace

import numpy as np
import torch
from torch import Tensor

from hpc_fl.core.state import PartyStates
from hpc_fl.training.executor import Received, StepHook, Trained
from hpc_fl.training.executors.loop import LoopExecutor

_LOCAL_MODEL = "own"

Pulls = Callable[[int, int], Iterable[Tensor | None]]
"""Maps a party and a round to the model pulled before each local round, or None where there is no pull."""


class PushPullExecutor:
    """Trains all local rounds between two pushes of a party, and yields their sum as one update.

    Args:
        executor: The executor of a single local round.
        pulls: The models that the parties pull.
        keep_models: Whether a party may continue with its local model after a push, which takes 4n bytes.

    Attributes:
        optimizers: The local model (n,) with which each party continues.
    """

    name = "loop"
    side_by_side = 1

    def __init__(self, executor: LoopExecutor, pulls: Pulls, keep_models: bool) -> None:
        self._executor = executor
        self._pulls = pulls
        self._keep_models = keep_models
        self.optimizers: PartyStates = {}

    def train(
        self, party_ids: Sequence[int], received: Received, round_: int, hook: StepHook | None = None
    ) -> Iterator[Trained]:
        for row, party in enumerate(party_ids):
            start = received if isinstance(received, Tensor) else received[row]
            yield self._train(party, start, round_, hook)

    def _train(self, party: int, received: Tensor, round_: int, hook: StepHook | None) -> Trained:
        # A party whose last update was excluded has no local model, and continues from its last pull.
        local = self.optimizers.get(party, {}).get(_LOCAL_MODEL, received)
        unsent = None  # The sum of the updates since the last push.
        results: list[Trained] = []
        for leg, pulled in enumerate(self._pulls(party, round_)):
            if pulled is None:
                start = local
            elif unsent is None:
                start = pulled
            else:
                start = pulled + unsent
            self._executor.leg = leg  # Gives each local round its own batches.
            (trained,) = self._executor.train([party], start, round_, hook)
            local = start + trained.update[0]
            unsent = trained.update[0] + (0 if unsent is None else unsent)
            results.append(trained)

        assert unsent is not None
        if self._keep_models:
            self.optimizers[party] = {_LOCAL_MODEL: local}
        loss = torch.stack([result.loss for result in results]).mean(0)
        steps = [result.steps for result in results]
        return replace(trained, update=unsent[None], loss=loss, steps=np.sum(steps, axis=0))
