"""Whole runs with DP-SGD: the reported epsilon, the calibrated noise, and the strategies that it supports."""

import numpy as np
import pytest
import torch
from torch import nn
from typer.testing import CliRunner

import hpc_fl
from hpc_fl.cli import app
from hpc_fl.comm.threads.transport import run_ranks, solo
from hpc_fl.core.telemetry import read_jsonl
from hpc_fl.engine.rundir import RunDir
from hpc_fl.errors import ConfigError, ModelError
from hpc_fl.privacy.accounting import Release, epsilon_of
from hpc_fl.privacy.record import Event

DELTA = 1e-5
IDLE = 6000
POISSON = {"multiplier": 2.0, "sampling": "poisson"}


class Model(nn.Linear):
    """A linear model with a parameter that has no gradient, and so holds nothing but noise."""

    def __init__(self):
        super().__init__(4, 2)
        self.idle = nn.Parameter(torch.zeros(IDLE))


def dataset(sizes):
    x = np.random.default_rng(0).normal(size=(sum(sizes) + 20, 4)).astype(np.float32)
    y = (x[:, 0] > 0).astype(np.int64)
    groups = np.repeat(np.arange(len(sizes)), sizes)
    return hpc_fl.from_arrays("signs", x[20:], y[20:], x[:20], y[:20], groups=groups, classes=2)


def run(folder, dp, sizes=(40, 40), ranks=1, resume=False, training=(), read=None, **changes):
    config = hpc_fl.make_config(
        {
            "rounds": 3,
            "parties": len(sizes),
            "partition": "natural",
            "device": "cpu",
            "training": {"epochs": 1, "batch_size": 10, "dp": dp, **dict(training)},
            "telemetry": {"progress": False, "tensorboard": False, "report": False},
            **changes,
        }
    )
    objects = {"model": Model, "dataset": read or dataset(sizes), "run_dir": folder, "resume": resume}
    result = run_ranks(ranks, lambda transport: hpc_fl.train(config, transport=transport, **objects))[0]
    return result.model, read_jsonl(folder / "metrics.jsonl")


def multiplier_of(folder):
    return RunDir(folder).kept_config().training.dp.multiplier


def command(*options):
    return CliRunner().invoke(app, ["epsilon", *map(str, options)], catch_exceptions=False).output


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:Optimal order")
def test_poisson_epsilon_is_that_of_opacus_for_the_most_exposed_party(tmp_path):
    accountants = pytest.importorskip("opacus.accountants")
    last = run(tmp_path, POISSON, sizes=(200, 50), ranks=2)[1][-1]
    rdp = accountants.RDPAccountant()
    prv = accountants.PRVAccountant()
    rdp.history = prv.history = [(2.0, 10 / 50, 3 * 5)]
    assert last["epsilon"] == pytest.approx(rdp.get_epsilon(DELTA), rel=0.01)
    assert last["epsilon"] > prv.get_epsilon(DELTA)
    assert (last["epsilon_of"], last["epsilon_relation"]) == ("sample", "add_or_remove")


@pytest.mark.parametrize(("sampling", "relation"), [("poisson", "added or removed"), ("shuffle", "replaced")])
def test_the_command_predicts_the_epsilon_of_a_run(tmp_path, sampling, relation):
    last = run(tmp_path, {"multiplier": 8.0, "sampling": sampling}, (95,), training={"steps": 12})[1][-1]
    options = "--sampling", sampling, "--samples", 95, "--batch-size", 10, "--steps", 12, "--rounds", 3
    text = command("--noise", 8, *options)
    assert text.startswith(f"epsilon {last['epsilon']:.4g} ")
    assert f"one sample {relation}" in text
    assert float(command("--epsilon", last["epsilon"], *options).split()[1]) == pytest.approx(8, rel=2e-3)


@pytest.mark.parametrize(
    "options",
    [
        "--sampling poisson",
        "--samples 9",
        "--sampling often",
        "--samples 9 --batch-size 3 --sampling 0.5",
        "--samples 9 --batch-size 3 --epochs 2 --steps 2",
    ],
)
def test_the_command_rejects_incomplete_or_conflicting_options(options):
    with pytest.raises(ConfigError, match="hpc-fl epsilon"):
        command("--noise", 1, "--rounds", 1, *options.split())


def test_a_configuration_without_sampling_shuffles(tmp_path):
    last = run(tmp_path, {"multiplier": 4.0})[1][-1]
    assert last["epsilon"] == pytest.approx(Release(2.0).epsilon(3, DELTA))
    assert last["epsilon_relation"] == "replace_one"


BUFFERED = {"strategy": {"name": "fedbuff", "buffer": 2}, "simulate": {"periods": [1, 1, 1, 3]}}
CALIBRATED = {
    "shuffle": {"dp": {}},
    "unequal": {"dp": {"sampling": "poisson"}, "sizes": (300, 100, 105), "ranks": 2},
    "cohort": {"dp": {}, "sizes": (20,) * 8, "rounds": 8, "cohort": {"name": "uniform", "size": 1}},
    "lbfgs": {"dp": {}, "training": {"optimizer": {"name": "LBFGS", "max_iter": 3}}},
    "push": {"dp": {}, "sizes": (20,) * 4, **BUFFERED, "pace": {"name": "asynchronous", "push": 2}},
    "gossip": {"dp": {}, "sizes": (20,) * 3, "exchange": {"topology": "ring"}},
}


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=[pytest.mark.slow] * (name == "unequal")) for name in CALIBRATED]
)
def test_calibrated_noise_spends_the_budget_over_all_rounds(tmp_path, name):
    options = CALIBRATED[name]
    records = run(tmp_path, **options, privacy={"epsilon": 2.0})[1]
    assert len(records) == options.get("rounds", 3)
    assert (1.6 if name == "cohort" else 1.99) < records[-1]["epsilon"] <= 2.0


@pytest.mark.parametrize("mode", [{"exchange": {"overlap": True}}, {"strategy": "fedasync"}], ids=str)
def test_calibrated_noise_lasts_for_all_rounds_in_real_time(tmp_path, mode):
    records = run(tmp_path, {}, (20,), rounds=5, privacy={"epsilon": 2.0}, **mode)[1]
    assert len(records) == 5
    assert 1.7 < records[-1]["epsilon"] <= 2.0


def test_calibrated_noise_is_added_and_stays_on_resume(tmp_path):
    model, _ = run(tmp_path, {}, (40,), privacy={"epsilon": 2.0})
    multiplier = multiplier_of(tmp_path)
    assert model.idle.std().item() == pytest.approx(0.1 * multiplier / 10 * 12**0.5, rel=0.07)
    assert len(run(tmp_path, {}, (40,), resume=True, rounds=6, privacy={"epsilon": 2.0})[1]) == 3
    assert multiplier_of(tmp_path) == multiplier


def test_noise_needs_a_multiplier_or_a_budget(tmp_path):
    with pytest.raises(ConfigError, match=r"training\.dp\.multiplier.*privacy\.epsilon"):
        run(tmp_path, {"sampling": "poisson"})


@pytest.mark.parametrize("sampling", ["shuffle", "poisson"])
@pytest.mark.parametrize(("strategy", "steps"), [("fedsgd", 1), ("fednova", 4), ("scaffold", 4)])
def test_baseline_strategies_get_their_noise_and_their_epsilon(tmp_path, strategy, steps, sampling):
    model, records = run(tmp_path, POISSON | {"sampling": sampling}, strategy=strategy)
    # The mean over two parties of 3 rounds of steps. SCAFFOLD's corrections cancel in that mean.
    assert model.idle.std().item() == pytest.approx(0.1 * 2.0 / 10 * (3 * steps / 2) ** 0.5, rel=0.07)
    release, count = (Release(2.0, 0.25), 3 * steps) if sampling == "poisson" else (Release(1.0), 3)
    assert records[-1]["epsilon"] == pytest.approx(release.epsilon(count, DELTA))


@pytest.mark.parametrize("strategy", ["fedsgd", "fednova", {"name": "scaffold", "option": 2}], ids=str)
def test_baseline_strategies_are_unchanged_without_clipping_and_noise(tmp_path, strategy):
    options = {"sizes": (40, 25), "strategy": strategy, "training": {"executor": "loop"}}
    private, _ = run(tmp_path / "private", {"norm": 100.0, "multiplier": 1e-10}, **options)
    plain, _ = run(tmp_path / "plain", None, **options)
    torch.testing.assert_close(private.weight, plain.weight, atol=1e-5, rtol=0)


def test_accumulated_batches_are_one_noisy_gradient(tmp_path):
    model, records = run(tmp_path, POISSON, (40,), training={"accumulate": 2, "batch_size": 5})
    assert model.idle.std().item() == pytest.approx(0.1 * 2.0 / 10 * 12**0.5, rel=0.07)
    assert records[-1]["epsilon"] == pytest.approx(Release(2.0, 0.25).epsilon(12, DELTA))


def test_samples_that_move_between_parties_are_charged_in_every_round(tmp_path):
    def read(round_):
        return dataset((40 * (round_ + 1),))

    cohort = {"name": "fixed", "rounds": [[0], [1]]}
    changes = {"partition": "shuffle", "data": {"online": 1}, "cohort": cohort, "privacy": {"epsilon": 9}}
    records = run(tmp_path, POISSON, read=read, rounds=2, **changes)[1]
    calls = {Event("sample", 2.0, rate=10 / 20): 2, Event("sample", 2.0, rate=10 / 40): 4}
    assert records[-1]["epsilon"] == pytest.approx(epsilon_of(calls, DELTA))


def test_balanced_classes_have_no_bound(tmp_path):
    last = run(
        tmp_path / "counted", POISSON, training={"balance_classes": True}, accept=["noise_without_guarantee"]
    )[1][-1]
    assert last.get("epsilon") is None
    assert "class counts" in last["no_guarantee"]
    with pytest.raises(ConfigError, match="class counts"):
        run(tmp_path / "budget", POISSON, training={"balance_classes": True}, privacy={"epsilon": 9})


def test_a_model_that_needs_several_samples_is_rejected(tmp_path):
    config = hpc_fl.make_config({"parties": 2, "partition": "natural", "training": {"dp": POISSON}})

    def model():
        return nn.Sequential(nn.Linear(4, 2), nn.BatchNorm1d(2, track_running_stats=False))

    with pytest.raises(ModelError, match="cannot train on a single sample"):
        hpc_fl.train(config, model=model, dataset=dataset((9, 9)), transport=solo(), run_dir=tmp_path)
