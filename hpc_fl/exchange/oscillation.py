"""Detects that error feedback and momentum drive each other into an oscillation, and damps it.

Under top-k, an element waits in the residual for many rounds. So does one under 1-bit, if its updates are far
larger than those of its block. No fixed extrapolation covers such a delay. Shrinking the residuals in each
round bounds the delay, but costs a healthy run accuracy. Damping is therefore a trial:

1. It starts when the aggregates are too long, compared with the calmest rounds or with the run's progress, or
   when their sum keeps swinging. :mod:`hpc_fl.exchange.swing` defines the progress and the swing.
2. It ends if it does not help. Any aggregate shortens once, as the residuals empty, but only an oscillation
   continues to die down after that.

The aggregate is all that the guard looks at, so privacy guarantees are unaffected.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import torch
from torch import Tensor

from hpc_fl.core.state import State
from hpc_fl.exchange.swing import SwingWatch, measure

RESIDUAL_DAMPING: Final = 0.5
_MILD_DAMPING: Final = 0.8
"""Ends an oscillation that does not grow, and lets more of the small elements through."""
_WINDOW: Final = 5
"""The rounds over which the length is averaged. The residuals build up during as many at the start."""
_STREAK: Final = 3
"""So many long aggregates must follow each other, since one may be a spike or an unusual cohort."""
_FORGETTING: Final = 1.002
"""The factor by which the calmest length rises in each round. Growth that is slower than this is normal."""
_SPARSE_GROWTH: Final = 4.0
"""A sparse aggregate may grow by this factor in a healthy run, since its residuals take long to fill."""
_STALLED_SHARE: Final = 0.5
"""An aggregate that is this share of the progress is too long. Healthy runs from scratch stay below 0.4."""
_FIRST_PROGRESS_ROUND: Final = 20
"""The progress is a slow average, which lags too far before this round."""
_YOUNG_ROUNDS: Final = 100
"""A younger run has made less progress, and is allowed a share that is larger in inverse proportion."""
_SETTLED_SHARE: Final = 0.1
"""Damping ends only if an aggregate is less than this share of the sum of all. The length of noisy or bounded
updates does not show that an oscillation has died down.
"""
_EMPTYING_ROUNDS: Final = 10
"""After so many damped rounds, the average length no longer reflects the earlier residuals."""
_TRIAL_ROUNDS: Final = 30
_TRIAL_GROWTH: Final = 4
"""Each further trial is this many times as long, since its alarm suggests that the last ended too early."""
_NO_TRIAL: Final = 2**52
"""Sparse aggregates that have grown past the alarm would do so again, so their damping never ends."""
_HELPFUL_DECAY: Final = 0.65
"""In the rest of a trial, an oscillation typically falls to 0.4 of its length, and a false alarm to 0.85."""
_STATE: Final = "oscillation"
_GROWTH_VALUES: Final = 5
"""The values in a state of format 7, whose guard watches only for growth and never ends the damping."""
_TRIAL_VALUES: Final = 4


class OscillationGuard:
    """Watches the aggregates, which are equal on all ranks, and decides how the residuals are damped.

    Args:
        on_detection: Called whenever damping starts.
        sparse: Whether the codec selects elements.
        growth: Aggregates that are this many times as long as in the calmest rounds have grown.
        on_dismissal: Called whenever damping ends because it has not helped.

    Attributes:
        damping: The factor by which the residuals are multiplied in each round while :attr:`detected`.
    """

    damping: float
    _rounds: int
    _streak: int
    _average: float
    _calmest: float
    _local_lr: float
    _damped_rounds: int
    _trial_rounds: int
    _emptied_length: float
    _swing: SwingWatch

    def __init__(
        self,
        on_detection: Callable[[], object],
        *,
        sparse: bool = False,
        growth: float = 2.0,
        on_dismissal: Callable[[], object] = lambda: None,
    ) -> None:
        self._on_detection, self._on_dismissal, self._sparse = on_detection, on_dismissal, sparse
        self._growth, self._alarming_growth = growth, growth * (_SPARSE_GROWTH if sparse else 1.0)
        self.restore({})

    @property
    def detected(self) -> bool:
        """Whether the residuals are to be damped."""
        return self._streak >= _STREAK

    def observe(self, aggregate: Tensor, local_lr: float = 0.0) -> None:
        """Count a round's aggregate. ``local_lr`` is the learning rate with which its length scales."""
        if self.detected and self._watches_only_growth:
            return
        if local_lr > self._local_lr:  # A warm-up lets the updates grow for a good reason.
            self._rounds = 0
        length, sketch = measure(aggregate)
        self._rounds, self._local_lr = self._rounds + 1, local_lr
        self._average += (length - self._average) / min(self._rounds, _WINDOW)
        is_early = self._rounds <= _WINDOW
        if not self._watches_only_growth:
            # Sparse aggregates grow where elements wait long, and their jumps then look like a swing.
            has_long_waits = self._sparse and self._average > self._growth * self._calmest
            self._swing.add(sketch, is_excused=is_early or has_long_waits)
        if self.detected:
            self._judge_trial()
        else:
            self._watch(length, is_early=is_early)
        if self.detected and length > self._growth * self._calmest:
            self.damping = min(self.damping, RESIDUAL_DAMPING)

    def _watch(self, length: float, *, is_early: bool) -> None:
        """Start damping after several long aggregates in a row, or once the run has stalled."""
        self._calmest = self._average if is_early else min(_FORGETTING * self._calmest, self._average)
        limit = self._alarming_growth * self._calmest
        if not self._watches_only_growth and self._rounds >= _FIRST_PROGRESS_ROUND:
            limit = min(limit, _STALLED_SHARE * max(1.0, _YOUNG_ROUNDS / self._rounds) * self._swing.progress)
        self._streak = self._streak + 1 if not is_early and length > limit > 0 else 0
        if self.detected or self._swing.has_stalled:
            self._streak, self.damping, self._damped_rounds = _STREAK, _MILD_DAMPING, 0
            if self._sparse and length > self._alarming_growth * self._calmest:
                self._trial_rounds = _NO_TRIAL
            self._on_detection()

    def _judge_trial(self) -> None:
        """Count a damped round, and end the damping if it was needless, or raise it if it is too weak."""
        self._damped_rounds += 1
        distance = self._swing.distance
        if self._damped_rounds == _EMPTYING_ROUNDS - _WINDOW:
            self._rounds = 0  # The average forgets the long aggregates that the full residuals have made.
        elif self._damped_rounds == _EMPTYING_ROUNDS:
            self._emptied_length = self._average
        elif self._damped_rounds > _EMPTYING_ROUNDS and self._average > max(self._emptied_length, distance):
            self.damping = 0.0  # The run diverges even with the delay of one round.
        has_helped = self._average < _HELPFUL_DECAY * self._emptied_length
        is_settled = self._average < _SETTLED_SHARE * distance
        if self._damped_rounds % self._trial_rounds == 0 and is_settled and not has_helped:
            self._rounds = self._streak = 0  # The residuals build up again, as at the start.
            self._trial_rounds *= _TRIAL_GROWTH
            self._on_dismissal()

    def state(self) -> dict[str, Tensor]:
        """Return the guard's state on the host."""
        values = [self._rounds, self._streak, self._average, self._calmest, self._local_lr]
        if not self._watches_only_growth:
            values += [self._damped_rounds, self._trial_rounds, self._emptied_length, self.damping]
            values += self._swing.values()
        return {_STATE: torch.tensor(values, dtype=torch.float64, device="cpu")}

    def restore(self, state: State) -> None:
        """Load a result of :meth:`state`. Without one, the guard starts again."""
        stored: list[float] = state[_STATE].tolist() if _STATE in state else []
        self._watches_only_growth = len(stored) == _GROWTH_VALUES
        growth, rest = stored[:_GROWTH_VALUES] or [0.0] * _GROWTH_VALUES, stored[_GROWTH_VALUES:]
        self._rounds, self._streak = int(growth[0]), int(growth[1])
        self._average, self._calmest, self._local_lr = growth[2:]
        trial = rest[:_TRIAL_VALUES] or [0, _TRIAL_ROUNDS, 0.0, RESIDUAL_DAMPING]
        self._damped_rounds, self._trial_rounds = int(trial[0]), int(trial[1])
        self._emptied_length, self.damping = trial[2:]
        self._swing = SwingWatch(sparse=self._sparse, stored=rest[_TRIAL_VALUES:])
