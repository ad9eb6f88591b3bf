"""The simulation equals the formula without disturbances, and no disturbance makes a run faster."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from hpc_fl.cluster.prediction.forecast import RoundForecast
from hpc_fl.cluster.prediction.simulate import Scenario, simulate

ROUND = RoundForecast("identity", "dense", compute=3.0, encode=0.25, exchange=1.5, nbytes=0.0)
GOSSIP = pytest.mark.parametrize("gossip", [False, True])


def total(ranks: int, steps: float = 1.0, **more: object) -> float:
    return simulate(Scenario.model_validate(more), ROUND, ranks, steps).ends[-1]


@GOSSIP
@pytest.mark.parametrize("ranks", [1, 2, 3, 8, 33])
def test_equal_ranks_take_as_long_as_the_formula_says(ranks: int, gossip: bool) -> None:
    outcome = simulate(Scenario(rounds=7, gossip=gossip), ROUND, ranks)
    assert outcome.ends == pytest.approx([ROUND.seconds * (done + 1) for done in range(7)])
    assert outcome.waited == pytest.approx(0.0, abs=1e-9)
    assert outcome.dead == 0


@GOSSIP
@settings(max_examples=40)
@given(
    ranks=st.integers(1, 20),
    seed=st.integers(0, 99),
    key=st.sampled_from(["stragglers", "slow_links", "jitter", "slowdown", "slower"]),
    few=st.floats(0, 1),
    many=st.floats(0, 1),
)
def test_more_trouble_never_makes_a_run_faster(
    gossip: bool, ranks: int, seed: int, key: str, few: float, many: float
) -> None:
    few, many = sorted((few, many))
    base = {"stragglers": 0.5, "slow_links": 0.5, "jitter": 0.1, "gossip": gossip, "seed": seed}
    least = 1.0 if key in ("slowdown", "slower") else 0.0
    some, more = (total(ranks, **{**base, key: least + share}) for share in (few, many))
    assert more >= some * (1 - 1e-12)


@GOSSIP
def test_the_same_seed_gives_the_same_run(gossip: bool) -> None:
    scenario = Scenario(stragglers=0.3, jitter=0.2, lifetime=200, gossip=gossip, seed=3)
    assert simulate(scenario, ROUND, 16) == simulate(scenario, ROUND, 16)
    assert simulate(scenario, ROUND, 16) != simulate(scenario.model_copy(update={"seed": 4}), ROUND, 16)


@GOSSIP
def test_surviving_ranks_continue_after_failures(gossip: bool) -> None:
    outcome = simulate(Scenario(lifetime=100, gossip=gossip), ROUND, 32)
    assert 0 < outcome.dead < 32
    assert len(outcome.ends) == 10
    assert outcome.ends[-1] > ROUND.seconds * 10
    assert len(simulate(Scenario(lifetime=1e-3, gossip=gossip), ROUND, 4).ends) == 0


def test_without_barriers_a_straggler_holds_up_fewer() -> None:
    trouble = {"jitter": 1.0, "rounds": 20}
    assert total(64, gossip=True, **trouble) < total(64, **trouble)


def test_long_rounds_even_out_what_delays_single_steps() -> None:
    assert total(64, steps=100, jitter=1.0) < total(64, steps=1, jitter=1.0)
