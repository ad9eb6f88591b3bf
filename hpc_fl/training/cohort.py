"""Client sampling: every rank draws the same cohort for a round, without communication."""

from collections.abc import Sequence
from functools import lru_cache
from typing import Any, Final, Protocol

import numpy as np
from numpy.typing import NDArray

from hpc_fl.core.rng import below, columns_of, key
from hpc_fl.errors import ConfigError
from hpc_fl.training.seeding import Stream

_NEWTON_STEPS: Final = 100
_MAX_BLOCK_ROUNDS: Final = 16
_MAX_BLOCK_DRAWS: Final = 1 << 16
"""The largest number of random values that are drawn at once for a block of rounds."""


class Cohort(Protocol):
    """A client-sampling rule. It returns the same parties for a given round on every rank."""

    def __call__(self, round_: int) -> tuple[int, ...]:
        """Return the distinct party ids of round ``round_`` (from 0), in ascending order."""
        ...

    def expected(self) -> int:
        """Return the mean number of parties per round."""
        ...

    def weights(self, round_: int, parties: Sequence[int], base: NDArray[np.float32]) -> NDArray[np.float32]:
        """Return the aggregation weights of some of the round's parties, given the strategy's weights.

        A rule that prefers large parties adjusts the weights, so that their size does not count twice.
        """
        return base


class RandomCohort(Cohort):
    """Samples ``size`` parties per round without replacement.

    Weighted draws use exponential keys (Efraimidis, Spirakis: Weighted random sampling with a reservoir,
    2006). Uniform draws from very many parties use rejection, so their cost depends only on ``size``.

    Args:
        parties: The number of parties.
        size: The cohort size.
        seed: The run's seed.
        weights: Each party's relative probability of being drawn first. None draws uniformly.
        unbiased: Divide each party's aggregation weight by its probability of being drawn.

    Raises:
        ConfigError: If fewer than ``size`` parties can be drawn.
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
        self._parties = parties
        self._size = size
        self._seed = seed
        self._rates = None if weights is None else weights / weights.sum()
        self._factors = _inverse_inclusion(weights, size) if unbiased and weights is not None else None
        # A few rounds are drawn at once: with few parties it takes as long as one.
        self._block_rounds = max(1, min(_MAX_BLOCK_ROUNDS, _MAX_BLOCK_DRAWS // parties))
        # Above that many parties a block is one round, which is what a draw by rejection gives.
        self._sparse_draw = weights is None and parties > _MAX_BLOCK_DRAWS and 2 * size <= parties
        self._block = -1
        self._cohorts: list[tuple[int, ...]] = []

    def __call__(self, round_: int) -> tuple[int, ...]:
        block, place = divmod(round_, self._block_rounds)
        if block != self._block:
            self._cohorts = self._draw_block(block * self._block_rounds)
            self._block = block
        return self._cohorts[place]

    def _draw_by_rejection(self, stream: int) -> tuple[int, ...]:
        """Return the first ``size`` distinct party ids of a random stream, sorted."""
        first_occurrences = np.arange(0)
        draws = 2 * self._size
        # If there are too many duplicates, read the same stream again, twice as far.
        while len(first_occurrences) < self._size:
            party_ids = below(self._parties, stream, np.arange(1), draws)[0]
            first_occurrences = np.unique(party_ids, return_index=True)[1]
            draws = 2 * draws
        return tuple(np.sort(party_ids[np.sort(first_occurrences)[: self._size]]).tolist())

    def _draw_block(self, first: int) -> list[tuple[int, ...]]:
        """Return the cohorts of a block of rounds that starts at round ``first``."""
        if self._sparse_draw:
            return [self._draw_by_rejection(key(self._seed, Stream.COHORT, first))]
        streams = [key(self._seed, Stream.COHORT, first + i) for i in range(self._block_rounds)]
        # (rounds, parties). A cohort is the parties with the smallest draws, which weights make exponential.
        draws: NDArray[Any] = columns_of(np.array(streams, np.uint64), self._parties)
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
    """Poisson sampling: each party takes part independently with probability ``rate``."""

    def __init__(self, parties: int, rate: float, seed: int) -> None:
        self._parties = parties
        self._rate = rate
        self._seed = seed

    def __call__(self, round_: int) -> tuple[int, ...]:
        stream = np.array([key(self._seed, Stream.COHORT, round_)], np.uint64)
        # The top 53 bits of a draw give a float64 in [0, 1).
        uniforms = (columns_of(stream, self._parties)[0] >> np.uint64(11)).astype(np.float64) * 2.0**-53
        return tuple(np.flatnonzero(uniforms < self._rate).tolist())

    def expected(self) -> int:
        return max(1, round(self._rate * self._parties))


class Clustered(Cohort):
    """Draws one party, in proportion to its samples, from each of ``size`` clusters of equal total size.

    This has the expectation of weighted sampling with replacement, and less variance. Fraboni, Vidal, Kameni,
    Lorenzi: Clustered Sampling, ICML 2021, algorithm 1.
    """

    def __init__(self, size: int, seed: int, sizes: NDArray[np.int64]) -> None:
        # Lay the parties on a line, largest first, each ``size`` times as long as its number of samples.
        # Cluster k is the k-th stretch of length ``total``, and a draw picks one point in each stretch.
        self._order = np.argsort(-sizes, kind="stable")
        self._ends = size * np.cumsum(sizes[self._order])
        self._total = int(sizes.sum())
        self._size = size
        self._seed = seed
        self.draws = lru_cache(4)(self._draws)

    def _draws(self, round_: int) -> dict[int, int]:
        """Return how often each party of the round was drawn."""
        stream = np.array([key(self._seed, Stream.COHORT, round_)], np.uint64)
        uniforms = (columns_of(stream, self._size)[0] >> np.uint64(11)).astype(np.float64) * 2.0**-53
        places = (uniforms * self._total).astype(np.int64) + np.arange(self._size) * self._total
        chosen = self._order[np.searchsorted(self._ends, places, side="right")]
        parties, times = np.unique(chosen, return_counts=True)
        return dict(zip(parties.tolist(), times.tolist(), strict=True))

    def __call__(self, round_: int) -> tuple[int, ...]:
        return tuple(self.draws(round_))

    def weights(self, round_: int, parties: Sequence[int], base: NDArray[np.float32]) -> NDArray[np.float32]:
        """Return how often each party was drawn. The draws account for size, so ``base`` is unused."""
        draws = self.draws(round_)
        return np.array([draws[party] for party in parties], np.float32)

    def expected(self) -> int:
        return self._size


class FixedCohort(Cohort):
    """Fixed cohorts: round r takes list r, and the lists repeat after the last one."""

    def __init__(self, rounds: Sequence[Sequence[int]]) -> None:
        self._rounds = tuple(tuple(sorted(ids)) for ids in rounds)

    def __call__(self, round_: int) -> tuple[int, ...]:
        return self._rounds[round_ % len(self._rounds)]

    def expected(self) -> int:
        return round(sum(map(len, self._rounds)) / len(self._rounds))
