"""The ``pace`` and ``simulate`` sections: synchronisation, virtual time and simulated attacks."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal

from pydantic import BeforeValidator, Field

from hpc_fl.config.section import Named, Section, expand, one_of
from hpc_fl.core.limits import Count, NotNegative, Positive


class Attack(Named):
    """A simulated poisoning attack."""

    name: Literal["sign_flip", "gaussian", "label_flip", "a_little", "inner_product", "nan"]
    """``sign_flip`` sends the negated update, ``gaussian`` sends noise, ``label_flip`` trains on reversed
    class labels, ``a_little`` shifts the honest mean by a few standard deviations, ``inner_product`` sends a
    negative multiple of the honest mean, and ``nan`` sends NaNs. All but ``label_flip`` and ``nan`` need
    ``exchange.collective: allgather``, which robust rules use anyway.
    """
    parties: Count = 1
    """Number of attackers. They are the parties with the lowest ids."""


class Simulate(Section):
    """Virtual time and simulated attacks."""

    periods: Annotated[tuple[Positive, ...], Field(min_length=1)] = (1.0,)
    """Mean seconds for a round of local training: one value for each party, or one for all."""
    law: Literal["constant", "exponential", "lognormal"] = "constant"
    """The distribution from which each duration is drawn around that mean."""
    spread: Positive = 0.5
    """For ``lognormal``: the standard deviation of the logarithm."""
    links: Annotated[tuple[NotNegative, ...], Field(min_length=1)] = (0.0,)
    """Communication delay in seconds for each exchange: one value for each party, or one for all."""
    trace: Path | None = None
    """A text file with one line per party that lists the seconds of its rounds.

    A line repeats when it runs out.
    """
    attack: Annotated[Attack, BeforeValidator(expand)] | None = None
    """Simulated Byzantine parties, for testing a robust aggregator.

    If no other key of ``simulate`` is set, the run stays in real time.
    """


class _PushPull(Named):
    """A mode in which a party may train several rounds between its exchanges."""

    push: Count = 1
    """A party sends after this many rounds of local training."""
    pull: Count = 1
    """A party fetches the global model at this interval of rounds, and otherwise continues from its own."""


class Ssp(_PushPull):
    """Stale synchronous parallel (bounded staleness). For ``fedavg``, ``fedprox`` and ``admm``."""

    name: Literal["ssp"] = "ssp"
    bound: Annotated[int, Field(ge=0)] = 2
    """Staleness bound: a party starts at most this many rounds ahead of the slowest party."""


if TYPE_CHECKING:
    Pace = Named
else:
    Pace = one_of(
        "synchronous",
        Named.plain(
            "synchronous",
            "A round waits for its slowest party, unless ``cohort.first`` or ``cohort.within`` closes it "
            "earlier.",
        ),
        _PushPull.plain(
            "asynchronous",
            "No party waits, and a round is one new version of the model. For ``fedasync``, ``fedbuff`` and "
            "``admm``.",
        ),
        Ssp,
    )
