"""Select a part of each test's grid of parameters, unless ``HPC_FL_FULL_GRIDS=1`` asks for all of it.

Markers reduce a grid first:

- ``@pytest.mark.pairwise`` keeps enough cases to have each pair of values of three or more parameters.
- ``@pytest.mark.wide`` keeps enough cases to have each value, for a costly grid of two parameters.
- ``@pytest.mark.full_grid`` marks a case that only repeats the path of another with other numbers.

The recorded costs (costs.py) decide among the rest. A case without a record always runs.

- The quick tests are fixed: each file's cheapest cases, within an equal share of one budget. The others are
  marked slow. ``@pytest.mark.quick`` makes a costly test quick.
- CI adds every cheap case, and those that :data:`SEED` draws from each function, within a budget and at
  least one. ``every_case`` and ``not_in_ci`` overrule the draw.
"""

import heapq
import math
import os
import random
import statistics
from collections import Counter, defaultdict
from itertools import chain, combinations

import pytest

from support import costs

FULL = os.environ.get("HPC_FL_FULL_GRIDS") == "1"
SEED = 16
"""Draws CI's cases. It is the number of releases in tests/released, so each release advances it."""
_FIXED_SEED = 0
# tests/README.md has the time limits that these budgets serve.
QUICK_SECONDS = 120
CHEAP_SECONDS = 0.3
FUNCTION_SECONDS = 0.3
SHORT_LIST_SECONDS = 0.7
SHORT_LIST = 5
"""So few cases are usually different scenarios, and not one path with other numbers. They get more time."""
NEVER_QUICK = ("slow", "root", "horovod", "mpich")
MARKERS = (
    "every_case: CI runs each case, whatever it costs",
    "not_in_ci: runs only with --ignore-costs or in a full run, unless it is also marked every_case",
    "quick: is among the quick tests, whatever it costs",
    "pairwise: each pair of the parameters' values runs at least once",
    "wide(*names, times=1): each value of the named parameters, by default of all, runs this often",
    "full_grid: runs only with HPC_FL_FULL_GRIDS=1",
)


def full_only(*values):
    """Return the cases of one parameter that only a full run has."""
    return [pytest.param(value, marks=pytest.mark.full_grid) for value in values]


def thinned(values, step):
    """Return every ``step``-th value of a sweep inside a test, or all of them in a full run."""
    return values if FULL else values[::step]


def select(items, *, by_cost=True):
    """Return the collected tests that are to run, in their order, and mark the costly ones as slow."""
    cases_by_function = defaultdict(list)
    for item in items:
        if FULL or not item.get_closest_marker("full_grid"):
            cases_by_function[item.path, getattr(item, "originalname", item.name)].append(item)
    quick = _quick_cases(cases_by_function.values())
    kept = set(quick)
    for cases in cases_by_function.values():
        if FULL:
            kept.update(cases)
        elif not by_cost:
            kept.update(_cover(cases, _FIXED_SEED), _cover(cases, SEED))
        elif _is_in_ci(cases[0]):
            kept.update(_drawn_cases(cases, quick))
    selected = [item for item in items if item in kept]
    for item in selected:
        if item not in quick:
            item.add_marker(pytest.mark.slow)
    return selected


def _is_in_ci(case):
    return bool(case.get_closest_marker("every_case")) or not case.get_closest_marker("not_in_ci")


def _budget(cases):
    """Return the seconds that a function with these cases may take."""
    if cases[0].get_closest_marker("every_case"):
        return math.inf
    return SHORT_LIST_SECONDS if len(cases) <= SHORT_LIST else FUNCTION_SECONDS


def _quick_cases(functions):
    """Return the quick tests among the cases of each function. They do not depend on the seed."""
    quick = set()
    cases_by_file = defaultdict(list)
    for cases in functions:
        if not _is_in_ci(cases[0]):
            continue
        cover = _cover(cases, _FIXED_SEED)
        for case in costs.within(cover, _budget(cover), at_least=1):
            if any(map(case.get_closest_marker, NEVER_QUICK)):
                continue
            if case.get_closest_marker("quick"):
                quick.add(case)
            else:
                cases_by_file[case.path].append(case)
    file_seconds = costs.share_of_a_file(QUICK_SECONDS)
    for cases in cases_by_file.values():
        quick.update(costs.within(cases, file_seconds))
    return quick


def _drawn_cases(cases, quick):
    """Return the cases of one function that CI runs beside the quick ones."""
    fixed_cover = _cover(cases, _FIXED_SEED)
    drawn = [case for case in fixed_cover if costs.seconds_of(case) is None]
    recorded = {case: costs.seconds_of(case) for case in cases if costs.seconds_of(case) is not None}
    if not recorded:
        return drawn
    typical_seconds = statistics.mean(recorded.values())  # Only earlier covers have been measured.
    left = _budget(fixed_cover) - sum(recorded.get(case, 0) for case in cases if case in quick)
    candidates = [case for case in _cover(cases, SEED) if case not in quick and case not in drawn]
    # Each case has a draw of its own, so that adding a case does not shuffle the others.
    candidates.sort(key=lambda case: random.Random(f"{SEED} {case.nodeid}").random())
    for place, case in enumerate(candidates):
        seconds = recorded.get(case, typical_seconds)
        # The first case runs at any cost, because otherwise a case above the budget would never run.
        if place == 0 or seconds <= max(left, CHEAP_SECONDS):
            drawn.append(case)
            left -= seconds
    return drawn


def _cover(cases, seed):
    """Choose cases greedily, until each value or pair of values is in as many of them as is wanted."""
    wide = cases[0].get_closest_marker("wide")
    if FULL or not (wide or cases[0].get_closest_marker("pairwise")):
        return cases
    features = [_features(case.callspec.params, wide) for case in cases]
    times = wide.kwargs.get("times", 1) if wide else 1
    occurrences = Counter(chain.from_iterable(features))
    missing = Counter({feature: min(times, count) for feature, count in occurrences.items()})

    def gain(place):
        """Return how many features of a case are still missing."""
        return sum(missing[feature] > 0 for feature in features[place])

    # Ties go by a seeded draw, so that all ranks and all runs choose alike. Gains only fall, so a case that
    # is still the best after its gain has been updated is the best of all.
    draw = random.Random(seed)
    heap = [(-gain(place), draw.random(), place) for place in range(len(cases))]
    heapq.heapify(heap)
    chosen = []
    while heap:
        negated_gain, tie, place = heapq.heappop(heap)  # The heap yields its smallest entry.
        current_gain = gain(place)
        if current_gain == -negated_gain:
            chosen.append(place)
            missing.subtract(features[place])
        elif current_gain:
            heapq.heappush(heap, (-current_gain, tie, place))
    return [cases[place] for place in sorted(chosen)]


def _features(parameters, wide):
    """Return the values or the pairs of values that a case covers."""
    if wide is None:
        values = [(name, _identity(value)) for name, value in parameters.items()]
        return set(combinations(values, 2))
    # Each name in a list, such as the options that one run combines, counts by itself.
    listed = {name: value if isinstance(value, list) else [value] for name, value in parameters.items()}
    features = set()
    for name in wide.args or parameters:
        features.update((name, _identity(value)) for value in listed[name])
    return features


def _identity(value):
    """Tell plain values apart by their text, since 1 equals True, and other objects by their address."""
    return repr(value) if isinstance(value, int | float | str | None) else id(value)
