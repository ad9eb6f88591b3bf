"""A run round by round, for what no formula holds: stragglers, unlike links, ranks that die, no barriers.

Without any of these it takes as long as the formula says. All random numbers are drawn before the first round
and belong to a rank and a round: more stragglers are the same ones and some more, and none of them is faster.
"""

import math
from dataclasses import dataclass
from typing import Annotated

import numpy as np
from numpy.typing import NDArray
from pydantic import Field

from hpc_fl.config.section import Section
from hpc_fl.limits import Count, NotNegative, Positive
from hpc_fl.prediction.forecast import RoundForecast

_MEAN, _DEVIATION = math.sqrt(2 / math.pi), math.sqrt(1 - 2 / math.pi)
"""Of the magnitude of a normal variable."""
_Floats = NDArray[np.float64]
_Share = Annotated[float, Field(ge=0, le=1)]
_Factor = Annotated[float, Field(ge=1)]


class Scenario(Section):
    """What goes wrong in ``rounds`` rounds.

    ``stragglers``: the share of ranks that compute ``slowdown`` times as long in all rounds; ``jitter``: by
    how much, relatively, a local step is longer now and then, on any rank (a long round has many steps, and
    its mean varies less). ``slow_links``: the share of ranks whose link is ``slower`` times slower.
    ``lifetime``: mean seconds until a rank dies; null: none does. Others notice it after ``notice`` seconds.
    ``gossip``: no barrier, a rank waits for the one neighbour that sends to it in this round.
    """

    rounds: Count = 10
    stragglers: _Share = 0.0
    slowdown: _Factor = 2.0
    jitter: NotNegative = 0.0
    slow_links: _Share = 0.0
    slower: _Factor = 4.0
    lifetime: Positive | None = None
    notice: NotNegative = 0.03
    gossip: bool = False
    seed: Annotated[int, Field(ge=0)] = 0


@dataclass(frozen=True)
class SimulationResult:
    """``ends``: by round, the second at which the last rank has finished it; ``waited``: the mean share of
    the time in which a rank that lives waits for others; ``dead``: ranks that died.
    """

    ends: tuple[float, ...]
    waited: float
    dead: int


def simulate(scenario: Scenario, round_: RoundForecast, ranks: int, steps: float = 1.0) -> SimulationResult:
    """The rounds of a run of which ``round_`` is one on equal ranks, with ``steps`` local steps each."""
    rng = np.random.default_rng(scenario.seed)
    slow = np.where(rng.random(ranks) < scenario.stragglers, scenario.slowdown, 1.0)
    links = np.where(rng.random(ranks) < scenario.slow_links, scenario.slower, 1.0)
    deaths = rng.exponential(size=ranks) * (scenario.lifetime or math.inf)
    # The mean of the steps' delays, by the central limit theorem.
    spread = rng.standard_normal((scenario.rounds, ranks)) * _DEVIATION / math.sqrt(max(1.0, steps))
    late = 1 + scenario.jitter * np.maximum(0.0, _MEAN + spread)
    busy = slow * (round_.compute * late + round_.encode)

    everybody, doublings = np.arange(ranks), max(1, (ranks - 1).bit_length())
    begin, ends = np.zeros(ranks), list[float]()
    for number, seconds in enumerate(busy):
        # Nobody waits for a dead rank once its death is known.
        ready = np.where(begin + seconds < deaths, begin + seconds, deaths + scenario.notice)
        members = everybody[None]  # all meet at once, or each rank the one that sends to it
        if scenario.gossip:
            members = np.stack([everybody, everybody - (1 << number % doublings)], axis=1) % ranks
        seconds_of = round_.exchange * links[members]
        begin = _exchanged(ready[members].max(1), deaths[members], seconds_of, scenario.notice)
        ends.append(float(begin[np.isfinite(begin)].max(initial=0.0)))
    ends = [end for end in ends if end]
    total = ends[-1] if ends else 0.0
    living = deaths > total
    working = float(busy[:, living].sum()) / max(1, int(living.sum()))
    waited = 1 - (working + round_.exchange * len(ends)) / total if total else 0.0
    return SimulationResult(tuple(ends), max(0.0, waited), ranks - int(living.sum()))


def _exchanged(start: _Floats, deaths: _Floats, seconds: _Floats, notice: float) -> _Floats:
    """When exchanges that begin at ``start`` (E,) end, infinite where all members are dead. ``deaths`` and
    ``seconds`` (E, members): of each member its death, and how long its link takes.

    Where a member dies meanwhile, an exchange begins again as soon as the others know.
    """
    while True:
        alive = start[:, None] < deaths
        end: _Floats = start + np.where(alive, seconds, 0.0).max(1)
        died = np.where(alive & (deaths <= end[:, None]), deaths, -math.inf).max(1)
        if not np.isfinite(died).any():
            return np.where(alive.any(1), end, math.inf)
        start = np.where(np.isfinite(died), died + notice, start)
