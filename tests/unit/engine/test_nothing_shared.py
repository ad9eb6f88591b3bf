"""Runs in which every parameter is personal, and the export of a party's model with its state."""

import numpy as np
import pytest
import torch
from support.methods import PARTIES, TEST_X, TEST_Y, X, Y, fit, mlp, records_of, train
from torch import nn

from hpc_fl.checkpoint import export_model
from hpc_fl.cli.export import export
from hpc_fl.errors import ConfigError, HpcFlError, ModelError

ALONE = "training.personal=['*']"


def normalised():
    return mlp(nn.BatchNorm1d(2))


def trained_alone(party, rounds=2, model=normalised):
    module = model()
    for _ in range(rounds):
        fit(module, X[party], Y[party])
    return module.eval()


def exported(folder, party, round_=None):
    export(folder, round_=round_, output=folder.parent / "party.pt", party=party)
    return torch.load(folder.parent / "party.pt"), torch.load(folder.parent / "party-state.pt")


def cross_entropy(model, batches, _context):
    x, y = (torch.cat(parts) for parts in zip(*batches, strict=True))
    return {"loss": nn.functional.cross_entropy(model(x), y)}


@pytest.mark.every_case
@pytest.mark.pairwise
@pytest.mark.parametrize("patterns", ["['*']", "['*weight', '*bias']"])
@pytest.mark.parametrize("evaluate", [None, cross_entropy])
@pytest.mark.parametrize("own_tests", [False, True])
@pytest.mark.parametrize("ranks", [1, 3])
def test_the_scores_and_the_exports_are_those_of_the_own_models(
    ranks, own_tests, evaluate, patterns, tmp_path
):
    folder = tmp_path / "run"
    arguments = {"model": normalised, "own_tests": own_tests, "evaluate": evaluate}
    train(folder, f"training.personal={patterns}", "rounds=1", ranks=2, **arguments)
    result = train(folder, f"training.personal={patterns}", ranks=ranks, resume=True, **arguments)

    losses = []
    for party in range(PARTIES):
        model = trained_alone(party)
        x, y = (TEST_X[party], TEST_Y[party]) if own_tests else (torch.cat(TEST_X), torch.cat(TEST_Y))
        losses.append(nn.functional.cross_entropy(model(x), y).item())
        torch.testing.assert_close(exported(folder, f"p{party}"), (model.state_dict(), {}))
    assert result.loss == records_of(folder)[-1]["own_loss"] == pytest.approx(np.mean(losses), rel=1e-5)
    assert not (folder / "model.safetensors").exists()
    with pytest.raises(ModelError, match=f"hpc-fl export {folder} --party 0"):
        _ = result.model
    with pytest.raises(ConfigError, match="--party NAME"):
        export_model(folder)


def test_no_mean_is_sent_and_evaluate_runs_once_for_each_party(tmp_path):
    calls = []

    def evaluate(_model, _batches, context):
        calls.append((context.round, context.party))
        return {"loss": 1.0}

    def wide():
        return nn.Sequential(nn.Linear(6, 2000), nn.Linear(2000, 2))

    train(tmp_path, ALONE, ranks=2, model=wide, evaluate=evaluate)
    assert sorted(calls) == [(round_, party) for round_ in range(3) for party in range(PARTIES)]
    assert all(record["bytes_total"] < 3000 for record in records_of(tmp_path))


@pytest.mark.parametrize(
    "setting",
    [
        "exchange.codec=fourbit",
        "exchange.codec=topk",
        "exchange.aggregator=median",
        "strategy=fedadam",
        "strategy=scaffold",
        "cohort.within=600",
        "exchange.overlap=true",
        "simulate={}",
    ],
)
def test_options_of_the_exchange_change_nothing(setting, tmp_path):
    train(tmp_path / "run", ALONE, setting, ranks=2, model=normalised)
    torch.testing.assert_close(exported(tmp_path / "run", "3")[0], trained_alone(3).state_dict())


@pytest.mark.every_case
@pytest.mark.parametrize(
    ("setting", "name"),
    [
        ("exchange.transforms=[{name: clip, norm: 1}, {name: noise, multiplier: 1}]", "noise"),
        ("training.dp.multiplier=1", "training.dp"),
        ("exchange.secure={}", "exchange.secure"),
        ("data.local=true", "data.local"),
        ("student.model=logistic", "student"),
        ("cohort={name: norm, size: 2}", "cohort: norm"),
        ("evaluate.parties=false", "evaluate.parties=false"),
        ("exchange.topology=ring", "exchange.topology"),
    ],
)
def test_options_that_need_a_shared_parameter_are_refused(setting, name, tmp_path):
    with pytest.raises(HpcFlError, match=f"training.personal.*{name}"):
        train(tmp_path, ALONE, setting)


def counts_rounds(model, batches, context):
    context.state = {"rounds": context.round + 1, "mean": X[context.party].numpy().mean(0), 3: [None, "x"]}
    return fit(model, *next(iter(batches)))


@pytest.mark.every_case
@pytest.mark.parametrize("ranks", [1, 3])
@pytest.mark.parametrize("shares", [False, True])
def test_an_export_has_the_partys_state_from_the_best_round_too(shares, ranks, tmp_path):
    def best_in_the_middle(_model, _batches, context):
        return {"loss": abs(context.round - 2)}

    folder = tmp_path / "run"
    settings = ["rounds=3", "cohort={name: fixed, rounds: [[0, 1, 2, 3]]}", *([] if shares else [ALONE])]
    functions = {"local": counts_rounds, "evaluate": best_in_the_middle}
    result = train(folder, *settings, ranks=ranks, server=(lambda *_: None) if shares else None, **functions)

    for round_, rounds in (("best", 2), (None, 3)):
        weights, state = exported(folder, "p1", round_)
        torch.testing.assert_close(state.pop("mean"), X[1].mean(0))
        assert state == {"rounds": rounds, 3: [None, "x"]}
        if not shares:
            torch.testing.assert_close(weights, trained_alone(1, rounds, mlp).state_dict())
    # This party has never been drawn.
    torch.testing.assert_close(exported(folder, "4"), ((result.model if shares else mlp()).state_dict(), {}))
    assert exported(folder, "4", "best")[1] == {}
    with pytest.raises(HpcFlError, match="the run has 5 parties"):
        exported(folder, "5", "best")


def test_an_export_replaces_no_state_file_of_the_user(tmp_path):
    train(tmp_path / "run", ALONE)
    torch.save({"mine": 1}, tmp_path / "party-state.pt")
    with pytest.raises(HpcFlError, match="hpc_fl has not written it"):
        exported(tmp_path / "run", "0")
    assert torch.load(tmp_path / "party-state.pt") == {"mine": 1}
