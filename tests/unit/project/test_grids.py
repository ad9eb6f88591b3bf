"""The selection from a grid keeps each pair of values or a drawn part, and full grids stay available."""

from itertools import combinations, product
from types import SimpleNamespace

import pytest
from support import costs, grids, schedule
from support.jobs import ROOT

COMMITTED_SEED = grids.SEED


class Case:
    """What the selection reads of a collected test."""

    path = "file"
    name = "test"
    originalname = "test"

    def __init__(self, values, *markers):
        self.values = values
        self.nodeid = f"file::test[{values}]"
        self.callspec = SimpleNamespace(params=dict(zip("abcd", values, strict=False)))
        self.markers = {marker.name: marker for marker in markers}

    def get_closest_marker(self, name):
        return self.markers.get(name)

    def add_marker(self, marker):
        self.markers[marker.name] = marker


@pytest.fixture(autouse=True)
def _reduced(monkeypatch):
    monkeypatch.setattr(grids, "FULL", False)
    monkeypatch.setattr(grids, "SEED", 0)


def select(rows, *markers):
    return [case.values for case in grids.select([Case(row, *markers) for row in rows])]


def pairs_in(rows):
    return {pair for row in rows for pair in combinations(enumerate(row), 2)}


@pytest.mark.parametrize("sizes", [(13, 15, 3), (2, 2, 2, 2), (19, 3, 2, 2)])
def test_each_pair_of_values_stays_in_about_as_few_cases_as_possible(sizes):
    rows = list(product(*map(range, sizes)))
    kept, (*_, second, first) = select(rows, pytest.mark.pairwise), sorted(sizes)
    assert pairs_in(kept) == pairs_in(rows)
    assert len(kept) <= 1.1 * first * second + 2
    assert kept == select(rows, pytest.mark.pairwise)


def test_a_test_without_a_marker_keeps_every_case():
    rows = list(product(range(3), repeat=3))
    assert select(rows) == rows


def test_a_wide_grid_keeps_each_value_as_often_as_asked():
    kept = select(product(range(10), "abcde"), pytest.mark.wide(times=2))
    assert all(sum(value in row for row in kept) >= 2 for value in (*range(10), *"abcde"))
    assert len(kept) <= 22
    bundles = [(["x", "y"], 1), (["y"], 2), (["z"], 3)]
    assert select(bundles, pytest.mark.wide("a")) == [bundles[0], bundles[2]]


def test_a_full_run_has_every_case(monkeypatch):
    rows = list(product(range(3), repeat=3))
    assert (select(rows, pytest.mark.full_grid), grids.thinned(range(9), 4)) == ([], range(0, 9, 4))
    monkeypatch.setattr(grids, "FULL", True)
    assert (select(rows, pytest.mark.full_grid, pytest.mark.wide), grids.thinned(range(9), 4)) == (
        rows,
        range(9),
    )


@pytest.fixture
def timed(monkeypatch):
    """Return a function that selects among cases, each given as its cost in seconds, or as None."""
    monkeypatch.setattr(costs, "seconds_of", lambda case: case.values[0])
    monkeypatch.setattr(grids, "FUNCTION_SECONDS", 5)
    monkeypatch.setattr(grids, "SHORT_LIST_SECONDS", 10)
    monkeypatch.setattr(costs, "share_of_a_file", lambda _: 3)

    def tiers(seconds, *markers, **options):
        cases = grids.select([Case((one,), *markers) for one in seconds], **options)
        quick = [case for case in cases if "slow" not in case.markers]
        return [case.values[0] for case in cases], [case.values[0] for case in quick]

    return tiers


@pytest.mark.parametrize(
    ("seconds", "quick", "budget"),
    [
        ([8, 2, 4, 1], [2, 1], 10),
        ([8, 2, 4, 1, 9, 1.5, 1.75], [1, 1.5], 5),
        ([90, 70, 80], [], 10),
        ([90, None, 70, None], [None, None], 10),
    ],
    ids=["a short list", "a long list", "one of every function", "all without a record"],
)
def test_the_seeds_draw_every_case_within_the_budget_and_the_quick_ones_stay(
    timed, monkeypatch, seconds, quick, budget
):
    seen = set()
    for seed in range(40):
        monkeypatch.setattr(grids, "SEED", seed)
        in_ci, found_quick = timed(seconds)
        assert (in_ci, quick) == timed(seconds)
        assert len(in_ci) > len(found_quick)
        assert len(in_ci) == len(quick) + 1 or sum(in_ci) <= budget
        seen.update(in_ci)
    assert seen == set(seconds)


def test_the_seeds_reach_the_unmeasured_cases_of_a_reduced_grid_at_the_cost_of_the_measured(monkeypatch):
    rows = list(product(range(2), repeat=4))
    measured = select(rows, pytest.mark.pairwise)
    monkeypatch.setattr(costs, "seconds_of", lambda case: 9 if case.values in measured else None)
    seen = set()
    for seed in range(200):
        monkeypatch.setattr(grids, "SEED", seed)
        (drawn,) = select(rows, pytest.mark.pairwise)
        seen.add(drawn)
    assert seen == set(rows)


def test_each_release_advances_the_seed():
    assert len(list(ROOT.glob("tests/released/*/keys.txt"))) == COMMITTED_SEED


def test_a_benchmark_keeps_only_its_short_run(timed):
    assert timed([1], pytest.mark.not_in_ci) == ([], [])
    assert timed([1], pytest.mark.not_in_ci, pytest.mark.every_case) == ([1], [1])
    assert timed([1], pytest.mark.not_in_ci, by_cost=False) == ([1], [])


def test_only_the_tests_of_benchmarks_and_the_stand_ins_whole_jobs_stay_out_of_ci():
    files = [file for file in ROOT.glob("tests/*/**/test_*.py") if "mark.not_in_ci" in file.read_text()]
    others = {file.name for file in files if file.parent.name != "bench"}
    assert others == {
        "test_pretrained_benchmark.py",
        "test_grids.py",
        "test_chat_recipe.py",
        "test_large_jobs.py",
    }


def test_ci_runs_every_cheap_case_beyond_the_budget_of_its_function(timed, monkeypatch):
    monkeypatch.setattr(grids, "CHEAP_SECONDS", 2)
    cheap = [1 + place / 20 for place in range(21)]
    for seed in range(10):
        monkeypatch.setattr(grids, "SEED", seed)
        in_ci, _ = timed([*cheap, 6, 7, 8])
        assert set(cheap) <= set(in_ci)
        assert len(in_ci) <= len(cheap) + 1


def test_markers_and_options_overrule_the_costs(timed, monkeypatch):
    assert timed([90, 1], pytest.mark.every_case) == ([90, 1], [1])
    assert timed([90], pytest.mark.quick) == ([90], [90])
    assert timed([1], pytest.mark.slow) == ([1], [])
    assert timed([90, 1], by_cost=False) == ([90, 1], [1])
    monkeypatch.setattr(grids, "FULL", True)
    assert timed([90, 1]) == ([90, 1], [1])


def test_the_queue_has_the_tests_for_root_together_and_then_the_longest_files(monkeypatch):
    monkeypatch.setattr(costs, "seconds_of", lambda case: case.values[1])
    rows = [("a", 3), ("a", 1), ("b", 2), ("b", 2.5), ("b", 0), ("c", None), ("d", 0.1), ("e", 5)]
    for_root = [("b", 0), ("d", 0.1)]
    cases = [Case(row, *([pytest.mark.root] if row in for_root else [])) for row in rows]
    for case in cases:
        case.nodeid = f"{case.values[0]}::test"
    queue = [(*case.markers["xdist_group"].args, case.values[1]) for case in schedule.longest_first(cases)]
    assert queue == [
        ("root", 0),
        ("root", 0.1),
        ("e", 5),
        ("b", 2),
        ("b", 2.5),
        ("a", 3),
        ("a", 1),
        ("c", None),
    ]
