"""The ``cohort`` section: which parties take part in a round, and when the round closes."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Literal

from pydantic import Field

from hpc_fl.config.section import Named, one_of
from hpc_fl.core.limits import Count, Extent, Positive, Share


class CohortSection(Named):
    """The keys that every cohort has."""

    first: Count | None = None
    """Over-selection: close the round when this many updates have arrived.

    Null waits for the whole cohort. When ``first`` or ``within`` closes a round, the parties that have not
    started skip it. Each rank trains its parties in a new random order in every round, so no id is favoured,
    although parties on fast or lightly loaded ranks are. Such runs are not bitwise reproducible in real time.
    ``counted`` in the record lists the parties that were aggregated.
    """
    within: Positive | None = None
    """Deadline: close the round this many seconds after its start.

    Null means no deadline. With ``data.local``, the others also continue without a site that is away for that
    long.
    """
    late: Literal["drop", "next"] = "drop"
    """What happens to a straggler's update.

    With ``drop``, the party finishes, but its update is discarded and its state is rolled back. With
    ``next``, the update counts in the round in which it arrives, discounted by its staleness.
    """

    @property
    def reweights(self) -> bool:
        """Whether an update's weight depends on how its party was chosen, or the update may be predicted."""
        return self.name in ("clustered", "norm", "lazy", "ornstein_uhlenbeck")


class _Sized(CohortSection):
    size: Count
    """Number of parties per round."""


class FixedRounds(CohortSection):
    """Cohorts that you list."""

    name: Literal["fixed"] = "fixed"
    rounds: Annotated[tuple[tuple[int, ...], ...], Field(min_length=1)]
    """One list of party ids per round, repeated from the start after the last list."""


class PoissonSection(CohortSection):
    """Poisson sampling: each party is drawn independently, so a round may be empty.

    With noise the draw is secret, which amplifies privacy.
    """

    name: Literal["poisson"] = "poisson"
    rate: Share
    """Each party's probability of taking part in a round."""


class PowerOfChoice(_Sized):
    """Power-of-choice (Cho et al., AISTATS 2022).

    Of the candidates, the ``size`` with the highest loss train. It converges faster at first, and is biased
    towards those parties.
    """

    name: Literal["power_of_choice"] = "power_of_choice"
    candidates: Count
    """Parties that are drawn, in proportion to their samples, to have their loss measured."""


class Norm(_Sized):
    """Optimal client sampling (Chen et al., TMLR 2022).

    All candidates train, and each sends with a probability that grows with the norm of its weighted update.
    ``size`` is the expected number of senders. Weights are divided by that probability, so the mean is
    unbiased. A rank holds its parties' updates until all have trained.
    """

    name: Literal["norm"] = "norm"
    candidates: Count | None = None
    """Number of parties that are drawn to train. Null means all."""


class LazySection(CohortSection):
    """Lazy aggregation (LAQ; Sun et al., 2022).

    All parties train. A party whose update is close to its last one sends nothing, so that the last one is
    reused. In each round one party, in turn, always sends. For ``exchange.collective: allgather``, and codecs
    with error feedback.
    """

    name: Literal["lazy"] = "lazy"
    threshold: Positive = 0.8
    """Threshold for sending, relative to the recent mean updates.

    A larger value sends fewer bytes and learns more slowly.
    """
    memory: Extent = 10
    """Number of recent rounds whose mean updates set the threshold."""


All = CohortSection.plain("all", "Full participation: every party in every round.")

if TYPE_CHECKING:
    Cohort = CohortSection
else:
    Cohort = one_of(
        "all",
        All,
        _Sized.plain("uniform", "Uniform sampling without replacement."),
        _Sized.plain(
            "weighted",
            "Parties are drawn without replacement, in proportion to their numbers of samples. Each weight "
            "is divided by the party's probability of being drawn, so that size does not count twice. "
            "``weighting: equal``, SCAFFOLD, FedDyn, ADMM, EASGD and CoCoA keep their plain weights.",
        ),
        PoissonSection,
        _Sized.plain(
            "clustered",
            "Clustered sampling (Fraboni et al., ICML 2021): one draw, in proportion to samples, from each "
            "of ``size`` clusters with equally many samples. A party drawn twice counts twice. The mean is "
            "unbiased, with less variance than independent draws.",
        ),
        PowerOfChoice,
        Norm,
        LazySection,
        _Sized.plain(
            "ornstein_uhlenbeck",
            "All train, and the ``size`` parties whose updates differ most from their predictions send "
            "(Ribero and Vikalo, 2020). A prediction is the party's last update times a fitted decay, and "
            "stands in for a party that does not send. A rank holds its parties' updates until all have "
            "trained.",
        ),
        FixedRounds,
    )
