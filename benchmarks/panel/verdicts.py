"""Judges a compressed run against the dense run of the same seed."""

from typing import NamedTuple


class Gap(NamedTuple):
    """How far a compressed run trails its dense run. A NaN counts as ruined.

    Attributes:
        loss_factor: Its loss as a multiple of the dense loss.
        lost_points: The points of accuracy that it loses, or 0 for a task without an accuracy.
    """

    loss_factor: float
    lost_points: float

    @property
    def is_healthy(self) -> bool:
        """Whether the run is as good as the dense one, so that a warning about it is false."""
        return self._is_within(loss_factor=1.1, lost_points=1.0)

    @property
    def is_poor(self) -> bool:
        """Whether the run is clearly worse than the dense one. A ruined run is poor too."""
        return not self._is_within(loss_factor=1.5, lost_points=3.0)

    @property
    def is_ruined(self) -> bool:
        """Whether the run is so much worse that it must warn."""
        return not self._is_within(loss_factor=2.5, lost_points=5.0)

    def _is_within(self, *, loss_factor: float, lost_points: float) -> bool:
        return self.loss_factor <= loss_factor and self.lost_points <= lost_points
