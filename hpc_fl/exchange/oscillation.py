"""Damps the residuals of a run that error feedback and momentum drive into a growing oscillation.

Under top-k, an element waits in the residual for many rounds. So does one under 1-bit, if its updates are far
larger than those of its block. No fixed extrapolation covers such a delay. Shrinking the residuals in each
round bounds the delay, but loses updates, so the guard waits until the run diverges.

There is one rule: the aggregates grow, although they lead nowhere. Growth alone proves nothing, because the
gradients of a deep network grow tenfold as it leaves its first plateau. But those gradients add up, whereas
the aggregates of an oscillation cancel, and so their path is many times as long as their sum.

The *length* of an aggregate is its L2 norm, and the *path* is the sum of the recent lengths. The *detour* is
the path divided by the length of the aggregates' sum, for which a short linear *sketch* stands in.

The aggregate is all that the guard looks at, so privacy guarantees are unaffected.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf, sqrt
from typing import Final

import numpy as np
import torch
from torch import Tensor

from hpc_fl.core.multidevice.tensor import parts_of
from hpc_fl.core.state import State

RESIDUAL_DAMPING: Final = 0.5
_MILD_DAMPING: Final = 0.8
"""Each alarm multiplies the damping by one of these. The mild one lets top-k's small elements accumulate."""
_GROWTH: Final = 1.2
"""The noise of the batches alone can raise the average length by nearly this factor."""
_WINDOW: Final = 10
"""The rounds over which the length and the sum are averaged, and that the guard waits after an alarm."""
_PATH_ROUNDS: Final = 100
"""The path forgets at this pace, since the noise of a converged run would lengthen it without end."""
_MOST_DETOUR: Final = 20.0
"""The path over the sum's length. It is at most 1 for equal aggregates, and about 7 for pure noise."""
_SPIKE_DETOUR: Final = 2.5
"""Error feedback spreads a spike over a few aggregates, whose path stays below this multiple of their sum."""
_SKETCH: Final = 1021
"""The numbers that stand for the sum, whatever the model's size. A prime does not match a layer's width."""
_CHUNK: Final = 4096 * _SKETCH
_CPU_CHUNK: Final = 64 * _SKETCH
"""The elements that are converted to float64 at a time."""
_STATE: Final = "oscillation"
_NUMBERS: Final = 11
"""A state has these before its sums. torch.distributed.checkpoint loads it only into one of equal length."""


class OscillationGuard:
    """Watches the aggregates, which are equal on all ranks, and decides how the residuals are damped.

    Args:
        on_detection: Called when damping starts. It lasts for the rest of the run.
        sparse: Whether the codec selects elements.
        growth: Aggregates that are this many times as long as in the calmest rounds have grown.
        filling: The growth that the filling of the residuals may explain, which does not hasten an alarm.

    Attributes:
        alarms: How often the damping has been raised.
        damping: The factor by which the residuals are to be multiplied in each round.
        is_bounded: Whether a local optimiser such as Adam bounds the updates. They then cannot grow much.
        waiting: The rounds that an element waits. Until the residuals have filled, only a blow-up counts.
    """

    alarms: int
    damping: float
    _rounds: int
    _waited: int  # The rounds since the last alarm, or since the learning rate last rose.
    _average: float  # The moving average of the aggregates' lengths.
    _calmest: float  # The lowest such average since then, or 0 if there is none yet.
    _harmless: float  # A length up to this never raises an alarm.
    _path: float
    _local_lr: float
    _sums: np.typing.NDArray[np.float64]

    def __init__(
        self,
        on_detection: Callable[[], object],
        *,
        sparse: bool = False,
        growth: float = _GROWTH,
        filling: float = 1.0,
    ) -> None:
        self._on_detection = on_detection
        self.growth = growth
        self.is_bounded = False
        self._sparse = sparse
        self._filling = filling
        self.waiting = 0.0
        self.restore({})

    @property
    def detected(self) -> bool:
        """Whether the residuals are to be damped."""
        return self.damping < 1

    def observe(self, aggregate: Tensor, local_lr: float = 0.0) -> None:
        """Count a round's aggregate. ``local_lr`` is the learning rate with which its length scales."""
        if local_lr > self._local_lr:  # A warm-up lets the updates grow for a good reason.
            self._waited = 0
            self._calmest = 0.0
        self._local_lr = local_lr

        length, sketch = _measure(aggregate)
        self._rounds += 1
        self._waited += 1
        self._average += (length - self._average) / min(self._rounds, _WINDOW)
        self._path += length - self._path / _PATH_ROUNDS

        # These are views of the rows of ``_sums``, which change in place.
        total, smoothed, centre = self._sums
        total += sketch
        # Smoothing twice leaves the centre of an oscillation, which is the run's true progress.
        smoothed += (total - smoothed) / min(self._rounds, _WINDOW / 2)
        centre += (smoothed - centre) / min(self._rounds, _WINDOW)

        if self._waited >= _WINDOW and self._average:
            # The centre lags behind a spike, which the sum itself has followed at once.
            cancels = self._path > _SPIKE_DETOUR * np.linalg.norm(total)
            progress = float(np.linalg.norm(centre)) if cancels else inf  # Infinity rules out an alarm.
            self._judge(self._average, progress)

    def _judge(self, length: float, progress: float) -> None:
        """Raise the damping if the average ``length`` has grown, and the path has led nowhere."""
        # Aggregates that have shrunk to half of the first ones are converging, whatever their noise does.
        self._harmless = self._harmless or length / 2
        self._calmest = min(self._calmest or inf, length)

        filled = self.waiting + _WINDOW  # The average lags behind the aggregates by a window.
        # An element then holds the noise of that many rounds, against a window's in the first average.
        explained = sqrt(filled / _WINDOW) if self._rounds <= filled and not self.detected else 1.0
        growth = length / self._calmest / explained

        # Strong growth lowers the detour that is allowed, by up to half. Bounded updates cannot grow much, so
        # they always get that lowest limit.
        urgency = 2.0 if self.is_bounded else min(max(1.0, growth / self._filling), 2.0)
        allowed = _MOST_DETOUR * progress / urgency
        if growth > self.growth and length > self._harmless and self._path > allowed:
            self.alarm(is_mild=self._sparse and self._path < 2 * _MOST_DETOUR * progress)

    def alarm(self, *, is_mild: bool = False) -> None:
        """Raise the damping, and warn the first time."""
        if not self.detected:
            self._on_detection()
        self.alarms += 1
        self.damping *= _MILD_DAMPING if is_mild else RESIDUAL_DAMPING
        self._waited = 0
        self._calmest = self._average  # Only new growth shows that this damping is too weak.

    def state(self) -> dict[str, Tensor]:
        """Return the guard's state on the host."""
        numbers = [self._rounds, self.alarms, self._average, self._calmest, self._harmless, self._path]
        # The zero in place 6 tells this layout from earlier ones.
        numbers += [0, self._waited, self.damping, self._local_lr, 0]
        return {_STATE: torch.from_numpy(np.concatenate([numbers, self._sums.ravel()]))}

    def restore(self, state: State) -> None:
        """Load a result of :meth:`state`. Without one, the guard starts again."""
        stored = state[_STATE].tolist() if _STATE in state else [0.0] * (_NUMBERS + 3 * _SKETCH)
        self._rounds = int(stored[0])
        self.alarms = int(stored[1])
        self.damping = stored[8] if _STATE in state else 1.0
        self._average, self._calmest, self._harmless, self._path = stored[2:6]
        self._waited = int(stored[7])
        self._local_lr = stored[9]
        self._sums = np.reshape(stored[_NUMBERS:], (3, _SKETCH))


def _measure(aggregate: Tensor) -> tuple[float, np.typing.NDArray[np.float64]]:
    """Return the aggregate's length, and a short linear image of the aggregate that is about as long."""
    width = 2 * _SKETCH
    offset = 0
    totals = []
    for part in parts_of(aggregate):
        # The sum of squares, followed by the sums of the elements at each position modulo ``width``.
        total = torch.zeros(1 + width, dtype=torch.float64, device=part.device)
        for chunk in torch.split(part.detach().reshape(-1), _CHUNK if part.is_cuda else _CPU_CHUNK):
            # Pad both ends to whole rows, so that an element's column does not depend on the chunks.
            padding = offset % width, -(offset + len(chunk)) % width
            values = torch.nn.functional.pad(chunk, padding).double()
            total[0] += values.dot(values)
            total[1:] += values.view(-1, width).sum(0)
            offset += len(chunk)
        totals.append(total)

    whole = np.sum([total.cpu().numpy() for total in totals], axis=0)
    # Opposite signs keep the elements' common mean from piling up.
    sketch = whole[1 : 1 + _SKETCH] - whole[1 + _SKETCH :]
    # Rounding to float32 hides the order of the sums, which depends on the rank's threads and devices.
    return float(np.float32(np.sqrt(whole[0]))), sketch.astype(np.float32).astype(np.float64)
