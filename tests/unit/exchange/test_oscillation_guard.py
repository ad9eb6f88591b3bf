"""When the guard against oscillation starts, raises and ends its damping, given made-up aggregates."""

import pytest
import torch

from hpc_fl.core.multidevice.tensor import from_parts
from hpc_fl.exchange import swing
from hpc_fl.exchange.oscillation import OscillationGuard

EARLY_BURST = [1.0] * 10 + [3.0] * 3


def aggregates(lengths, *, swings, n=3001):
    """Yield aggregates of these lengths, whose elements complete ``swings`` periods in 8 rounds."""
    phases = 2 * torch.pi * torch.rand(n, generator=torch.Generator().manual_seed(0))
    for round_, length in enumerate(lengths):
        direction = torch.cos(phases + swings * round_ * torch.pi / 4)
        yield length * direction / direction.norm()


def damping(lengths, *, swings=False, sparse=False, state=None):
    """Return each round's factor and the guard's calls. A guard that is resumed in each round must agree."""
    calls, factors = [], []
    guard = OscillationGuard(
        lambda: calls.append("start"), sparse=sparse, on_dismissal=lambda: calls.append("end")
    )
    guard.restore(state or {})
    for aggregate in aggregates(lengths, swings=swings):
        resumed = OscillationGuard(lambda: None, sparse=sparse)
        resumed.restore(guard.state())
        for one in (guard, resumed):
            one.observe(aggregate)
        assert torch.equal(resumed.state()["oscillation"], guard.state()["oscillation"])
        factors.append(guard.damping if guard.detected else 1.0)
    return factors, calls


@pytest.mark.parametrize(
    ("lengths", "rates", "detected"),
    [
        ([1.0] * 8 + [1.3**step for step in range(8)], None, True),
        ([1.0] * 8 + [9.0, 9.0] + [1.0] * 8, None, False),
        ([1.001**step for step in range(2000)], None, False),
        (list(range(1, 30)), list(range(1, 30)), False),
    ],
    ids=["growth", "spike", "drift", "warm-up"],
)
def test_growth_is_an_alarm_only_if_it_is_fast_and_lasts(lengths, rates, detected):
    calls = []
    guard = OscillationGuard(lambda: calls.append(None))
    for length, rate in zip(lengths, rates or [0.1] * len(lengths), strict=True):
        guard.observe(torch.tensor([float(length)]), rate)
    assert (guard.detected, len(calls)) == (detected, detected)


@pytest.mark.parametrize(("swings", "factor"), [(True, 0.8), (False, 1.0)])
def test_aggregates_that_hardly_shrink_are_damped_only_if_they_undo_each_other(swings, factor):
    # With equal lengths, their rounding would decide whether the damped aggregates have grown.
    factors, calls = damping([0.9999**round_ for round_ in range(150)], swings=swings, sparse=True)
    assert (factors[-1], calls) == (factor, ["start"] * swings)


def test_a_slow_swing_of_short_aggregates_is_damped():
    """Local Adam bounds each update, so that it stays a small share of the progress."""
    assert damping([1.0] * 90, swings=0.25)[1] == ["start"]


def test_pure_noise_is_not_damped():
    guard = OscillationGuard(pytest.fail)
    for aggregate in torch.randn(300, 1001, generator=torch.Generator().manual_seed(0)):
        guard.observe(aggregate)
    assert not guard.detected


def test_a_swing_that_dies_down_by_itself_is_not_damped():
    assert damping([0.95**round_ for round_ in range(150)], swings=True)[1] == []


def test_damping_ends_if_the_aggregates_shorten_only_as_the_residuals_empty():
    factors, calls = damping(EARLY_BURST + [0.7] * 30 + [1.6] * 40)
    assert (factors, calls) == ([1.0] * 12 + [0.5] * 30 + [1.0] * 41, ["start", "end"])


def test_damping_stays_if_the_aggregates_continue_to_die_down():
    factors, calls = damping(EARLY_BURST + [max(0.93**round_, 0.1) for round_ in range(100)])
    assert (factors[-1], calls) == (0.5, ["start"])


def test_damping_stays_after_sparse_aggregates_have_grown():
    """Local Adam's updates do not die down although the damping helps."""
    assert damping([1.0] * 10 + [9.0] * 3 + [1.0] * 70, sparse=True)[1] == ["start"]


def test_a_second_alarm_gets_a_longer_trial():
    factors, calls = damping(EARLY_BURST + [1.0] * 30 + EARLY_BURST + [1.0] * 130)
    assert (factors.count(0.5), calls) == (30 + 120, ["start", "end"] * 2)


def test_damping_rises_while_the_swing_grows():
    factors, _ = damping([1.0] * 68 + [1.2**round_ for round_ in range(30)], swings=True, sparse=True)
    assert list(dict.fromkeys(factors)) == [1.0, 0.8, 0.5, 0.0]


def test_a_state_of_format_7_keeps_its_rule():
    stored = {"oscillation": torch.tensor([9.0, 0.0, 1.0, 1.0, 0.0], dtype=torch.float64)}
    assert damping([1.0] * 150, swings=True, state=stored)[1] == []
    assert damping(EARLY_BURST + [0.7] * 70, state=stored)[0] == [1.0] * 12 + [0.5] * 71


def test_the_state_does_not_depend_on_how_the_aggregate_is_divided(monkeypatch):
    aggregate = next(aggregates([1.0], swings=False, n=10007))
    whole, divided = (OscillationGuard(lambda: None) for _ in range(2))
    whole.observe(aggregate)
    monkeypatch.setattr(swing, "_CPU_CHUNK", 1500)
    divided.observe(from_parts([part.clone() for part in aggregate.split([13, 7001, 2993])]))
    assert torch.equal(whole.state()["oscillation"], divided.state()["oscillation"])
