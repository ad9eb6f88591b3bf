"""Held-out samples score the global model, choose the best round, and are marked in comparisons."""

import csv
import json
import shutil
from pathlib import Path

import numpy as np
import pytest
import torch
from support.methods import mlp, records_of
from torch import nn
from torch.utils.data import TensorDataset

import hpc_fl
from hpc_fl.checkpoint import layout
from hpc_fl.checkpoint.store import read_manifest
from hpc_fl.cli.show import compare
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.data.splits.partition_file import read_partition
from hpc_fl.data.splits.party_test import hold_out
from hpc_fl.errors import ConfigError

_RNG = np.random.default_rng(0)
X = _RNG.normal(size=(100, 6)).astype(np.float32)
Y = (X[:, 0] + _RNG.normal(size=100) > 0).astype(np.int64)
TRAINED = 60
APART = [list(range(10)), list(range(10, 40)), list(range(40, 60))]
OVERLAPPING = [list(range(30)), list(range(20, 60)), list(range(5, 26))]
SETTINGS = [
    "rounds=2",
    "device=cpu",
    "partition={name: file, path: split.json}",
    "evaluate.holdout=0.3",
    "training={epochs: 2, batch_size: 8, executor: loop, optimizer: {name: SGD, lr: 0.8}}",
    "telemetry={progress: false, tensorboard: false, report: false}",
]
MONITOR = "evaluate.monitor=validation_loss"


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("split.json").write_text(json.dumps(APART))


def arrays(test_labels=Y[TRAINED:]):
    return hpc_fl.from_arrays("rows", X[:TRAINED], Y[:TRAINED], X[TRAINED:], test_labels)


def on_demand():
    x = torch.from_numpy(X)
    y = torch.from_numpy(Y)
    return hpc_fl.from_torch(TensorDataset(x[:TRAINED], y[:TRAINED]), TensorDataset(x, y), on_demand=True)


def train(*settings, ranks=1, run_dir="run", dataset=None, **given):
    config = hpc_fl.make_config({}, [*SETTINGS, *settings])
    given |= {"model": mlp, "dataset": dataset or arrays(), "run_dir": run_dir}
    return run_ranks(ranks, lambda transport: hpc_fl.train(config, transport=transport, **given), 120)[0]


def score(model, batches, _context=None):
    x, y = map(torch.cat, zip(*batches, strict=True))
    logits = model(x)
    return {
        "loss": nn.functional.cross_entropy(logits, y),
        "accuracy": (logits.argmax(1) == y).float().mean(),
    }


def best_round(run_dir):
    return read_manifest(layout.best_folder(Path(run_dir, "checkpoints"))).round


def rows_of(path):
    return list(csv.DictReader(Path(path).read_text(encoding="utf-8-sig").splitlines()))


@pytest.mark.parametrize(
    ("split", "ranks", "dataset", "evaluate"),
    [
        (APART, 1, arrays, None),
        (APART, 2, arrays, score),
        (OVERLAPPING, 3, arrays, None),
        (OVERLAPPING, 2, on_demand, None),
        (OVERLAPPING, 2, arrays, score),
    ],
)
def test_each_held_out_sample_that_no_party_trains_on_counts_once(split, ranks, dataset, evaluate):
    Path("split.json").write_text(json.dumps(split))
    result = train(
        "training.batches=converted" if evaluate else "seed=0",
        ranks=ranks,
        dataset=dataset(),
        evaluate=evaluate,
    )
    parts = hold_out(arrays().train, read_partition(Path("split.json"), TRAINED), 0.3)
    trained, held = (np.concatenate(list(part.rows)) for part in parts)
    if split is OVERLAPPING:
        assert len(set(held)) < len(held)
        assert set(held) & set(trained)
    rows = np.setdiff1d(held, trained)
    expected = score(result.model, [(torch.from_numpy(X[rows]), torch.from_numpy(Y[rows]))])
    for name, value in expected.items():
        assert records_of(Path("run"))[-1][f"validation_{name}"] == pytest.approx(value.item(), rel=1e-5)


@pytest.mark.parametrize(
    "settings",
    [
        ["evaluate.holdout=null"],
        ["exchange.secure={}"],
        ["partition=shuffle", "parties=3", "training.dp={norm: 1, multiplier: 1}"],
        [
            "partition=shuffle",
            "strategy={name: fedavg, weighting: equal}",
            "exchange.transforms=[{name: clip, norm: 1}, {name: noise, multiplier: 1}]",
        ],
        ["training.personal=['*']"],
        ["exchange.topology=ring"],
        ["strategy=ensemble"],
    ],
    ids=lambda settings: settings[-1],
)
def test_a_run_without_validation_scores_records_none_and_cannot_monitor_them(settings):
    train(*settings, "rounds=1")
    assert not [key for key in records_of(Path("run"))[0] if key.startswith("validation")]
    with pytest.raises(ConfigError, match=r"evaluate\.monitor: "):
        train(*settings, MONITOR, run_dir="monitored")


def test_the_test_labels_decide_neither_the_best_round_nor_the_patience():
    def choices(monitor):
        outcomes = []
        for number, labels in enumerate([Y[TRAINED:], 1 - Y[TRAINED:]]):
            folder = f"{monitor}{number}"
            settings = (
                "rounds=15",
                "stop.patience=2",
                f"evaluate.monitor={monitor}",
                "training.optimizer.lr=0.1",
            )
            outcomes.append(
                (
                    train(*settings, dataset=arrays(labels), run_dir=folder).outcome.rounds_done,
                    best_round(folder),
                )
            )
        return outcomes

    first, second = choices("validation_accuracy")
    assert first == second
    assert first[0] == first[1] + 2 < 15
    first, second = choices("loss")
    assert first[0] != second[0]
    assert first[1] != second[1]


def test_the_targets_stay_on_the_test_set():
    settings = "evaluate.monitor=validation_accuracy", "stop.accuracy=0.55", "rounds=3"
    assert train(*settings).outcome.rounds_done == 1
    flipped = train(*settings, dataset=arrays(1 - Y[TRAINED:]), run_dir="flipped")
    assert flipped.outcome.rounds_done == 3
    assert flipped.outcome.scores.validation_accuracy > 0.55


@pytest.mark.parametrize("keeps_best", [True, False])
def test_compare_takes_the_scores_of_the_best_round_in_every_file(keeps_best, capsys):
    train(MONITOR, "rounds=6", f"checkpoint.best={keeps_best}")
    records = records_of(Path("run"))
    best = min(records, key=lambda record: record["validation_loss"])
    assert best is not records[-1]
    summaries = [Path("table.md"), Path("table.tex"), Path("table.csv")]
    require = [f"loss>={best['loss'] - 1e-9}", f"loss<={best['loss'] + 1e-9}"]
    require.append(f"validation_loss<={best['validation_loss'] + 1e-9}")
    files = {"summary": summaries, "csv": Path("runs.csv"), "curves": Path("curves.csv")}
    compare([Path("run")], round_="best", require=require, baseline=Path("run"), tolerance=0, **files)

    for text in (capsys.readouterr().out, *(path.read_text() for path in summaries[:2])):
        assert f"{best['loss']:.4f}" in text
        assert f"{records[-1]['loss']:.4f}" not in text
        assert "chosen on validation data" in text
    [group] = rows_of("table.csv")
    [run] = rows_of("runs.csv")
    assert float(group["loss_mean"]) == float(run["loss"]) == best["loss"]
    assert float(group["best_round_mean"]) == float(run["best_round"]) == best["round"]
    assert group["chosen_on"] == run["chosen_on"] == "validation"
    assert [int(row["round"]) for row in rows_of("curves.csv") if row["is_best"] == "1"] == [best["round"]]

    compare([Path("run")], csv=Path("last.csv"))
    assert float(rows_of("last.csv")[0]["loss"]) == records[-1]["loss"]


def test_compare_says_which_data_chose_each_round_and_marks_the_own_models_holdout(monkeypatch):
    personal = "training.personal=['2.*']"
    train(run_dir="runs/plain")
    train(personal, run_dir="runs/personal")
    train(personal, "evaluate.holdout=null", run_dir="runs/shared_test")
    train("training.personal=['*']", run_dir="runs/unshared")
    with monkeypatch.context() as large_data:  # The parties' own samples are then too costly to read.
        large_data.setattr("hpc_fl.engine.parties.stores._IN_MEMORY_BYTES", 0)
        large_data.setattr("hpc_fl.engine.parties.stores._LAZY_COHORT_RATIO", 1)
        train(personal, "cohort={name: uniform, size: 2}", run_dir="runs/large")
    compare([Path("runs")], round_="best", csv=Path("runs.csv"), summary=[Path("table.md")])
    assert {Path(row["run"]).name: (row["chosen_on"], row["validation"]) for row in rows_of("runs.csv")} == {
        "plain": ("test", "validation_accuracy validation_loss"),
        "personal": ("validation", "validation_accuracy validation_loss own_accuracy own_loss"),
        "shared_test": ("test", ""),
        "large": ("test", "validation_accuracy validation_loss"),
        "unshared": ("validation", "accuracy loss own_accuracy own_loss"),
    }
    notes = Path("table.md").read_text().replace("\\", "")
    assert "chosen on test data by accuracy" in notes
    assert "validation scores, from evaluate.holdout: own_accuracy, own_loss, which are too good" in notes
    assert "from evaluate.holdout: accuracy, loss, own_accuracy, own_loss, which are too good" in notes

    shutil.rmtree("runs/plain/checkpoints")
    with pytest.raises(ConfigError, match="checkpoints back, or use --round last"):
        compare([Path("runs")], round_="best")
    with pytest.raises(ConfigError, match="expected last or best"):
        compare([Path("runs")], round_="3")


@pytest.mark.every_case
@pytest.mark.parametrize(("monitor", "parties"), [("loss", {None}), ("validation_loss", {None, 0, 1, 2})])
def test_without_the_parties_scores_a_function_validates_only_for_the_monitor(monitor, parties):
    seen = set()

    def evaluate(model, batches, context):
        seen.add(context.party)
        return score(model, batches)

    train("evaluate.parties=false", f"evaluate.monitor={monitor}", evaluate=evaluate)
    assert seen == parties
