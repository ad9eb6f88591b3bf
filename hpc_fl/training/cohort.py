"""Which parties take part in a round: drawn alike on every rank, without communication."""

from collections.abc import Sequence
from functools import lru_cache
from typing import Any, Final, Protocol

import numpy as np
from numpy.typing import NDArray

from hpc_fl.errors import ConfigError
from hpc_fl.rng import below, columns_of, key
from hpc_fl.training.seeding import Stream

_NEWTON_STEPS: Final = 100
_AHEAD: Final = 16
_DRAWS: Final = 1 << 16
"""So many rounds, or numbers, are drawn at once."""


class Cohort(Protocol):
    """A rule that names the parties of a round; pure: the same round gives the same parties on every rank."""

    def __call__(self, round_: int) -> tuple[int, ...]:
        """Party ids of round ``round_`` (from 0), ascending, each once."""
        ...

    def expected(self) -> int:
        """How many parties a round has (the mean, where it varies)."""
        ...

    def weights(self, round_: int, parties: Sequence[int], base: NDArray[np.float32]) -> NDArray[np.float32]:
        """Return the aggregation weights of some of the round's parties, given the strategy's weights.

        A rule that prefers large parties adjusts the weights, so that their size does not count twice.
        """
        return base


class Drawn(Cohort):
    """``size`` different parties a round, drawn without replacement.

    ``weights`` (parties,) gives the chance of each to be drawn first (its number of samples, say); None draws
    uniformly: of many parties by drawing numbers until ``size`` differ, so that the others cost nothing.
    Weighted draws use the exponential-keys method (Efraimidis, Spirakis: Weighted random sampling with a
    reservoir, 2006). With ``unbiased``, each party's weight is divided by its probability of being
    drawn. Raises :class:`ConfigError` when fewer than ``size`` parties can be drawn.
    """

    def __init__(
        self,
        parties: int,
        size: int,
        seed: int,
        weights: NDArray[np.int64] | None = None,
        *,
        unbiased: bool = False,
    ) -> None:
        eligible = parties if weights is None else int(np.count_nonzero(weights))
        if size > eligible:
            raise ConfigError(
                f"cohort.size: got {size}, but only {eligible} of {parties} parties can be drawn"
            )
        self._parties, self._size, self._seed = parties, size, seed
        self._rates = None if weights is None else weights / weights.sum()
        self._factors = _inverse_inclusion(weights, size) if unbiased and weights is not None else None
        # A few rounds are drawn at once: with few parties it takes as long as one.
        self._ahead = max(1, min(_AHEAD, _DRAWS // parties))
        self._few = weights is None and parties > _DRAWS and 2 * size <= parties
        self._block = -1
        self._cohorts: list[tuple[int, ...]] = []

    def __call__(self, round_: int) -> tuple[int, ...]:
        block, place = divmod(round_, self._ahead)
        if block != self._block:
            self._block, self._cohorts = block, self._drawn(block * self._ahead)
        return self._cohorts[place]

    def _of_many(self, name: int) -> tuple[int, ...]:
        """The first ``size`` different numbers of a stream."""
        places, draws = np.arange(0), 2 * self._size
        while len(places) < self._size:
            numbers = below(self._parties, name, np.arange(1), draws)[0]
            places, draws = np.unique(numbers, return_index=True)[1], 2 * draws
        return tuple(np.sort(numbers[np.sort(places)[: self._size]]).tolist())

    def _drawn(self, first: int) -> list[tuple[int, ...]]:
        """The cohorts of the rounds from ``first`` on."""
        if self._few:
            return [self._of_many(key(self._seed, Stream.COHORT, first))]
        names = [key(self._seed, Stream.COHORT, first + i) for i in range(self._ahead)]
        draws: NDArray[Any] = columns_of(np.array(names, np.uint64), self._parties)
        if self._rates is not None:
            uniforms = ((draws >> np.uint64(11)).astype(np.float64) + 0.5) * 2.0**-53  # between 0 and 1
            with np.errstate(divide="ignore"):
                draws = -np.log(uniforms) / self._rates
        chosen = np.sort(draws.argpartition(self._size - 1, axis=1)[:, : self._size], axis=1)
        return [tuple(ids) for ids in chosen.tolist()]

    def expected(self) -> int:
        return self._size

    def weights(self, round_: int, parties: Sequence[int], base: NDArray[np.float32]) -> NDArray[np.float32]:
        return base if self._factors is None else base * self._factors[list(parties)]


def _inverse_inclusion(weights: NDArray[np.int64], size: int) -> NDArray[np.float32]:
    """Return a factor for each party that is inversely proportional to its probability of being drawn.

    The probability is close to 1 - exp(-weight * t), where t makes the probabilities sum to ``size`` (Rosén:
    Asymptotic Theory for Order Sampling, 1997). The factors keep the expected total weight of a cohort.
    """
    if size >= np.count_nonzero(weights):
        return np.ones(len(weights), np.float32)
    values, counts = np.unique(weights, return_counts=True)
    t = 0.0
    for _ in range(_NEWTON_STEPS):  # the sum is concave in t, so the steps approach the root from below
        t += (size + counts @ np.expm1(-values * t)) / (counts @ (values * np.exp(-values * t)))
    probabilities = -np.expm1(-weights * t)
    mean = weights @ probabilities / weights.sum()
    factors: NDArray[np.float32] = (mean / np.where(weights > 0, probabilities, 1.0)).astype(np.float32)
    return factors


class Poisson(Cohort):
    """Each party with a chance of ``rate``, whoever else is drawn; a round may be without any."""

    def __init__(self, parties: int, rate: float, seed: int) -> None:
        self._parties, self._rate, self._seed = parties, rate, seed

    def __call__(self, round_: int) -> tuple[int, ...]:
        name = np.array([key(self._seed, Stream.COHORT, round_)], np.uint64)
        uniforms = (columns_of(name, self._parties)[0] >> np.uint64(11)).astype(np.float64) * 2.0**-53
        return tuple(np.flatnonzero(uniforms < self._rate).tolist())

    def expected(self) -> int:
        return max(1, round(self._rate * self._parties))


class Clustered(Cohort):
    """Parties by their ``sizes`` in samples, one from each of ``size`` clusters of as many samples: as likely
    as by weighted draws with replacement, and less by chance. Fraboni, Vidal, Kameni, Lorenzi: Clustered
    Sampling, ICML 2021, algorithm 1.
    """

    def __init__(self, size: int, seed: int, sizes: NDArray[np.int64]) -> None:
        self._order = np.argsort(-sizes, kind="stable")
        self._ends, self._total = size * np.cumsum(sizes[self._order]), int(sizes.sum())
        self._size, self._seed = size, seed
        self.draws = lru_cache(4)(self._draws)

    def _draws(self, round_: int) -> dict[int, int]:
        """Return how often each party of the round was drawn."""
        name = np.array([key(self._seed, Stream.COHORT, round_)], np.uint64)
        uniforms = (columns_of(name, self._size)[0] >> np.uint64(11)).astype(np.float64) * 2.0**-53
        places = (uniforms * self._total).astype(np.int64) + np.arange(self._size) * self._total
        chosen = self._order[np.searchsorted(self._ends, places, side="right")]
        parties, times = np.unique(chosen, return_counts=True)
        return dict(zip(parties.tolist(), times.tolist(), strict=True))

    def __call__(self, round_: int) -> tuple[int, ...]:
        return tuple(self.draws(round_))

    def weights(self, round_: int, parties: Sequence[int], base: NDArray[np.float32]) -> NDArray[np.float32]:
        draws = self.draws(round_)
        return np.array([draws[party] for party in parties], np.float32)

    def expected(self) -> int:
        return self._size


class Listed(Cohort):
    """The listed parties, each once in a list: round r takes list r, starting over after the last."""

    def __init__(self, rounds: Sequence[Sequence[int]]) -> None:
        self._rounds = tuple(tuple(sorted(ids)) for ids in rounds)

    def __call__(self, round_: int) -> tuple[int, ...]:
        return self._rounds[round_ % len(self._rounds)]

    def expected(self) -> int:
        return round(sum(map(len, self._rounds)) / len(self._rounds))
