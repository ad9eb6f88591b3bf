"""A built-in regression on a table is stable without ``training.optimizer.lr``."""

from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn
from visit_tables import QUIET, sessions, write

import hpc_fl
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.config.load import dump_settings, parse_yaml
from hpc_fl.core.telemetry import read_jsonl
from hpc_fl.engine.session import Session

pytestmark = pytest.mark.every_case

REGRESSION = {"task": "regression", "target": "y"}
NOTICE = "limit_lr: SGD's rate is"


def write_sites(folder, kind):
    """Write three tables. Least squares leaves about 0.2 of the variance of their standardised target."""
    rng = np.random.default_rng(0)
    files = []
    for site, rows in enumerate((800, 800, 100)):
        x = rng.normal(size=(rows, 4))
        y = x[:, 0] - x[:, 1] + rng.normal(0, 0.7, rows)
        if kind == "rare":
            x[:, 3] = np.arange(rows) == 107
        if kind == "far" and site == 2:
            x += 10
        columns = dict(zip("abcd", x.round(3).T, strict=True))
        files.append(write(folder / f"site{site}.csv", **columns, y=y.round(3)))
    return files


def configure(folder, training=None, **settings):
    tree = {"rounds": 6, "model": "logistic", "telemetry": QUIET, **settings}
    tree["data"] = {"name": "files", "train": str(folder / "site*.csv"), **REGRESSION, **tree.get("data", {})}
    return hpc_fl.make_config(tree | {"training": {"executor": "loop", **(training or {})}})


def rate(session):
    return session.context.work.optimizer.options["lr"]


def planned_rates(config, folder, ranks=1, **arguments):
    def plan(transport):
        session = Session(config, transport, run_dir=folder, **arguments)
        session.run()
        return rate(session)

    return run_ranks(ranks, plan)


def weights(result):
    return result.model.state_dict()


@pytest.mark.parametrize("model", ["logistic", "mlp"])
@pytest.mark.parametrize("kind", ["rare", "far"])
def test_a_rare_value_or_a_far_site_trains_to_a_low_loss(kind, model, tmp_path):
    write_sites(tmp_path, kind)
    result = hpc_fl.train(configure(tmp_path, model=model, rounds=12), run_dir=tmp_path / "run")
    assert result.loss < 0.45
    assert NOTICE in (result.run_dir / "events.jsonl").read_text()


def test_an_ordinary_table_keeps_its_rate_and_its_bits(tmp_path):
    write_sites(tmp_path, "ordinary")
    default = hpc_fl.train(configure(tmp_path, rounds=2), run_dir=tmp_path / "default")
    named = hpc_fl.train(
        configure(tmp_path, {"optimizer": {"lr": 0.1}}, rounds=2), run_dir=tmp_path / "named"
    )
    torch.testing.assert_close(weights(default), weights(named), rtol=0, atol=0)
    assert NOTICE not in (default.run_dir / "events.jsonl").read_text()


def test_the_users_rate_optimiser_clipping_and_model_are_left_alone(tmp_path):
    write_sites(tmp_path, "rare")
    cases = [({"optimizer": {"lr": 0.1}}, 0.1), ({"optimizer": "Adam"}, 0.001), ({"clip_norm": 1.0}, 0.1)]
    for number, (training, expected) in enumerate(cases):
        assert planned_rates(configure(tmp_path, training, rounds=1), tmp_path / str(number)) == [expected]
    config = configure(tmp_path, rounds=1, data={"prepare": "auto"})
    assert planned_rates(config, tmp_path / "own", model=lambda: nn.Linear(4, 1)) == [0.1]


def test_the_rate_is_the_same_on_any_ranks_and_in_a_submitted_job(tmp_path):
    write_sites(tmp_path, "far")
    config = configure(tmp_path, rounds=1)
    (alone,) = planned_rates(config, tmp_path / "alone")
    assert alone < 0.1
    assert planned_rates(config, tmp_path / "three", 3) == [alone] * 3
    submitted = hpc_fl.make_config(parse_yaml(dump_settings(config), "settings"))
    assert planned_rates(submitted, tmp_path / "job") == [alone]


def test_a_resumed_run_keeps_its_rate(tmp_path):
    write_sites(tmp_path, "rare")
    whole = hpc_fl.train(configure(tmp_path, rounds=2), run_dir=tmp_path / "whole")
    hpc_fl.train(configure(tmp_path, rounds=1), run_dir=tmp_path / "parts")
    resumed = hpc_fl.train(configure(tmp_path, rounds=2), run_dir=tmp_path / "parts", resume=True)
    torch.testing.assert_close(weights(resumed), weights(whole), rtol=0, atol=0)


@pytest.mark.parametrize("strategy", ["fedavg", "fednova"])
@pytest.mark.parametrize(("kind", "lowers"), [("rare", [True, True, False]), ("far", [False, False, True])])
def test_each_site_limits_its_own_rate(kind, lowers, strategy, tmp_path):
    files = write_sites(tmp_path, kind)
    ranks = sessions(tmp_path, files, REGRESSION, rounds=12, strategy=strategy)
    assert [rate(session) < 0.1 for session in ranks] == lowers
    assert read_jsonl(tmp_path / "rank0" / "metrics.jsonl")[-1]["loss"] < 0.45


def test_scaffold_is_stable_although_its_steps_follow_a_far_sites_gradient(tmp_path):
    sessions(tmp_path, write_sites(tmp_path, "far"), REGRESSION, rounds=12, strategy="scaffold")
    assert read_jsonl(tmp_path / "rank0" / "metrics.jsonl")[-1]["loss"] < 0.45


def test_a_site_sends_nothing_to_find_its_rate(tmp_path, monkeypatch):
    files = write_sites(tmp_path, "far")
    limit = hpc_fl.engine.assemble.run.with_stable_rate

    def without_transport(work, config, store, transport):
        return limit(work, config, store, SimpleNamespace(size=transport.size))

    monkeypatch.setattr("hpc_fl.engine.assemble.run.with_stable_rate", without_transport)
    assert rate(sessions(tmp_path, files, REGRESSION)[2]) < 0.1


@pytest.mark.parametrize("kind", ["ordinary", "far"])
def test_a_private_runs_rate_does_not_depend_on_its_data(kind, tmp_path):
    write_sites(tmp_path, kind)
    common = {"rounds": 1, "data": {"ranges": dict.fromkeys("abcdy", (-15, 15))}}
    transforms = [{"name": "clip", "norm": 1.0}, {"name": "noise", "multiplier": 1.0}]
    noise = {"exchange": {"transforms": transforms}, "strategy": {"name": "fedavg", "weighting": "equal"}}
    assert planned_rates(configure(tmp_path, **common, **noise), tmp_path / "updates") == [0.01]
    dp_sgd = configure(tmp_path, {"dp": {"norm": 1.0, "multiplier": 1.0}, "executor": "auto"}, **common)
    assert planned_rates(dp_sgd, tmp_path / "samples") == [0.1]
