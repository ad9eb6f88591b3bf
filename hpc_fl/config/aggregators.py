"""The ``exchange.aggregator`` section: how the updates of a round are combined into one."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Any, Literal

from pydantic import Field

from hpc_fl.config.section import Custom, Named, one_of
from hpc_fl.core.arithmetic import ceil_div
from hpc_fl.core.limits import Count, NonNegativeInt, Positive


class Robust(Named):
    """A rule that tolerates Byzantine parties."""

    bucket: Count = 1
    """Bucketing, for non-IID data: the rule is applied to means of this many parties, drawn again in every
    round.
    """

    def options(self) -> dict[str, Any]:
        """Return the rule's arguments: every key but the name and ``bucket``."""
        return {key: value for key, value in super().options().items() if key != "bucket"}

    @property
    def compares_updates(self) -> bool:
        """Whether the rule finds outliers by comparing a round's updates, rather than by a fixed bound."""
        return True

    def buckets(self, updates: int) -> int:
        """Return the number of rows that the rule sees in a round of ``updates`` updates."""
        return ceil_div(updates, self.bucket)

    def is_mean(self, parties: int) -> bool:
        """Return whether the rule is no better than the mean in a round of ``parties`` updates."""
        return self.compares_updates and self.buckets(parties) <= 2


class TrimmedMeanSection(Robust):
    """Coordinate-wise trimmed mean."""

    name: Literal["trimmed_mean"] = "trimmed_mean"
    made_by = "exchange.robust:TrimmedMean"
    trim: Annotated[float, Field(ge=0, lt=0.5)] = 0.1
    """Fraction of the values that is dropped at each end, and so the tolerated fraction of Byzantine parties.
    """

    def is_mean(self, parties: int) -> bool:
        return int(self.trim * self.buckets(parties)) == 0


class Counting(Robust):
    """A rule that assumes a largest number of Byzantine parties."""

    attackers: NonNegativeInt = 1
    """Number f of Byzantine parties to tolerate. A round needs at least 2f + 3 updates."""

    def most_attackers(self, updates: int) -> int:
        """Return the largest f for which a round of ``updates`` updates has 2f + 3 buckets, or else 0."""
        return max(0, (self.buckets(updates) - 3) // 2)


class NormBoundSection(Robust):
    """Norm bounding: the unweighted mean of the clipped updates."""

    name: Literal["norm_bound"] = "norm_bound"
    made_by = "exchange.robust:NormBound"
    norm: Positive | None = None
    """The largest L2 norm of an update. Null means the median of the updates' norms."""

    @property
    def compares_updates(self) -> bool:
        return self.norm is None


class CentredClippingSection(Robust):
    """Centred clipping: iterate from the global model towards the updates, clipping each party's pull."""

    name: Literal["centred_clipping"] = "centred_clipping"
    made_by = "exchange.robust:CentredClipping"
    radius: Positive = 1.0
    """Clipping radius. Choose about the norm of an honest update."""
    steps: Count = 3
    """Number of iterations."""

    @property
    def compares_updates(self) -> bool:
        return False


class CustomAggregator(Custom):
    """A rule with the methods of ``hpc_fl.exchange.robust.Aggregator``."""


Mean = Named.plain("mean", "The mean, weighted by ``strategy.weighting``.")

if TYPE_CHECKING:
    Aggregator = Named
else:
    Aggregator = one_of(
        "mean",
        Mean,
        Robust.plain(
            "median",
            "Coordinate-wise median, unweighted. It tolerates fewer than half Byzantine parties.",
            "exchange.robust:Median",
        ),
        TrimmedMeanSection,
        Robust.plain(
            "geometric_median",
            "Geometric median (RFA): the point with the smallest sum of distances to the updates. It "
            "tolerates fewer than half Byzantine parties.",
            "exchange.robust:GeometricMedian",
        ),
        Counting.plain(
            "krum", "Krum: the one update that is closest to its nearest neighbours.", "exchange.robust:Krum"
        ),
        Counting.plain(
            "multi_krum",
            "Multi-Krum: the mean of all but the ``attackers`` updates with the worst Krum scores.",
            "exchange.robust:MultiKrum",
        ),
        NormBoundSection,
        CentredClippingSection,
        CustomAggregator,
    )
