"""Robust aggregation rules: their bounds on Byzantine influence, and their use by the exchange."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from laws.exchange_laws import PARTIES, TOTAL, hosted, party, same_everywhere, updates

from hpc_fl.collectives import Allgather
from hpc_fl.comm.threads.transport import run_ranks, solo
from hpc_fl.comm.transport import Transport
from hpc_fl.compression import Identity
from hpc_fl.config import make_config
from hpc_fl.core.telemetry import Ledger
from hpc_fl.engine.advice.notices import run_notices
from hpc_fl.engine.session import Session
from hpc_fl.errors import ConfigError
from hpc_fl.exchange import PayloadExchange, Plain
from hpc_fl.exchange.robust import (
    Aggregator,
    Bucketing,
    CentredClipping,
    GeometricMedian,
    Krum,
    Median,
    MultiKrum,
    NormBound,
    TrimmedMean,
)
from hpc_fl.exchange.robust.norms import norm
from hpc_fl.gossip import ClippedMixer
from hpc_fl.gossip.topology import MixingMatrix
from hpc_fl.training.context import Round, with_round


@given(st.lists(st.floats(-(2.0**100), 2.0**100, width=32), min_size=1, max_size=9))
def test_median_matches_numpy(values: Sequence[float]) -> None:
    column = torch.tensor(values).unsqueeze(1)
    found = Median()(column.clone(), torch.ones(len(values)))
    np.testing.assert_allclose(
        found.numpy()[0], np.median(np.array(values, np.float64)), rtol=1e-6, atol=1e-30
    )


@pytest.mark.parametrize(
    ("aggregator", "wrong"), [(Median(), 4), (TrimmedMean(0.4), 4), (TrimmedMean(0.2), 2)]
)
def test_byzantine_parties_cannot_move_the_result_outside_the_honest_range(
    aggregator: Aggregator, wrong: int
) -> None:
    rows = torch.randn(10, 50, generator=torch.Generator().manual_seed(0))
    right = rows[wrong:]
    rows[:wrong] = torch.tensor([3e38, -3e38, 3e38, 3e38])[:wrong, None]
    found = aggregator(rows.clone(), torch.ones(10))
    assert (found >= right.min(0).values).all()
    assert (found <= right.max(0).values).all()


def test_trimmed_mean_with_zero_trim_is_the_mean() -> None:
    rows = torch.randn(7, 5)
    torch.testing.assert_close(TrimmedMean(0.0)(rows.clone(), torch.ones(7)), rows.mean(0))


@pytest.mark.parametrize("size", [1, 2, 3])
def test_exchange_passes_every_partys_update_to_the_aggregator(size: int) -> None:
    def run(transport: Transport) -> None:
        exchange = PayloadExchange(
            transport,
            {"update": Plain(Identity())},
            Allgather(transport, Ledger()),
            lengths={"update": len(party(0, 0))},
            device=torch.device("cpu"),
            aggregator=Median(),
        )
        mixed = exchange(updates(hosted(transport), p2=float("nan")), total=TOTAL)
        everybody = torch.stack([party(number, 0) for number in range(PARTIES) if number != 2])
        torch.testing.assert_close(mixed.buffers["update"], everybody.quantile(0.5, 0))
        same_everywhere(transport, mixed)

    run_ranks(size, run)


LIES = {"far": 1e30, "near": 3.0, "opposite": -2.0}


def attacked(lie: float, parties: int, wrong: int, seed: int) -> tuple[torch.Tensor, torch.Tensor]:
    """Return updates of which the last ``wrong`` are forged, and the honest updates."""
    rows = torch.randn(parties, 40, generator=torch.Generator().manual_seed(seed)) / 10 + 1
    rows[parties - wrong :] = lie * (1 + torch.arange(wrong)[:, None] / 100)
    return rows, rows[: parties - wrong].clone()


@pytest.mark.parametrize("lie", LIES.values(), ids=LIES.keys())
@pytest.mark.parametrize(("parties", "wrong"), [(5, 1), (10, 3), (11, 4)])
def test_attacks_stay_within_each_rules_proven_bound(lie: float, parties: int, wrong: int) -> None:
    """With r the greatest distance of right ones to their mean, D that between two of them."""
    for seed in range(5):
        rows, right = attacked(lie, parties, wrong, seed)
        mean = right.mean(0)
        weights = torch.ones(parties)
        r = (right - mean).norm(dim=1).max()
        apart = torch.cdist(right, right).max()
        share = wrong / parties
        found = GeometricMedian()(rows.clone(), weights)
        assert (found - mean).norm() <= 2 * (1 - share) / (
            1 - 2 * share
        ) * r * 1.001  # Pillutla et al., lemma 1
        near = parties - wrong - 2
        bound = r + apart * (near / (parties - 2 * wrong - 1)) ** 0.5  # from the scores that right ones have
        assert (Krum(wrong)(rows.clone(), weights) - mean).norm() <= bound * 1.001
        assert (MultiKrum(wrong)(rows.clone(), weights) - mean).norm() <= bound * 1.001


@pytest.mark.parametrize(
    ("rule", "pull"), [(NormBound(2.0), 2.0), (CentredClipping(0.5, 4), 4 * 0.5), (NormBound(), 7.0)]
)
def test_clipping_rules_bound_an_attackers_influence(rule: Aggregator, pull: float) -> None:
    """However he lies: at most from one end of his reach to the other, times his share."""
    found = [rule(attacked(lie, 10, 3, 0)[0], torch.ones(10)) for lie in (1e30, -1e30, 0.0)]
    assert max((one - other).norm() for one in found for other in found) <= 2 * pull * 0.3 * 1.001


def test_buckets_are_redrawn_each_round_and_include_every_party() -> None:
    rows = torch.eye(7)
    bucketing = Bucketing(TrimmedMean(0.0), 3)
    found = bucketing(rows.clone(), torch.ones(7))
    assert sorted(round(1 / x) for x in (3 * found).tolist()) == [1, 3, 3, 3, 3, 3, 3]
    later = with_round(bucketing, Round(number=1))(rows.clone(), torch.ones(7))
    assert not torch.equal(found, later)


def test_norms_do_not_depend_on_the_order_of_sums() -> None:
    row = torch.randn(3_000_001) * 1e-20
    assert norm(row) == norm(row.flip(0)) == pytest.approx(row.double().norm().item(), rel=1e-4)
    assert norm(torch.zeros(5)) == 0


def test_krum_rules_need_enough_parties_for_their_attackers() -> None:
    with pytest.raises(ConfigError, match="krum needs 9 buckets"):
        make_config({"parties": 8, "exchange": {"aggregator": {"name": "krum", "attackers": 3}}})


@pytest.mark.parametrize(
    ("rule", "is_mean"),
    [
        ("trimmed_mean", True), ({"name": "trimmed_mean", "trim": 0.2}, False), ("median", False),
        ({"name": "median", "bucket": 8}, True),
    ],
)  # fmt: skip
def test_rule_that_degenerates_to_the_mean_is_reported(rule: Any, is_mean: bool, tmp_path: Path) -> None:
    tree = {"parties": 8, "exchange": {"aggregator": rule}, "partition": "shuffle"}
    session = Session(make_config(tree), solo(), run_dir=tmp_path / "run")
    assert is_mean == any(
        "a single Byzantine party can corrupt" in note for note in run_notices(session.context)
    )


def test_a_neighbour_pulls_no_further_than_the_radius() -> None:
    matrix = MixingMatrix.from_dense(np.full((4, 4), 0.25))
    x = torch.randn(4, 30, generator=torch.Generator().manual_seed(0))
    x[0] = 1e6

    def rank(transport: Transport) -> torch.Tensor:
        placement = ((0, 1), (2, 3))
        mine = x[list(placement[transport.rank])].clone()
        ClippedMixer(transport, Ledger(), placement, Identity(), radius=2.0).mix(mine, matrix, 0)
        return mine

    found = torch.cat(run_ranks(2, rank))
    moved = (found - x).norm(dim=1)
    assert (moved <= 3 * 0.25 * 2.0 * 1.001).all()
    for i in range(1, 4):
        away = [one * min(1.0, 2.0 / one.norm().item()) for one in x - x[i] if one.norm() > 0]
        torch.testing.assert_close(found[i], x[i] + 0.25 * torch.stack(away).sum(0))


def test_neighbour_within_the_radius_is_mixed_unclipped() -> None:
    matrix = MixingMatrix.from_dense(np.full((3, 3), 1 / 3))
    x = torch.eye(3)

    def rank(transport: Transport) -> torch.Tensor:
        mine = x[[transport.rank]].clone()
        ClippedMixer(transport, Ledger(), ((0,), (1,), (2,)), Identity(), radius=9.0).mix(mine, matrix, 0)
        return mine

    torch.testing.assert_close(torch.cat(run_ranks(3, rank)), torch.full((3, 3), 1 / 3))


def test_gossip_radius_rejects_codecs_that_need_error_feedback() -> None:
    config = make_config({"exchange": {"topology": "complete", "gossip": {"radius": 1.0}}})
    assert config.exchange.gossip.radius == 1
    with pytest.raises(ConfigError, match="without error feedback"):
        make_config({"exchange": {"topology": "ring", "codec": "topk", "gossip": {"radius": 1.0}}})
