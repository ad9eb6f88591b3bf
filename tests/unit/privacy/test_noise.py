"""Gaussian noise has its configured variance and known epsilon, and unsafe configurations are rejected."""

from math import exp
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from laws.training_laws import config, params_of, run
from support.folders import as_killed_before_first_checkpoint
from typer.testing import CliRunner

from hpc_fl.cli import app
from hpc_fl.comm.threads.transport import run_ranks, solo
from hpc_fl.comm.transport import Transport
from hpc_fl.core.telemetry import Ledger, read_jsonl
from hpc_fl.errors import ConfigError
from hpc_fl.privacy import AdaptiveClip
from hpc_fl.privacy.accounting import Release, noise_for
from hpc_fl.privacy.gaussian import discrete_gaussian
from hpc_fl.training.cohort import Poisson


@pytest.mark.parametrize("deviation", [0.4, 1.0, 3.7])
def test_the_discrete_gaussian_has_the_right_frequencies(deviation: float) -> None:
    found = discrete_gaussian(deviation, 200_000)
    values = np.arange(-60, 61)
    probabilities = np.exp(-(values**2) / (2 * deviation**2))
    expected = 200_000 * probabilities / probabilities.sum()
    seen = expected > 5
    counts = np.array([(found == value).sum() for value in values])
    chi = ((counts - expected)[seen] ** 2 / expected[seen]).sum()
    assert chi < seen.sum() + 6 * np.sqrt(2 * seen.sum())


@pytest.mark.parametrize(
    ("release", "rounds", "epsilon"),
    [
        (Release(1.12, rate=256 / 60000), 14_062, 2.52),
        (Release(0.7, rate=256 / 60000), 10_546, 6.32),
        (Release(4.0, rate=0.01), 10_000, 1.04),
        (Release(1.1, drawn=(10, 1000)), 1000, 15.57),
        (Release(1.0), 1, 4.73),
    ],
)
def test_epsilon_matches_reference_values(release: Release, rounds: int, epsilon: float) -> None:
    assert release.epsilon(rounds, 1e-5) == pytest.approx(epsilon, abs=0.006)
    if release.drawn is None:  # which takes long to look for
        assert noise_for(release, epsilon, rounds, 1e-5) == pytest.approx(release.noise, rel=0.01)


def test_the_exact_delta_of_one_release_is_within_the_bound() -> None:
    """The exact delta of one round (Balle, Wang 2018) is never above the one that epsilon was asked for."""
    from statistics import NormalDist

    cdf = NormalDist().cdf
    for noise in (0.5, 1.0, 4.0):
        epsilon = Release(noise).epsilon(1, 1e-5)
        delta = cdf(0.5 / noise - epsilon * noise) - exp(epsilon) * cdf(-0.5 / noise - epsilon * noise)
        assert delta <= 1e-5


@pytest.mark.slow
def test_the_epsilon_command_prints_epsilon_or_noise() -> None:
    def said(*options: str) -> str:
        return CliRunner().invoke(app, ["epsilon", *options]).output

    text = said("--noise", "1.1", "--sampling", "0.01", "--rounds", "1000")
    assert "epsilon 1.712" in text
    assert "epsilon 1.515" in text
    assert "not known" in said("--noise", "1.1", "--sampling", "0.01", "--rounds", "1000", "--fixed")
    with pytest.raises(ConfigError, match="expected more than 0"):
        CliRunner().invoke(app, ["epsilon", "--noise", "0", "--rounds", "10"], catch_exceptions=False)
    assert "by Rényi" in said("--noise", "1e-5", "--rounds", "10")
    assert "by Rényi" in said("--noise", "1", "--rounds", "1000000000")
    assert said("--epsilon", "8", "--sampling", "0.01", "--rounds", "1000").startswith("noise 0.6159")


def noisy(
    where: str = "local", multiplier: float = 2.0, clip: str = "clip", **changes: Any
) -> dict[str, Any]:
    exchange: dict[str, Any] = {
        "transforms": [
            {"name": clip, "norm": 0.5},
            {"name": "noise", "multiplier": multiplier, "where": where},
        ]
    }
    if where == "distributed":
        exchange["secure"] = {}
    tree: dict[str, Any] = {"strategy": {"name": "fedavg", "weighting": "equal"}, "max_failed_rounds": None}
    return tree | {"exchange": exchange | changes.pop("exchange", {})} | changes


@pytest.mark.parametrize(
    ("where", "expected"),
    # In units of 2 x 0.5 over 6 parties: one noise for all, one of each, or shares of which 4 are enough.
    [("central", 1.0), ("local", 6**0.5), ("distributed", (6 / 4) ** 0.5)],
)
def test_a_run_adds_the_configured_noise(where: str, expected: float, tmp_path: Path) -> None:
    """The parties learn almost nothing, so the model's change is the noise."""
    changes = noisy(where, rounds=1, model={"name": "mlp", "hidden": [400]})
    changes["training"] = {"steps": 1, "batch_size": 1, "executor": "loop", "optimizer": {"lr": 1e-9}}

    def rank(transport: Transport) -> torch.Tensor:
        quiet = {**changes, "exchange": {"transforms": changes["exchange"]["transforms"][:1]}}
        before = params_of(run(transport, tmp_path / "quiet", **quiet)).clone()
        return params_of(run(transport, tmp_path / "noisy", **changes)) - before

    found = run_ranks(3, rank)
    assert all(torch.equal(one, found[0]) for one in found)
    assert found[0].std().item() == pytest.approx(expected / 6, rel=0.05)


def test_a_budget_ends_the_run_and_is_not_renewed(tmp_path: Path) -> None:
    changes = noisy("central", rounds=9, privacy={"epsilon": 5.0}, checkpoint={"every": 2})
    run(solo(), tmp_path / "run", **changes)
    records = read_jsonl(tmp_path / "run" / "metrics.jsonl")
    allowed = sum(Release(2.0).epsilon(rounds, 1e-5) <= 5 for rounds in range(1, 10))
    assert len(records) == allowed
    assert records[-1]["epsilon"] <= 5
    assert records[-1]["epsilon_participants"] is None
    assert "privacy budget spent" in records[-1]["reached"]
    assert run(solo(), tmp_path / "run", resume=True, **changes).federation.round == allowed
    # As if the run had been killed in its last round: what was told then was told.
    lost = tmp_path / "run" / "checkpoints" / f"round-{allowed:08d}"
    lost.rename(tmp_path / "lost")
    again = run(solo(), tmp_path / "run", resume=True, **changes)
    assert again.federation.round < allowed
    # Nor is it renewed where the run died before its first checkpoint.
    as_killed_before_first_checkpoint(tmp_path / "run")
    assert run(solo(), tmp_path / "run", resume=True, **changes).federation.round == 0


def test_poisson_rounds_get_noise_even_when_empty(tmp_path: Path) -> None:
    """Parties are drawn independently, and an empty round gets its noise too."""
    cohort = Poisson(1000, 0.1, 3)
    sizes = [len(cohort(round_)) for round_ in range(300)]
    assert np.mean(sizes) == pytest.approx(100, abs=2)
    assert np.var(sizes) == pytest.approx(90, rel=0.35)
    changes = noisy("central", cohort={"name": "poisson", "rate": 0.05}, rounds=12)
    run(solo(), tmp_path / "run", **changes)
    records = read_jsonl(tmp_path / "run" / "metrics.jsonl")
    assert any(not record["cohort"] for record in records)
    assert "changed nothing" not in (tmp_path / "run" / "events.jsonl").read_text()
    assert records[-1]["epsilon"] < Release(2.0).epsilon(12, 1e-5) / 2


def test_adaptive_clipping_converges_to_the_median_norm() -> None:
    lengths = torch.linspace(1, 9, 50)

    def add_up(number: float, deviation: float) -> float:
        return number + deviation * float(torch.randn(()))

    torch.manual_seed(0)
    clip = AdaptiveClip(0.1, Ledger(), add_up, expected=50, quantile=0.5, multiplier=0.5)
    for round_ in range(100):
        rows = {"update": torch.diag(lengths)}
        clip.per_party(rows, range(50), round_)
        assert rows["update"].norm(dim=1).max() <= clip.norm * 1.0001
        clip.aggregate({})
    assert clip.norm == pytest.approx(5, abs=0.8)
    assert clip.more == clip.noise_factor > 1
    state = clip.state()
    clip.norm = 1.0
    clip.restore(state)
    assert clip.norm == pytest.approx(state.item())


@pytest.mark.parametrize("where", ["central", "distributed"])
def test_the_adapted_norm_is_equal_on_all_ranks(where: str, tmp_path: Path) -> None:
    changes = noisy(where, 0.1, "adaptive_clip")
    found = run_ranks(3, lambda transport: params_of(run(transport, tmp_path / "run", **changes)))
    assert all(torch.equal(one, found[0]) for one in found)


def test_secure_sparse_noisy_aggregation_survives_a_dropout(tmp_path: Path) -> None:
    """Secure, sparse, noisy, and a party that drops out."""
    changes = noisy("distributed", 0.01, simulate={"attack": "nan"}, rounds=3, parties=6)
    changes["exchange"] |= {"codec": {"name": "randomk", "ratio": 0.3}}
    found = run_ranks(3, lambda transport: params_of(run(transport, tmp_path / "run", **changes)))
    assert all(torch.equal(one, found[0]) for one in found)
    for record in read_jsonl(tmp_path / "run" / "metrics.jsonl"):
        assert record["left_out"] == [0]
        assert record["weight"] == 5
        assert record["epsilon"] > 0


@pytest.mark.parametrize(
    ("changes", "said"),
    [
        (
            {"exchange": {"transforms": [{"name": "noise", "multiplier": 1}]}},
            "without a clip right before it",
        ),
        ({"strategy": "fedavg"}, "strategy.weighting: equal"),
        ({"strategy": {"name": "scaffold", "weighting": "equal"}}, "got 'scaffold'"),
        ({"exchange": {"codec": "topk"}}, "after it was clipped"),
        ({"exchange": {"topology": "ring"}}, "exchange.topology"),
        ({"exchange": {"secure": {"elements": "norms"}, "codec": "randomk"}}, "summed without noise"),
        ({"exchange": {"secure": {}}, "cohort": {"name": "poisson", "rate": 0.5}}, "fewer than 3"),
        ({"cohort": {"name": "power_of_choice", "size": 2, "candidates": 4}}, "got 'power_of_choice'"),
        ({"cohort": {"name": "all", "first": 4}}, "another take its place"),
        ({"student": {"model": "logistic"}}, "learns from the parties' samples without noise"),
    ],
)
def test_noise_without_a_valid_guarantee_is_rejected(changes: dict[str, Any], said: str) -> None:
    with pytest.raises(ConfigError, match=said):
        config(**noisy("central", **changes))


def test_a_budget_without_noise_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="so no epsilon holds"):
        config(privacy={"epsilon": 1})
    with pytest.raises(ConfigError, match="the first round alone comes to"):
        run(solo(), tmp_path / "run", **noisy("central", 0.5, privacy={"epsilon": 1}))
    images = {"name": "synthetic", "samples": 60, "shape": [1, 8, 8], "classes": 2, "test_samples": 8}
    changes = noisy("central", data=images, model={"name": "resnet18", "width": 2})
    with pytest.raises(ConfigError, match="GroupNorm"):
        run(solo(), tmp_path / "norm", **changes)


@pytest.mark.slow
def test_dp_sgd_reduces_to_sgd_and_reports_an_epsilon(tmp_path: Path) -> None:
    """With negligible noise and a norm that no gradient reaches, DP-SGD equals plain SGD."""
    training = {"epochs": 2, "batch_size": 8, "executor": "loop"}
    plain = params_of(run(solo(), tmp_path / "plain", training=training))
    tiny = training | {"dp": {"norm": 1e3, "multiplier": 1e-12}}
    found = params_of(run(solo(), tmp_path / "tiny", training=tiny))
    torch.testing.assert_close(found, plain, rtol=1e-3, atol=1e-5)
    noisy_steps = training | {"dp": {"norm": 1.0, "multiplier": 2.0}}
    run(solo(), tmp_path / "noisy", training=noisy_steps, privacy={"epsilon": 12})
    records = read_jsonl(tmp_path / "noisy" / "metrics.jsonl")
    for record in records:  # two epochs a round, in which each sample is in one step
        assert record["epsilon"] == pytest.approx(Release(1.0).epsilon(2 * record["round"], 1e-5))
        assert record["epsilon_of"] == "sample"
    assert "privacy budget spent" in records[-1]["reached"]


@pytest.mark.parametrize(
    ("changes", "said"),
    [
        ({"partition": "features"}, "present several times"),
        ({"partition": {"name": "sample", "size": 9}}, "present several times"),
        ({"data": {"augment": {"size": 200, "noise": 0.1}}}, "present several times"),
        ({"student": {"model": "logistic"}}, "without noise"),
        (
            {"cohort": {"name": "power_of_choice", "size": 2, "candidates": 4}},
            "without noise",
        ),
    ],
)
def test_options_that_bypass_dp_sgd_are_rejected(changes: dict[str, Any], said: str) -> None:
    with pytest.raises(ConfigError, match=said):
        config(**{"training": {"dp": {"multiplier": 1.0}}, **changes})
