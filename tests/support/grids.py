"""Select a fixed part of each test's grid of parameters, unless ``HPC_FL_FULL_GRIDS=1`` asks for all of it.

- ``@pytest.mark.pairwise`` keeps enough cases to have each pair of values of three or more parameters.
- ``@pytest.mark.wide`` keeps enough cases to have each value, for a costly grid of two parameters.
- ``@pytest.mark.full_grid`` marks a case that only repeats the path of another with other numbers.
- ``@pytest.mark.sampled`` leaves three quarters of the selected cases to the slow tier.

A test without these markers runs all of its cases.
"""

import heapq
import os
import random
from collections import Counter, defaultdict
from itertools import combinations

import pytest

FULL = os.environ.get("HPC_FL_FULL_GRIDS") == "1"
MARKERS = (
    "sampled: a fixed quarter of the selected cases is quick, and the rest is slow",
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


def select(items):
    """Return the collected tests that are to run, in their order, and mark the slow part of sampled ones."""
    groups = defaultdict(list)
    for item in items:
        if FULL or not item.get_closest_marker("full_grid"):
            groups[item.path, getattr(item, "originalname", item.name)].append(item)
    kept = set()
    for cases in groups.values():
        reduced = cases[0].get_closest_marker("pairwise") or cases[0].get_closest_marker("wide")
        chosen = _cover(cases) if reduced and not FULL else cases
        kept.update(chosen)
        quick = [
            one for one in chosen if one.get_closest_marker("sampled") and not one.get_closest_marker("slow")
        ]
        # A seeded draw, unlike every fourth case, does not follow one parameter.
        for case in random.Random(0).sample(quick, len(quick) * 3 // 4):
            case.add_marker(pytest.mark.slow)
    return [item for item in items if item in kept]


def _cover(cases):
    """Choose cases greedily, until each value or pair of values is in as many of them as is wanted."""
    wide = cases[0].get_closest_marker("wide")
    features = [_features(case.callspec.params, wide) for case in cases]
    times = wide.kwargs.get("times", 1) if wide else 1
    missing = Counter(
        {one: min(times, count) for one, count in Counter(f for fs in features for f in fs).items()}
    )

    def gain(place):
        return sum(missing[one] > 0 for one in features[place])

    # Ties go by a seeded draw, so that all ranks and all runs choose alike. Gains only fall, so a case that
    # is still the best after its gain has been updated is the best of all.
    draw = random.Random(0)
    heap = [(-gain(place), draw.random(), place) for place in range(len(cases))]
    heapq.heapify(heap)
    chosen = []
    while heap:
        earlier, tie, place = heapq.heappop(heap)
        if (now := gain(place)) == -earlier:
            chosen.append(place)
            missing.subtract(features[place])
        elif now:
            heapq.heappush(heap, (-now, tie, place))
    return [cases[place] for place in sorted(chosen)]


def _features(parameters, wide):
    """Return the values or the pairs of values that a case covers."""
    if wide is None:
        values = [(name, _identity(value)) for name, value in parameters.items()]
        return set(combinations(values, 2))
    # Each name in a list, such as the options that one run combines, counts by itself.
    listed = {name: value if isinstance(value, list) else [value] for name, value in parameters.items()}
    return {(name, _identity(one)) for name in wide.args or parameters for one in listed[name]}


def _identity(value):
    """Tell plain values apart by their text, since 1 equals True, and other objects by their address."""
    return repr(value) if isinstance(value, int | float | str | None) else id(value)
