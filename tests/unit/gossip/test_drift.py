"""Gossip warns if the models drift apart without bound, and stays silent while they do not."""

from dataclasses import replace

import pytest
import torch
from laws.interfaces import GOSSIP, linear, unequal_features

import hpc_fl
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.gossip.drift import DriftWatch

TEXT = "drift apart"
TASK = unequal_features(lr=0.5, rounds=30, batch=4, ranks=3)


@pytest.mark.parametrize(
    ("pull", "rate", "warnings"),
    [
        pytest.param(lambda t: 0.002 * 1.05**t, lambda _: 1, 1, id="exponential"),
        pytest.param(lambda t: 1e4 ** min(t, 6), lambda _: 1, 1, id="explosive"),
        pytest.param(lambda t: 0.001 * t, lambda _: 1, 1, id="linear"),
        pytest.param(lambda t: 0.001 * max(t - 20, 0), lambda _: 0, 1, id="late, without a rate"),
        pytest.param(lambda t: 0.001 * t, lambda t: t, 0, id="warm-up"),
        pytest.param(lambda _: 1.0, lambda t: 1 / t, 0, id="decay"),
        pytest.param(lambda t: 1e-5 * t, lambda _: 1, 0, id="small"),
        pytest.param(lambda t: 0.001 + (t % 35 < 2 < t), lambda _: 1, 0, id="spikes"),
        pytest.param(lambda t: 0.001 + (t > 10), lambda _: 1, 0, id="another optimiser"),
    ],
)
def test_only_a_large_and_lasting_growth_is_a_drift(pull, rate, warnings):
    said = []
    model = torch.full((5,), 0.1)
    watch = DriftWatch(said.append)
    for t in range(1, 150):
        watch.before_mixing(model, torch.full((5,), pull(t)), rate(t))
        watch.after_mixing(model)
    assert len(said) == warnings


def test_rounding_errors_before_the_first_update_are_no_baseline():
    watch = DriftWatch(pytest.fail)
    model = torch.full((5,), 0.1)
    for t in range(40):
        watch.before_mixing(model, torch.full((5,), 0.1 * (t > 9)), float(t > 9))
        watch.after_mixing(model + (0.5 if t > 9 else 1e-7))


@pytest.mark.parametrize("name", GOSSIP)
def test_each_interface_warns_of_too_high_a_learning_rate(name, recwarn, caplog):
    GOSSIP[name](TASK, "dense")
    assert TEXT in caplog.text + "".join(str(one.message) for one in recwarn)


@pytest.mark.parametrize("name", [name for name in GOSSIP if not name.startswith("train")])
def test_a_scripts_warm_up_is_no_drift(name, recwarn):
    noise = 100 * torch.randn(TASK.y.shape, generator=torch.Generator().manual_seed(1))
    GOSSIP[name](replace(TASK, y=noise, lr=0.05, batch=32, rounds=80, warmup=80), "dense")
    assert not [one for one in recwarn if TEXT in str(one.message)]


@pytest.mark.filterwarnings(f"ignore:.*{TEXT}")
@pytest.mark.parametrize(
    ("strategy", "exchange", "lr", "ranks"),
    [
        (
            "dpsgd",
            {"codec": {"name": "onebit", "block": None}, "gossip": {"method": "squeeze", "step": 1.0}},
            0.2,
            1,
        ),
        ({"name": "dpsgd", "overlap": True}, {}, 0.5, 1),
        ("adpsgd", {}, 0.4, 3),
    ],
)
def test_a_run_warns_once_although_it_resumes_every_few_rounds(strategy, exchange, lr, ranks, tmp_path):
    x = TASK.x.numpy()
    y = TASK.y.numpy()
    given = {"model": lambda: linear(256), "dataset": hpc_fl.from_arrays("task", x, y, x[:8], y[:8])}
    for rounds in range(8, 41, 8):
        config = hpc_fl.make_config({
            "parties": 3, "rounds": rounds, "partition": "shuffle", "strategy": strategy,
            "exchange": {"topology": "ring", **exchange}, "evaluate": {"every": 1000},
            "training": {"steps": 1, "batch_size": 4, "executor": "loop", "optimizer": {"lr": lr}},
            "telemetry": {"progress": False, "report": False, "tensorboard": False},
        })  # fmt: skip
        options = {"config": config, "run_dir": tmp_path / "run", "resume": rounds > 8, **given}
        run_ranks(ranks, lambda one, options=options: hpc_fl.train(transport=one, **options))
    # The ranks' parties may begin to drift in different starts of the run.
    counts = [start.count(TEXT) for start in (tmp_path / "run/events.jsonl").read_text().split("RunStarted")]
    assert max(counts) == 1
    assert sum(counts) <= ranks
