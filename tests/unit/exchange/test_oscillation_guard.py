"""When the guard against oscillation starts and raises its damping, given made-up aggregates."""

import pytest
import torch

from hpc_fl.core.multidevice.tensor import from_parts
from hpc_fl.exchange import oscillation
from hpc_fl.exchange.oscillation import OscillationGuard
from hpc_fl.exchange.upgrade import upgrade_guards

GROWING = [1.05**round_ for round_ in range(40)]


def aggregates(lengths, *, swings, n=3001):
    """Yield aggregates of these lengths, whose elements complete ``swings`` periods in 8 rounds."""
    phases = 2 * torch.pi * torch.rand(n, generator=torch.Generator().manual_seed(0))
    for round_, length in enumerate(lengths):
        direction = torch.cos(phases + swings * round_ * torch.pi / 4)
        yield length * direction / direction.norm()


def damping(lengths, *, swings=False, sparse=False, state=None):
    """Return each round's factor and the guard's calls. A guard that is resumed in each round must agree."""
    calls = []
    factors = []
    guard = OscillationGuard(lambda: calls.append("start"), sparse=sparse)
    guard.restore(state or {})
    for aggregate in aggregates(lengths, swings=swings):
        resumed = OscillationGuard(lambda: None, sparse=sparse)
        resumed.restore(guard.state())
        for one in (guard, resumed):
            one.observe(aggregate)
        assert torch.equal(resumed.state()["oscillation"], guard.state()["oscillation"])
        factors.append(guard.damping)
    return factors, calls


@pytest.mark.parametrize(
    "lengths", [GROWING, [1.0] * 18 + [90.0] + [1.0] * 21, range(1, 41)], ids=["plateau", "spike", "warm-up"]
)
def test_growth_that_leads_somewhere_is_not_damped(lengths):
    assert damping(lengths) == ([1.0] * 40, [])


def test_damping_rises_only_while_the_swing_grows_and_warns_once():
    factors, calls = damping(GROWING + [3.0] * 30, swings=True)
    assert 1 == factors[9] > factors[25] > factors[50] == factors[-1]
    assert calls == ["start"]


@pytest.mark.parametrize(("swings", "factor"), [(0.5, 0.8), (4, 0.5)])
def test_sparse_residuals_are_damped_mildly_unless_the_swing_is_violent(swings, factor):
    assert (
        next(
            one
            for one in damping([1.0] * 30 * (swings > 1) + GROWING, swings=swings, sparse=True)[0]
            if one < 1
        )
        == factor
    )


def test_pure_noise_is_not_damped():
    guard = OscillationGuard(pytest.fail)
    for aggregate in torch.randn(300, 1001, generator=torch.Generator().manual_seed(0)):
        guard.observe(aggregate)
    assert not guard.detected


def test_a_swing_that_dies_down_by_itself_is_not_damped():
    assert damping([0.98**round_ for round_ in range(90)] + [0.3] * 20, swings=True)[1] == []


@pytest.mark.parametrize(("later", "factor"), [([], 0.5), ([4, 30, 0, 0.8, 0, 0, *[0.0] * 3063], 0.8)])
def test_a_state_of_format_7_or_8_keeps_its_damping_and_its_guard(later, factor):
    def stored(streak):
        return upgrade_guards(
            {"oscillation": torch.tensor([9, streak, 1, 1, 0.1, *later], dtype=torch.float64)}
        )

    assert damping([1.0] * 30, state=stored(3)) == ([factor] * 30, [])
    assert damping([1.0] * 30, state=stored(2)) == ([1.0] * 30, [])
    assert damping(GROWING, swings=True, state=stored(0))[1] == ["start"]


def test_the_state_does_not_depend_on_how_the_aggregate_is_divided(monkeypatch):
    aggregate = next(aggregates([1.0], swings=False, n=10007))
    whole, divided = (OscillationGuard(lambda: None) for _ in range(2))
    whole.observe(aggregate)
    monkeypatch.setattr(oscillation, "_CPU_CHUNK", 1500)
    divided.observe(from_parts([part.clone() for part in aggregate.split([13, 7001, 2993])]))
    assert torch.equal(whole.state()["oscillation"], divided.state()["oscillation"])
