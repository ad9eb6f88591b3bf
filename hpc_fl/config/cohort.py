"""The ``cohort`` section: which parties take part in a round, and when the round closes."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Literal

from pydantic import Field

from hpc_fl.config.section import Named, one_of
from hpc_fl.core.limits import Count, Extent, Positive, Share


class CohortSection(Named):
    """The keys that every cohort has.

    Attributes:
        first: Close the round when this many updates have arrived. None waits for the whole cohort.
        within: Close the round this many seconds after its start. None sets no deadline.
        late: Whether a late update is dropped, or counts in the round in which it arrives.
    """

    first: Count | None = None
    within: Positive | None = None
    late: Literal["drop", "next"] = "drop"

    @property
    def reweights(self) -> bool:
        """Whether an update's weight depends on how its party was chosen, or the update may be predicted."""
        return self.name in ("clustered", "norm", "lazy", "ornstein_uhlenbeck")


class _Sized(CohortSection):
    size: Count


class FixedRounds(CohortSection):
    """One list of party ids per round, repeated from the start after the last list."""

    name: Literal["fixed"] = "fixed"
    rounds: Annotated[tuple[tuple[int, ...], ...], Field(min_length=1)]


class PoissonSection(CohortSection):
    """Each party takes part independently with probability ``rate``.

    With noise in ``exchange.transforms`` the draw is secret, which amplifies privacy by subsampling.
    """

    name: Literal["poisson"] = "poisson"
    rate: Share


class PowerOfChoice(_Sized):
    """Draw ``candidates`` in proportion to their samples, and train the ``size`` with the highest loss."""

    name: Literal["power_of_choice"] = "power_of_choice"
    candidates: Count


class Norm(_Sized):
    """All parties, or ``candidates`` of them, train. About ``size`` send, sampled by their update's norm."""

    name: Literal["norm"] = "norm"
    candidates: Count | None = None


class LazySection(CohortSection):
    """All parties train, and a party sends nothing if its update is close to the one that it sent last.

    ``threshold`` is relative to the mean updates of the last ``memory`` rounds.
    """

    name: Literal["lazy"] = "lazy"
    threshold: Positive = 0.8
    memory: Extent = 10


All = CohortSection.plain("all", "Every party takes part in every round.")

if TYPE_CHECKING:
    Cohort = CohortSection
else:
    Cohort = one_of(
        "all",
        All,
        _Sized.plain("uniform", "``size`` parties per round, drawn uniformly."),
        _Sized.plain("weighted", "``size`` parties per round, drawn in proportion to their samples."),
        PoissonSection,
        _Sized.plain("clustered", "One draw from each of ``size`` clusters with equally many samples."),
        PowerOfChoice,
        Norm,
        LazySection,
        _Sized.plain(
            "ornstein_uhlenbeck",
            "All parties train, and the ``size`` with the least predictable updates send the difference.",
        ),
        FixedRounds,
    )
