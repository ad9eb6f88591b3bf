"""The partition of layers into pipeline stages is optimal."""

from itertools import combinations_with_replacement, pairwise

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from hpc_fl.errors import ModelError
from hpc_fl.parallel.balance import balance


def _slowest(seconds: list[float], ends: tuple[int, ...], speeds: list[float]) -> float:
    stages = zip(pairwise((0, *ends)), speeds, strict=True)
    return max(sum(seconds[begin:end]) / speed for (begin, end), speed in stages)


@pytest.mark.slow
@settings(max_examples=400)
@given(st.data())
def test_no_other_cut_has_a_faster_slowest_stage(data: st.DataObject) -> None:
    seconds = data.draw(st.lists(st.integers(0, 9).map(float), min_size=1, max_size=8))
    stages = data.draw(st.integers(1, min(4, len(seconds))))
    speeds = data.draw(st.lists(st.sampled_from([0.5, 1.0, 3.0]), min_size=stages, max_size=stages))
    memory = data.draw(st.lists(st.integers(0, 5).map(float), min_size=len(seconds), max_size=len(seconds)))
    limits = data.draw(st.lists(st.integers(1, 20).map(float), min_size=stages, max_size=stages))

    def fits(ends: tuple[int, ...]) -> bool:
        return all(
            sum(memory[a:b]) <= limit for (a, b), limit in zip(pairwise((0, *ends)), limits, strict=True)
        )

    n = len(seconds)
    every = [(*ends, n) for ends in combinations_with_replacement(range(n + 1), stages - 1)]
    best = min((_slowest(seconds, ends, speeds) for ends in every if fits(ends)), default=None)
    if best is None:
        with pytest.raises(ModelError, match="does not fit"):
            balance(seconds, stages, speeds=speeds, memory=[memory] * stages, limits=limits)
        return
    ends = balance(seconds, stages, speeds=speeds, memory=[memory] * stages, limits=limits)
    assert ends[-1] == n
    assert fits(ends)
    assert _slowest(seconds, ends, speeds) == pytest.approx(best)


def test_stages_are_even_where_that_costs_nothing() -> None:
    assert balance([10.0, 0, 0, 0], 3) == (1, 2, 4)  # none is empty
    assert balance([1.0] * 12, 4) == (3, 6, 9, 12)


def test_a_thousand_layers_are_balanced_within_ten_percent() -> None:
    seconds = np.random.default_rng(0).exponential(size=1000).tolist()
    ends = balance(seconds, 16)
    assert _slowest(seconds, ends, [1.0] * 16) < 1.1 * sum(seconds) / 16


def test_more_stages_than_layers_is_an_error() -> None:
    with pytest.raises(ModelError, match=r"more stages \(3\) than layers \(2\)"):
        balance([1.0, 1.0], 3)
