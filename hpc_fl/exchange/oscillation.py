"""Detects that error feedback and server momentum drive each other into a growing oscillation.

Under top-k, an element waits in the residual for many rounds. So does one under 1-bit, if its updates are far
larger than those of its block. No fixed lookahead covers such a delay. Halving the residuals in each round
bounds it to one round, but costs accuracy on other tasks, so it is done only once the aggregate has begun to
grow. The aggregate is all that this looks at, so privacy guarantees are unaffected.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import numpy as np
import torch
from torch import Tensor

from hpc_fl.core.state import State

RESIDUAL_DAMPING: Final = 0.5
_WINDOW: Final = 5
"""The rounds over which the length is averaged. The residuals build up during as many at the start."""
_STREAK: Final = 3
"""So many long aggregates must follow each other, since one may be a spike or an unusual cohort."""
_FORGETTING: Final = 1.002
"""The factor by which the calmest length rises in each round. Growth that is slower than this is normal."""
_SPARSE_GROWTH: Final = 4.0
"""A sparse aggregate may grow by this factor in a healthy run, since its residuals take long to fill."""
_STATE: Final = "oscillation"


class OscillationGuard:
    """Watches the length of the aggregates, which are equal on all ranks.

    Args:
        on_detection: Called once, when the oscillation is found.
        sparse: Whether the codec selects elements.
        growth: Aggregates that are this many times as long as in the calmest rounds are an oscillation.
    """

    _rounds: int
    _streak: int
    _average: float
    _calmest: float
    _local_lr: float

    def __init__(
        self, on_detection: Callable[[], object], *, sparse: bool = False, growth: float = 2.0
    ) -> None:
        self._on_detection, self._growth = on_detection, growth * (_SPARSE_GROWTH if sparse else 1.0)
        self.restore({})

    @property
    def detected(self) -> bool:
        """Whether the residuals are to be damped from now on."""
        return self._streak >= _STREAK

    def observe(self, aggregate: Tensor, local_lr: float = 0.0) -> None:
        """Count a round's aggregate. ``local_lr`` is the learning rate with which its length scales."""
        if self.detected:
            return
        if local_lr > self._local_lr:  # A warm-up lets the updates grow for a good reason.
            self._rounds = 0
        # Rounding to float32 hides the order of the sum, which depends on the rank's threads and devices.
        length = float(np.float32(float(torch.linalg.vector_norm(aggregate, dtype=torch.float64))))
        self._rounds, self._local_lr = self._rounds + 1, local_lr
        self._average += (length - self._average) / min(self._rounds, _WINDOW)
        is_early = self._rounds <= _WINDOW
        self._calmest = self._average if is_early else min(_FORGETTING * self._calmest, self._average)
        self._streak = self._streak + 1 if not is_early and length > self._growth * self._calmest > 0 else 0
        if self.detected:
            self._on_detection()

    def state(self) -> dict[str, Tensor]:
        """Return the guard's state on the host."""
        values = [self._rounds, self._streak, self._average, self._calmest, self._local_lr]
        return {_STATE: torch.tensor(values, dtype=torch.float64, device="cpu")}

    def restore(self, state: State) -> None:
        """Load a result of :meth:`state`. Without one, the guard starts again."""
        values: list[float] = state[_STATE].tolist() if _STATE in state else [0.0] * 5
        self._rounds, self._streak = int(values[0]), int(values[1])
        self._average, self._calmest, self._local_lr = values[2:]
