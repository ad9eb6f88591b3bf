"""Tells from the aggregates alone whether a model swings back and forth instead of making progress.

The sum of all aggregates so far stands for the model's path. Its slow average is the centre of any
oscillation, and the length of that average is the run's progress. The swing is the distance from the centre
to a quick average, as a share of the progress. In a healthy run, the swing falls until it is small.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import numpy as np
import torch
from torch import Tensor

from hpc_fl.core.multidevice.tensor import parts_of

_QUICK_ROUNDS: Final = 5
"""An average over so many rounds removes most of the codec's noise, but not an oscillation."""
_SLOW_ROUNDS: Final = 10
_HARMLESS_SWING: Final = 0.2
"""Below this, the swing of a random walk, such as privacy noise makes, falls too slowly to tell."""
_HARMLESS_SPARSE_SWING: Final = 0.3
"""Elements that are sent rarely move in larger jumps."""
_NOTABLE_FALL: Final = 0.9
_OUTWARD_SHARE: Final = 0.8
"""If this share of the swing leads away from the start, the run is speeding up, as after a plateau."""
_PATIENCE: Final = 20
"""The rounds without a notable fall of the swing after which a run has stalled."""
_SKETCH: Final = 1021
"""The numbers that stand for the sum, whatever the model's size. A prime does not match a layer's width."""
_CHUNK: Final = 4096 * _SKETCH
_CPU_CHUNK: Final = 64 * _SKETCH
"""The elements that are converted to float64 at a time."""


def measure(aggregate: Tensor) -> tuple[float, np.typing.NDArray[np.float64]]:
    """Return the aggregate's length, and a short linear image of the aggregate that is about as long."""
    width, offset, totals = 2 * _SKETCH, 0, []
    for part in parts_of(aggregate):
        total = torch.zeros(1 + width, dtype=torch.float64, device=part.device)
        for chunk in torch.split(part.detach().reshape(-1), _CHUNK if part.is_cuda else _CPU_CHUNK):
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


class SwingWatch:
    """Follows the sum of the aggregates.

    Args:
        sparse: Whether the codec selects elements.
        stored: A result of :meth:`values` to continue from, or nothing.
    """

    def __init__(self, *, sparse: bool, stored: Sequence[float] = ()) -> None:
        self._harmless = _HARMLESS_SPARSE_SWING if sparse else _HARMLESS_SWING
        self._idle_rounds, self._last_swing, *sums = stored or [0.0] * (2 + 3 * _SKETCH)
        self._sums = np.reshape(sums, (3, _SKETCH))
        """The sum, its quick average, and the slow average of that."""

    @property
    def distance(self) -> float:
        """The length of the quick average of the sum."""
        return float(np.linalg.norm(self._sums[1]))

    @property
    def progress(self) -> float:
        """The length of the slow average of the sum."""
        return float(np.linalg.norm(self._sums[2]))

    @property
    def has_stalled(self) -> bool:
        """Whether a large swing has lasted."""
        return self._idle_rounds >= _PATIENCE

    def add(self, sketch: np.typing.NDArray[np.float64], *, is_excused: bool) -> None:
        """Count an aggregate's ``sketch``. A round that ``is_excused`` restarts the wait for a fall."""
        total, quick, slow = self._sums
        total += sketch
        quick += (total - quick) / _QUICK_ROUNDS
        slow += (quick - slow) / _SLOW_ROUNDS
        swing = float(np.linalg.norm(quick - slow)) / progress if (progress := self.progress) else 0.0
        advances = self.distance > progress * (1 + _OUTWARD_SHARE * swing)
        if is_excused or swing < max(self._harmless, _NOTABLE_FALL * self._last_swing):
            self._idle_rounds, self._last_swing = 0, swing
        elif not advances:
            self._idle_rounds += 1

    def values(self) -> list[float]:
        """Return the state."""
        return [self._idle_rounds, self._last_swing, *self._sums.ravel().tolist()]
