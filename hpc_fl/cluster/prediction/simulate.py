"""A round-by-round simulation of what the formula omits: stragglers, slow links, failures and gossip.

Without these, the result equals the formula's. All random numbers are drawn up front for each rank and round,
so raising the share of stragglers only adds stragglers, and never makes a run faster.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Annotated, Self

import numpy as np
from numpy.typing import NDArray
from pydantic import Field

from hpc_fl.cluster.prediction.forecast import RoundForecast
from hpc_fl.config.section import Section
from hpc_fl.core.limits import Count, NotNegative, Positive

_MEAN, _STD = math.sqrt(2 / math.pi), math.sqrt(1 - 2 / math.pi)
"""The mean and the standard deviation of a half-normal variable."""
_Floats = NDArray[np.float64]
_Share = Annotated[float, Field(ge=0, le=1)]
_Factor = Annotated[float, Field(ge=1)]


class Scenario(Section):
    """The disturbances to simulate.

    Attributes:
        rounds: The number of rounds.
        stragglers: The share of ranks that compute slowly in every round.
        slowdown: The factor by which stragglers compute longer.
        jitter: The relative random delay of each local step. It averages out over the steps of a round.
        slow_links: The share of ranks with a slow link.
        slower: The factor by which those links are slower.
        lifetime: The mean seconds until a rank fails, or None for no failures.
        notice: The seconds until the other ranks detect a failure.
        gossip: Without a configured topology, let a rank wait only for its one-peer exponential neighbour.
        seed: The random seed.
        sigma: Multiplies a rank's local work in each round by a log-normal factor with this sigma.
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
    sigma: NotNegative = 0.0


@dataclass(frozen=True)
class SimulationResult:
    """The outcome of a simulation.

    Attributes:
        ends: The time in seconds at which the last rank finishes each round.
        waited: The mean share of time that a surviving rank waits for others.
        dead: The number of ranks that failed.
    """

    ends: tuple[float, ...]
    waited: float
    dead: int


@dataclass(frozen=True)
class Waits:
    """For whom the ranks of a gossip run wait.

    Attributes:
        messages: The sending and the receiving ranks (2, messages) of each round. The rounds repeat.
        meets_every: All ranks also wait for each other after the multiples of these numbers of rounds.
    """

    messages: Sequence[NDArray[np.int64]]
    meets_every: Sequence[int] = ()

    @classmethod
    def one_peer(cls, ranks: int) -> Self:
        """Return the waits on the one-peer exponential graph."""
        everybody = np.arange(ranks)
        doublings = max(1, (ranks - 1).bit_length())
        return cls([np.stack([(everybody - (1 << k)) % ranks, everybody]) for k in range(doublings)])

    def members(self, round_: int, ranks: int) -> NDArray[np.int64]:
        """Return each rank and its senders (ranks, members). Short rows repeat the rank."""
        senders, receivers = self.messages[round_ % len(self.messages)]
        rows = [[rank] for rank in range(ranks)]
        for sender, receiver in zip(senders.tolist(), receivers.tolist(), strict=True):
            rows[receiver].append(sender)
        width = max(map(len, rows))
        return np.array([row + row[:1] * (width - len(row)) for row in rows])


def simulate(
    scenario: Scenario, round_: RoundForecast, ranks: int, steps: float = 1.0, waits: Waits | None = None
) -> SimulationResult:
    """Simulate a run under ``scenario``, from the forecast of a round that has ``steps`` local steps.

    ``waits`` describes a configured gossip. Without it, every round is one global exchange.
    """
    rng = np.random.default_rng(scenario.seed)
    compute_slowdown = np.where(rng.random(ranks) < scenario.stragglers, scenario.slowdown, 1.0)
    link_slowdown = np.where(rng.random(ranks) < scenario.slow_links, scenario.slower, 1.0)
    death_times = rng.exponential(size=ranks) * (scenario.lifetime or math.inf)
    # The mean of the steps' delays, by the central limit theorem.
    spread = rng.standard_normal((scenario.rounds, ranks)) * _STD / math.sqrt(max(1.0, steps))
    jitter_factor = 1 + scenario.jitter * np.maximum(0.0, _MEAN + spread)
    jitter_factor *= np.exp(scenario.sigma * rng.standard_normal(jitter_factor.shape))
    busy_seconds = compute_slowdown * (round_.compute * jitter_factor + round_.encode)

    waits = waits or (Waits.one_peer(ranks) if scenario.gossip else None)
    begin = np.zeros(ranks)
    ends = list[float]()
    for round_index, seconds in enumerate(busy_seconds):
        # `begin` is the time at which each rank starts this round.
        # Nobody waits for a dead rank once its death is known.
        ready = np.where(begin + seconds < death_times, begin + seconds, death_times + scenario.notice)
        # A row of `members` is one exchange: a single one of all ranks, or under gossip one for each rank.
        # It starts when its last member is ready.
        members = np.arange(ranks)[None] if waits is None else waits.members(round_index, ranks)
        link_seconds = round_.exchange * link_slowdown[members]
        begin = _exchange_end_times(
            ready[members].max(1), death_times[members], link_seconds, scenario.notice
        )
        ends.append(float(begin[np.isfinite(begin)].max(initial=0.0)))
        # Where all ranks meet, the survivors start the next round together.
        if waits is not None and any((round_index + 1) % every == 0 for every in waits.meets_every):
            begin = np.where(np.isfinite(begin), ends[-1], begin)

    ends = [end for end in ends if end]  # A round in which all ranks are dead has the end 0.
    total = ends[-1] if ends else 0.0
    survives = death_times > total
    working = float(busy_seconds[:, survives].sum()) / max(1, int(survives.sum()))
    # A survivor waits whenever it neither computes nor exchanges.
    waited = 1 - (working + round_.exchange * len(ends)) / total if total else 0.0
    return SimulationResult(tuple(ends), max(0.0, waited), ranks - int(survives.sum()))


def _exchange_end_times(start: _Floats, deaths: _Floats, seconds: _Floats, notice: float) -> _Floats:
    """Return when the exchanges that begin at ``start`` (E,) end, or infinity if all their members are dead.

    ``deaths`` and ``seconds`` (E, members) are each member's failure time and link time. If a member fails
    during an exchange, the exchange restarts ``notice`` seconds later.
    """
    while True:
        alive = start[:, None] < deaths
        end: _Floats = start + np.where(alive, seconds, 0.0).max(1)
        # The time of the last death during each exchange, or minus infinity if no member dies.
        died = np.where(alive & (deaths <= end[:, None]), deaths, -math.inf).max(1)
        if not np.isfinite(died).any():
            return np.where(alive.any(1), end, math.inf)
        start = np.where(np.isfinite(died), died + notice, start)
