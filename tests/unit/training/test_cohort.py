"""Cohort samplers are deterministic and have the stated distributions."""

import numpy as np
import pytest

from hpc_fl.errors import ConfigError
from hpc_fl.training.cohort import FixedCohort, RandomCohort


def test_full_cohort_contains_every_party() -> None:
    assert FixedCohort([range(3)])(7) == (0, 1, 2)


def test_a_drawn_cohort_depends_on_seed_and_round_only() -> None:
    cohort = RandomCohort(50, 7, seed=1)
    assert cohort(3) == RandomCohort(50, 7, seed=1)(3)
    assert len({cohort(r) for r in range(20)} | {RandomCohort(50, 7, seed=2)(r) for r in range(20)}) == 40
    for r in range(20):
        ids = cohort(r)
        assert list(ids) == sorted(set(ids))
        assert len(ids) == 7
        assert 0 <= ids[0] <= ids[-1] < 50


def test_uniform_draws_are_uniform() -> None:
    times = np.bincount([p for r in range(4000) for p in RandomCohort(10, 3, seed=0)(r)], minlength=10)
    # 1,200 expected of each, standard deviation 29: five of them.
    assert abs(times - 1200).max() < 145


def test_sampling_from_many_parties_is_uniform_up_to_half_of_them() -> None:
    many = 1_000_000
    cohorts = [RandomCohort(many, 1000, seed=3)(r) for r in range(200)]
    assert all(len(set(ids)) == 1000 and list(ids) == sorted(ids) for ids in cohorts)
    assert len(set(cohorts)) == 200
    # In each tenth of the ids 20,000 expected, standard deviation 134: five of them.
    tenths = np.bincount(np.concatenate(cohorts) // (many // 10), minlength=10)
    assert abs(tenths - 20_000).max() < 670
    assert len(set(RandomCohort(many, many // 2, seed=3)(0))) == many // 2


@pytest.mark.slow
def test_weighted_draws_follow_the_weights() -> None:
    weights = np.array([1, 2, 0, 5])
    first = np.bincount([RandomCohort(4, 1, 0, weights)(r)[0] for r in range(8000)], minlength=4)
    assert first[2] == 0
    assert abs(first - 8000 * weights / 8).max() < 5 * np.sqrt(2000)


def test_all_that_can_be_drawn_are_drawn() -> None:
    assert RandomCohort(4, 3, 0, np.array([1, 2, 0, 5]))(0) == (0, 1, 3)
    assert RandomCohort(4, 4, 0)(0) == (0, 1, 2, 3)


def test_cohort_larger_than_the_eligible_parties_is_rejected() -> None:
    with pytest.raises(ConfigError, match="only 3 of 4"):
        RandomCohort(4, 4, 0, np.array([1, 2, 0, 5]))


def test_listed_rounds_start_over() -> None:
    cohort = FixedCohort([[2, 0], [1]])
    assert [cohort(r) for r in range(3)] == [(0, 2), (1,), (0, 2)]
