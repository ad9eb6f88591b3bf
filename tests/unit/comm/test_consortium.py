"""Pre-shared-key authentication, per-site records of sent data, and simulated Byzantine parties."""

import json
from pathlib import Path
from typing import Any

import pytest
import torch
from laws.training_laws import config, params_of, run
from typer.testing import CliRunner

from hpc_fl.cli import app
from hpc_fl.comm.consortium import VARIABLE, verify_shared_key
from hpc_fl.comm.threads.transport import run_ranks, solo
from hpc_fl.comm.transport import Transport
from hpc_fl.core.telemetry import read_jsonl
from hpc_fl.errors import ConfigError
from hpc_fl.exchange.robust import Mean, Median
from hpc_fl.exchange.robust.attack import Attacked
from hpc_fl.training.context import Round, with_round


@pytest.fixture
def keys(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> dict[str, Path | None]:
    monkeypatch.delenv(VARIABLE, raising=False)
    texts = {"right": "a" * 40, "other": "b" * 40, "short": "abc"}
    for name, text in texts.items():
        (tmp_path / name).write_text(f"{text}\n")
    return {name: tmp_path / name for name in (*texts, "missing")} | {"none": None}


def answers(paths: list[Path | None]) -> list[str]:
    """Return each rank's error message, which is empty if it was admitted."""

    def rank(transport: Transport) -> str:
        try:
            verify_shared_key(transport, paths[transport.rank])
        except ConfigError as error:
            return str(error)
        return ""

    return run_ranks(len(paths), rank)


def test_ranks_without_the_key_are_refused(keys: dict[str, Path | None]) -> None:
    assert answers([keys["right"]] * 3) == [""] * 3
    assert answers([None] * 3) == [""] * 3
    for stranger, said in {
        "other": "not the key of rank 0, 2",
        "none": "other ranks ask for the consortium's key",
        "short": "3 bytes",
        "missing": "No such file",
    }.items():
        first, second, third = answers([keys["right"], keys[stranger], keys["right"]])
        assert "not the key of rank 1" in first
        assert first == third
        assert said in second


def test_the_environment_overrides_the_key_path(
    keys: dict[str, Path | None], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(VARIABLE, str(keys["right"]))
    assert answers([keys["other"], None]) == ["", ""]


def test_each_site_records_what_it_sent(tmp_path: Path) -> None:
    changes: dict[str, Any] = {
        "telemetry": {"progress": False, "tensorboard": False, "report": False, "audit": True}
    }
    folder = tmp_path / "run"
    run_ranks(2, lambda transport: run(transport, folder, rounds=2, **changes).close())
    run_ranks(2, lambda transport: run(transport, folder, rounds=3, resume=True, **changes).close())
    shown = CliRunner().invoke(app, ["sites", str(folder)])
    assert shown.exit_code == 0
    assert "3 rounds, updates in the clear; allreduce" in shown.output
    account = folder / "sent" / "0001.jsonl"
    sent = [json.loads(line) for line in account.read_text().splitlines()]
    records = read_jsonl(folder / "metrics.jsonl")
    assert [one["bytes"]["allreduce"] for one in sent] == [
        record["bytes_sent"]["allreduce"][1] for record in records
    ]
    account.write_text(account.read_text().replace('"allreduce": ', '"allreduce": 1'))
    shown = CliRunner().invoke(app, ["sites", str(folder)])
    assert shown.exit_code == 1
    assert "differs from rank 0's record in round 1" in shown.output
    account.write_text("".join(f"{json.dumps(one)}\n" for one in sent[1:]))
    shown = CliRunner().invoke(app, ["sites", str(folder)])
    assert shown.exit_code == 1
    assert "differs from rank 0's record in round 1" in shown.output
    account.write_text("{}\n")
    with pytest.raises(ConfigError, match=r"0001\.jsonl, line 1: damaged"):
        CliRunner().invoke(app, ["sites", str(folder)], catch_exceptions=False)
    account.unlink()
    shown = CliRunner().invoke(app, ["sites", str(folder)])
    assert shown.exit_code == 1
    assert "rank 1: no audit log in these folders" in shown.output
    assert CliRunner().invoke(app, ["sites", str(tmp_path)]).exit_code != 0


@pytest.mark.parametrize("name", ["sign_flip", "gaussian", "a_little", "inner_product"])
def test_only_byzantine_parties_alter_their_updates(name: str) -> None:
    rows = torch.randn(10, 6, generator=torch.Generator().manual_seed(0)) + 2
    seen: list[torch.Tensor] = []

    def watch(rows: torch.Tensor, weights: torch.Tensor) -> torch.Tensor:
        seen.append(rows)
        return Mean()(rows, weights)

    rule = with_round(Attacked(watch, name, 3), Round(cohort=tuple(range(10)), counted=tuple(range(10))))
    rule(rows.clone(), torch.ones(10))
    assert torch.equal(seen[0][3:], rows[3:])
    assert not torch.isclose(seen[0][:3], rows[:3]).any()
    if name == "a_little":  # a majority is on its side of the mean, or further off
        further = (seen[0][3:] < seen[0][0]).sum(0) + 3
        assert (further >= 3).all()
        assert (seen[0][0] < rows[3:].mean(0)).all()


def test_robust_aggregation_withstands_an_attack_that_breaks_the_mean(tmp_path: Path) -> None:
    changes: dict[str, Any] = {
        "simulate": {"attack": {"name": "inner_product", "parties": 2}}, "rounds": 8,
        "strategy": {"name": "fedavg", "weighting": "equal"},
    }  # fmt: skip

    def accuracy(name: str, **exchange: Any) -> float:
        run(solo(), tmp_path / name, exchange={"collective": "allgather", **exchange}, **changes)
        record = read_jsonl(tmp_path / name / "metrics.jsonl")[-1]
        assert "virtual_seconds" not in record
        return float(record["loss"])

    assert accuracy("median", aggregator="median") < accuracy("mean") - 0.1


def test_flipped_labels_affect_training_but_not_evaluation(tmp_path: Path) -> None:
    flipped = {"name": "label_flip", "parties": 6}
    plain, wrong = (
        run(solo(), tmp_path / name, simulate=simulate, rounds=8)
        for name, simulate in {"plain": None, "wrong": {"attack": flipped}}.items()
    )
    assert (params_of(plain) - params_of(wrong)).abs().max() > 0.01
    scores = [read_jsonl(tmp_path / name / "metrics.jsonl")[-1]["accuracy"] for name in ("plain", "wrong")]
    assert scores[1] < scores[0]


def test_incompatible_attack_settings_are_refused() -> None:
    with pytest.raises(ConfigError, match="sums the updates on each rank"):
        config(simulate={"attack": "sign_flip"})
    with pytest.raises(ConfigError, match="leaves no honest party"):
        config(simulate={"attack": {"name": "nan", "parties": 60}})


@pytest.mark.parametrize("liars", [1, 2, 3])
def test_byzantine_parties_may_be_a_majority_of_a_round(liars: int) -> None:
    rule = with_round(Attacked(Mean(), "a_little", liars), Round(cohort=(0, 1, 2, 3), counted=(0, 1, 2, 3)))
    assert rule(torch.randn(4, 6), torch.ones(4)).isfinite().all()
    assert Median()(torch.tensor([[1.0], [2.0], [9.0]]), torch.ones(3)) == 2
