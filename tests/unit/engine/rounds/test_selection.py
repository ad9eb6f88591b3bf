"""Client selection by clusters, by loss and by update norm."""

from pathlib import Path
from typing import Any, cast

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as some
from laws.training_laws import params_of, run

from hpc_fl.comm.threads.transport import run_ranks, solo
from hpc_fl.comm.transport import Transport
from hpc_fl.config import make_config
from hpc_fl.core.telemetry import read_jsonl
from hpc_fl.engine.rounds.selection import ByNorm, Lazy, Predicted, optimal_probabilities
from hpc_fl.errors import ConfigError
from hpc_fl.exchange import Updates
from hpc_fl.training.cohort import Clustered


@given(some.lists(some.floats(0.01, 100), min_size=1, max_size=12), some.integers(1, 12))
def test_sampling_probabilities_sum_to_the_requested_size(norms: list[float], size: int) -> None:
    found = optimal_probabilities(np.array(norms), size)
    assert found.sum() == pytest.approx(min(size, len(norms)))
    assert ((found > 0) & (found <= 1)).all()
    below = found < 1 - 1e-9
    ratios = found[below] / np.array(norms)[below]  # the optimum: in proportion to the norm
    assert np.allclose(ratios, ratios[:1])


def test_clustered_sampling_is_proportional_to_samples_with_less_variance() -> None:
    sizes = np.array([50, 20, 10, 10, 5, 5, 0])
    cohort = Clustered(4, 0, sizes)
    rounds = 4000
    draws = [cohort.draws(round_) for round_ in range(rounds)]
    times = np.array([[draw.get(party, 0) for party in range(len(sizes))] for draw in draws])
    assert (times.sum(1) == 4).all()
    assert np.allclose(times.mean(0), 4 * sizes / sizes.sum(), atol=0.04)
    assert (times[:, 0] == 2).all()  # with replacement it would be 0 to 4
    assert [cohort(round_) for round_ in range(3)] == [tuple(draw) for draw in draws[:3]]


class Alone:
    """A single-rank stand-in for ``Measure``."""

    def reduce(self, buf: Any, kind: str) -> None:
        pass


@pytest.mark.slow
def test_norm_sampling_is_unbiased() -> None:
    rows = torch.randn(5, 3, generator=torch.Generator().manual_seed(0))
    weights = np.arange(1, 6, dtype=np.float32)
    selection = ByNorm(size=2, seed=0, measure=cast(Any, Alone()))
    sums = []
    for round_ in range(3000):
        updates = [Updates(range(5), {"update": rows}, weights, torch.ones(5))]
        sent = [*selection.after(updates, tuple(range(5)), round_)]
        assert set(selection.sent or ()) == {party for one in sent for party in one.party_ids}
        sums.append(
            sum((one.buffers["update"].T @ torch.from_numpy(one.weights) for one in sent), torch.zeros(3))
        )
    everybody = rows.T @ torch.from_numpy(weights)
    found = torch.stack(sums)
    assert (found.mean(0) - everybody).abs().max() < 4 * float(found.std(0).max()) / 3000**0.5


def test_predictable_updates_are_not_sent() -> None:
    """Of five parties one may speak a round. All hear of each in turn, and then know every update."""
    generator = torch.Generator().manual_seed(0)
    rows = torch.randn(5, 3, generator=generator)
    weights = np.arange(1, 6, dtype=np.float32)
    everybody = rows.T @ torch.from_numpy(weights) / 15
    selection = Predicted(size=1, measure=cast(Any, Alone()))
    for round_ in range(9):
        updates = [Updates(range(5), {"update": rows}, weights, torch.ones(5))]
        (sent,) = [*selection.after(updates, tuple(range(5)), round_)]
        assert len(sent.party_ids) == 1
        share = float(sent.weights[0]) / 15
        means = {"update": sent.buffers["update"][0].clone()}
        selection.complete(means, share)
        known = torch.stack([selection.parties[party]["update"] for party in range(5)])
        torch.testing.assert_close(means["update"], known.T @ torch.from_numpy(weights) / 15)
        if round_ == 0:
            assert not torch.allclose(means["update"], everybody)
    torch.testing.assert_close(means["update"], everybody)
    assert float(sent.buffers["update"].norm()) < 1e-6


def test_predicted_update_decays_at_the_fitted_rate() -> None:
    row = torch.ones(1, 4)
    weights = np.ones(1, np.float32)
    selection = Predicted(size=1, measure=cast(Any, Alone()))
    for round_ in range(5):
        updates = [Updates([0], {"update": row * 0.5**round_}, weights, torch.ones(1))]
        (sent,) = [*selection.after(updates, (0,), round_)]
        selection.complete({"update": sent.buffers["update"][0].clone()}, 1.0)
        assert selection.shared["persistence"].item() == pytest.approx(0.5 if round_ else 1.0)
    assert sent.buffers["update"].abs().max() < 1e-6


def test_lazy_party_skips_sending_and_its_last_update_is_reused() -> None:
    """With steady updates only the one whose turn it is sends, and the mean is that of all."""
    generator = torch.Generator().manual_seed(0)
    rows = torch.randn(5, 3, generator=generator)
    weights = np.arange(1, 6, dtype=np.float32)
    everybody = rows.T @ torch.from_numpy(weights) / 15
    selection = Lazy(
        threshold=0.8, memory=3, shares=weights.astype(np.float64) / 15, measure=cast(Any, Alone())
    )
    for round_ in range(7):
        updates = [Updates(range(5), {"update": rows.clone()}, weights, torch.ones(5))]
        (sent,) = [*selection.after(updates, tuple(range(5)), round_)]
        expected = {round_ % 5} if round_ else set(range(5))
        assert set(selection.sent or ()) == set(sent.party_ids) == expected
        share = float(sent.weights.sum()) / 15
        came = torch.from_numpy(sent.weights)
        means = {"update": sent.buffers["update"].T @ came / came.sum()}
        selection.complete(means, share)
        torch.testing.assert_close(means["update"], everybody)


def test_non_finite_update_is_reported_and_leaves_selection_state_unchanged() -> None:
    """The exchange leaves out whose loss is not finite, whatever its update is."""
    alone = cast(Any, Alone())
    losses = torch.tensor([1.0, 1.0, torch.nan])
    lazy = Lazy(threshold=0.8, memory=3, shares=np.ones(3) / 3, measure=alone)
    for selection in (lazy, Predicted(size=1, measure=alone)):
        updates = [Updates(range(3), {"update": torch.ones(3, 4)}, np.ones(3, np.float32), losses)]
        [*selection.after(updates, (0, 1, 2), 0)]
        assert 2 in (selection.sent or ())
        assert selection.parties[0]["update"].all()
        assert not selection.parties[2]["update"].any()


@pytest.mark.slow
@pytest.mark.parametrize("codec", ["identity", "onebit"])
def test_skipping_updates_does_not_harm_learning(codec: str, tmp_path: Path) -> None:
    found = {}
    for cohort in ("all", "lazy"):
        exchange = {"collective": "allgather", "codec": codec}
        run(solo(), tmp_path / cohort, cohort=cohort, rounds=40, exchange=exchange, model="logistic")
        found[cohort] = read_jsonl(tmp_path / cohort / "metrics.jsonl")
    sent = {name: sum(record["payload_bytes"] for record in records) for name, records in found.items()}
    assert sent["lazy"] < 0.8 * sent["all"]
    assert found["lazy"][-1]["loss"] == pytest.approx(found["all"][-1]["loss"], rel=0.05)


@pytest.mark.parametrize("name", ["norm", "ornstein_uhlenbeck"])
def test_selection_in_which_all_send_equals_fedavg(name: str, tmp_path: Path) -> None:
    everybody = params_of(run(solo(), tmp_path / "all"))
    chosen = params_of(run(solo(), tmp_path / "chosen", cohort={"name": name, "size": 6}))
    torch.testing.assert_close(chosen, everybody)


@pytest.mark.parametrize("cohort", [{"name": "ornstein_uhlenbeck", "size": 2}, {"name": "lazy"}])
def test_predicted_updates_survive_a_resume(cohort: dict[str, Any], tmp_path: Path) -> None:
    changes: dict[str, Any] = {"checkpoint": {"every": 1}, "exchange": {"collective": "allgather"}}
    whole = params_of(run(solo(), tmp_path / "whole", cohort=cohort, rounds=4, **changes))
    run(solo(), tmp_path / "parts", cohort=cohort, rounds=2, **changes)
    again = run(solo(), tmp_path / "parts", cohort=cohort, rounds=4, resume=True, **changes)
    assert torch.equal(params_of(again), whole)


@pytest.mark.wide
@pytest.mark.slow
@pytest.mark.parametrize(
    "cohort",
    [
        {"name": "clustered", "size": 3},
        {"name": "power_of_choice", "size": 2, "candidates": 4},
        {"name": "norm", "size": 2},
        {"name": "norm", "size": 2, "candidates": 4},
        {"name": "ornstein_uhlenbeck", "size": 2},
        {"name": "lazy", "threshold": 0.3},
    ],
)
@pytest.mark.parametrize("codec", ["identity", "topk"])
def test_all_ranks_choose_alike(cohort: dict[str, Any], codec: str, tmp_path: Path) -> None:
    if cohort["name"] == "ornstein_uhlenbeck" and codec == "topk":
        with pytest.raises(ConfigError, match="and codec identity"):
            make_config({"cohort": cohort, "exchange": {"codec": codec}})
        return
    changes: dict[str, Any] = {
        "cohort": cohort,
        "rounds": 5,
        "exchange": {"codec": codec, "collective": "allgather"},
    }
    alone = params_of(run(solo(), tmp_path / "1", **changes))

    def on_ranks(transport: Transport) -> torch.Tensor:
        return params_of(run(transport, tmp_path / "3", **changes))

    several = run_ranks(3, on_ranks)
    assert all(torch.equal(several[0], one) for one in several)
    torch.testing.assert_close(several[0], alone, rtol=1e-4, atol=1e-6)
    counted = [record["counted"] for record in read_jsonl(tmp_path / "3" / "metrics.jsonl")]
    assert counted == [record["counted"] for record in read_jsonl(tmp_path / "1" / "metrics.jsonl")]
    assert len({tuple(one) for one in counted}) > 1


def test_power_of_choice_selects_the_highest_losses(tmp_path: Path) -> None:
    """Two parties with labels that nobody else has lose most where the others have trained for long."""
    changes: dict[str, Any] = {
        "partition": {"name": "shards", "labels_per_party": 1},
        "parties": 3,
        "rounds": 9,
    }
    run(solo(), tmp_path, **changes, cohort={"name": "power_of_choice", "size": 1, "candidates": 3})
    counted = [record["counted"][0] for record in read_jsonl(tmp_path / "metrics.jsonl")]
    assert all(counted[i] != counted[i + 1] for i in range(len(counted) - 1))
    assert set(counted) == {0, 1, 2}


def test_a_cohort_above_the_default_parties_is_told_how_to_keep_the_groups_apart():
    with pytest.raises(ConfigError, match=r"Set parties.*also set partition=natural"):
        make_config({"cohort": {"name": "uniform", "size": 50}})


@pytest.mark.parametrize(
    ("changes", "line"),
    [
        ({"cohort": {"name": "norm", "size": 9}}, "cohort.size: got 9, expected at most 6 (parties)"),
        ({"cohort": {"name": "norm", "size": 3, "candidates": 2}}, "at most 2 (cohort.candidates)"),
        ({"cohort": {"name": "norm", "size": 3, "first": 2}}, "deadline mode does not implement"),
        (
            {"cohort": {"name": "norm", "size": 3}, "exchange": {"topology": "ring"}},
            "gossip mode does not implement",
        ),
        ({"cohort": {"name": "clustered", "size": 3}, "strategy": "scaffold"}, "fixed share of the weight"),
        ({"cohort": {"name": "norm", "size": 3}, "strategy": "fednova"}, "fixed share of the weight"),
    ],
)
def test_incompatible_selection_settings_are_rejected(changes: dict[str, Any], line: str) -> None:
    with pytest.raises(ConfigError) as error:
        make_config({"parties": 6, **changes})
    assert line in str(error.value)
