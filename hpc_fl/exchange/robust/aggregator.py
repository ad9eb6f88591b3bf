"""The interface of aggregation rules."""

from __future__ import annotations

from typing import Protocol

from torch import Tensor


class Aggregator(Protocol):
    """Combines the updates of B parties into one.

    Every rank calls the rule with bitwise identical arguments and must get the same result. If the class has
    an attribute ``round``, it is set to the current :class:`hpc_fl.training.context.Round`, whose ``counted``
    lists the parties of the rows in ascending order.

    A rule that bounds updates instead of discarding outliers may also define ``contributions(rows, weights,
    result, spread)``: see :func:`hpc_fl.exchange.robust.attribution.contributions`.
    """

    def __call__(self, rows: Tensor, weights: Tensor) -> Tensor:
        """Aggregate one buffer.

        Args:
            rows: The finite float32 updates (B, n). They may be overwritten.
            weights: The positive weights (B,) of the parties.

        Returns:
            The aggregate (n,).
        """
        ...
