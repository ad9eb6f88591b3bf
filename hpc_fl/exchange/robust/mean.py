"""The weighted mean as an aggregator, for exchanges that gather every party's update."""

from dataclasses import dataclass

from torch import Tensor


@dataclass(frozen=True)
class Mean:
    """The weighted mean of the updates. It is not robust."""

    def __call__(self, rows: Tensor, weights: Tensor) -> Tensor:
        return (weights / weights.sum()) @ rows
