"""The ``pace`` and ``simulate`` sections: synchronisation, virtual time and simulated attacks."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal

from pydantic import BeforeValidator, Field

from hpc_fl.config.section import Named, Section, expand, one_of
from hpc_fl.core.limits import Count, NotNegative, Positive


class Attack(Named):
    """A simulated attack by the first ``parties`` parties.

    ``sign_flip`` sends the negated update, ``gaussian`` sends noise, ``label_flip`` trains on reversed class
    labels, ``a_little`` shifts the honest mean by a few standard deviations, ``inner_product`` sends a
    negative multiple of the honest mean, and ``nan`` sends NaNs.
    """

    name: Literal["sign_flip", "gaussian", "label_flip", "a_little", "inner_product", "nan"]
    parties: Count = 1


class Simulate(Section):
    """Virtual time and simulated attacks.

    Attributes:
        periods: Mean seconds for a round of local training, per party or one value for all.
        law: The distribution from which each duration is drawn around that mean.
        spread: The standard deviation of the logarithm, for ``lognormal``.
        links: Seconds added for each exchange, per party or one value for all.
        trace: A file with one line per party that lists the durations of its rounds.
        attack: Byzantine parties. If no other key is set, the run stays in real time.
    """

    periods: Annotated[tuple[Positive, ...], Field(min_length=1)] = (1.0,)
    law: Literal["constant", "exponential", "lognormal"] = "constant"
    spread: Positive = 0.5
    links: Annotated[tuple[NotNegative, ...], Field(min_length=1)] = (0.0,)
    trace: Path | None = None
    attack: Annotated[Attack, BeforeValidator(expand)] | None = None


class _PushPull(Named):
    """A party sends after every ``push`` rounds, and fetches the model before every ``pull`` rounds."""

    push: Count = 1
    pull: Count = 1


class Ssp(_PushPull):
    """Stale synchronous parallel: the fastest party is at most ``bound`` rounds ahead of the slowest."""

    name: Literal["ssp"] = "ssp"
    bound: Annotated[int, Field(ge=0)] = 2


if TYPE_CHECKING:
    Pace = Named
else:
    Pace = one_of(
        "synchronous",
        Named.plain("synchronous", "A round waits for the slowest party of its cohort."),
        _PushPull.plain("asynchronous", "No party waits, and a round is one new version of the model."),
        Ssp,
    )
