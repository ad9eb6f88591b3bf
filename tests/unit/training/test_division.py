"""A cohort's division gives every party one rank, and is at least as even as largest-first."""

import numpy as np
import pytest

from hpc_fl.training.batching.batches import LocalSteps
from hpc_fl.training.division import Division, divide, round_costs


def largest_first(costs, ranks):
    loads = np.zeros(ranks)
    for cost in sorted(costs, reverse=True):
        loads[loads.argmin()] += cost
    return loads.max()


@pytest.mark.parametrize(("cohort", "ranks"), [(0, 2), (1, 3), (3, 4), (7, 1), (33, 8), (301, 128)])
def test_the_busiest_rank_has_no_more_than_under_largest_first(cohort, ranks):
    for seed in range(10):
        costs = np.random.default_rng(seed).lognormal(3, 1.5, cohort).astype(np.int64)
        loads = np.bincount(divide(costs, ranks), costs, ranks)
        assert len(loads) == ranks
        assert loads.max() <= largest_first(costs, ranks)


def test_swaps_improve_on_largest_first():
    costs = np.array([3, 3, 2, 2, 2])
    assert np.bincount(divide(costs, 2), costs).tolist() == [6, 6]


@pytest.mark.parametrize("batch", [1, 20, None])
def test_the_samples_of_the_busiest_rank_are_close_to_largest_first(batch):
    cohorts = np.random.default_rng(0).lognormal(3, 0.6, (60, 32)).astype(np.int64)
    ranks = [divide(round_costs(LocalSteps(batch), sizes, range(32)), 8) for sizes in cohorts]
    busiest = sum(np.bincount(rank, sizes).max() for rank, sizes in zip(ranks, cohorts, strict=True))
    assert busiest <= 1.05 * sum(largest_first(sizes, 8) for sizes in cohorts)


def test_parties_with_equal_steps_cost_the_same_whatever_their_size():
    costs = round_costs(LocalSteps(10, steps=5), np.array([10, 5000, 0]), range(3))
    assert costs[0] == costs[1] > costs[2] == 0


def test_a_turn_exceeds_its_samples_only_for_a_single_party():
    division = Division(np.array([4, 4, 4, 30, 1, 9]), None, np.arange(2), 0, 10)
    assert list(division.turns([*range(6)])) == [[0, 1], [2], [3], [4, 5]]
