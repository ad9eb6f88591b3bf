"""The gradient of a party's loss over all of its samples, at the values that it received."""

from collections.abc import Sequence
from dataclasses import replace

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from hpc_fl.training.executor import Executor, LocalWork, Received, StepHook
from hpc_fl.training.optim import OptimizerSpec


def frozen_epoch(work: LocalWork) -> LocalWork:
    """Return ``work`` changed to one epoch at learning rate 0, as :class:`WholeGradients` needs it."""
    steps = replace(work.steps, epochs=1, steps=None, drop_last=False, each=None, stragglers=0.0)
    return replace(work, steps=steps, optimizer=OptimizerSpec("SGD", {"lr": 0.0}), clip_norm=None)


class WholeGradients(StepHook):
    """Computes each party's full gradient by accumulating its batch gradients over one epoch.

    ``executor`` must run :func:`frozen_epoch` work, and ``samples`` holds every party's sample count.
    """

    def __init__(self, executor: Executor, work: LocalWork, samples: NDArray[np.int64]) -> None:
        self._executor = executor
        self._work = work
        self._samples = samples
        self._sums: dict[int, Tensor] = {}
        self._seen: dict[int, int] = {}

    def __call__(self, party_ids: Sequence[int], received: Received, round_: int) -> dict[int, Tensor]:
        """Return each party's mean gradient (trainable,) over all its samples at ``received``."""
        self._sums = {}
        self._seen = dict.fromkeys(party_ids, 0)
        for _ in self._executor.train(party_ids, received, round_, self):
            pass
        return self._sums

    def gradient(self, party_ids: Sequence[int], params: Tensor, grads: Tensor, received: Tensor) -> None:
        for party, row in zip(party_ids, grads, strict=True):
            samples = int(self._samples[party])
            seen = self._seen[party]
            size = self._work.steps.batch_size or samples
            remaining = samples - seen
            # A remainder of fewer than ``smallest`` samples has joined the last batch.
            in_batch = remaining if remaining < size + self._work.steps.smallest else size
            self._seen[party] = seen + in_batch
            total = self._sums.setdefault(party, torch.zeros_like(row))
            total.add_(row, alpha=in_batch / samples)
