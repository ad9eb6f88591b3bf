"""95% confidence intervals of the AUROC, for independent rows and for rows that are clustered by person.

Hanley, McNeil: The Meaning and Use of the Area under a Receiver Operating Characteristic Curve, Radiology
1982. Obuchowski: Nonparametric Analysis of Clustered ROC Curve Data, Biometrics 1997.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import log, sqrt, tanh
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

_Z: Final = 1.96
_TAIL: Final = 0.025
_T_QUANTILES: Final = (12.706, 4.303, 3.182, 2.776)
"""The 97.5% quantiles of Student's t for 1 to 4 degrees of freedom, where the expansion is too coarse."""


class Census(NamedTuple):
    """The numbers of rows and of people in a test set. A person with both outcomes counts in both classes."""

    rows: int
    people: int
    negative_people: int = 0
    positive_people: int = 0

    @classmethod
    def of(cls, people: NDArray[np.int64], labels: NDArray[np.int64] | None = None) -> Census:
        """Count rows given their people (n,) and, if they have any, their binary outcomes (n,)."""
        classes = () if labels is None else (people[labels == 0], people[labels == 1])
        return cls(len(people), *(len(np.unique(codes)) for codes in (people, *classes)))

    @property
    def clustered(self) -> bool:
        """Whether some person has several rows."""
        return self.people < self.rows

    @property
    def rarer_class(self) -> int:
        """The number of people in the class that has fewer."""
        return min(self.negative_people, self.positive_people)


def row_interval(area: float, negatives: float, positives: float) -> list[float]:
    """Return Hanley and McNeil's interval, given the number of independent rows in each class."""
    if area in (0, 1):
        return _separated_interval(area, min(negatives, positives))

    # Q1 and Q2 of the paper.
    q1 = area / (2 - area)
    q2 = 2 * area**2 / (1 + area)
    variance = area * (1 - area) + (positives - 1) * (q1 - area**2) + (negatives - 1) * (q2 - area**2)
    margin = _Z * sqrt(max(0.0, variance) / (negatives * positives))
    return [max(0.0, area - margin), min(1.0, area + margin)]


def person_interval(area: float, sums: Sequence[float], rows: Sequence[float], census: Census) -> list[float]:
    """Return the interval from Obuchowski's variance, on the logit scale and with Student's t.

    Args:
        area: The AUROC.
        sums: Let u and v be a person's sums of (placement value - area) over their negative and their
            positive rows. These are the sums of u^2, v^2 and u v over all people.
        rows: The numbers of negative and of positive rows.
        census: The numbers of people.
    """
    if census.rarer_class < 2:
        return [0.0, 1.0]
    if area in (0, 1):
        return _separated_interval(area, census.rarer_class)

    # variance = sum(u^2) / N^2 + sum(v^2) / P^2 + 2 sum(u v) / (N P) for N negative and P positive rows,
    # where each term is corrected by n / (n - 1) for its number of people.
    people = census.negative_people, census.positive_people, census.people
    divisors = rows[0] ** 2, rows[1] ** 2, rows[0] * rows[1] / 2
    variance = sum(
        n / (n - 1) * term / divisor for n, term, divisor in zip(people, sums, divisors, strict=True)
    )
    # The logit's derivative, 1 / (area (1 - area)), takes the standard error to the logit scale.
    margin = _t_quantile(census.rarer_class - 1) * sqrt(max(0.0, variance)) / (area * (1 - area))
    centre = log(area / (1 - area))
    # (1 + tanh(x / 2)) / 2 is the sigmoid of x.
    return [(1 + tanh(end / 2)) / 2 for end in (centre - margin, centre + margin)]


def _separated_interval(area: float, pairs: float) -> list[float]:
    """Return the interval if the scores separate the classes, so that the estimated variance is zero.

    With a true AUROC of A, that many independent pairs are all ranked correctly with probability A^pairs.
    """
    bound = float(_TAIL ** (1 / pairs))
    return [bound, 1.0] if area else [0.0, 1 - bound]


def _t_quantile(freedom: int) -> float:
    """Return the 97.5% quantile of Student's t within 0.3%, by the Cornish-Fisher expansion."""
    if freedom <= len(_T_QUANTILES):
        return _T_QUANTILES[freedom - 1]
    return _Z + 2.3724 / freedom + 2.8227 / freedom**2 + 2.5561 / freedom**3
