"""A setting with two readings stops a new run, and no stored one."""

from functools import partial
from typing import Literal

import pytest
import torch
from laws.training_laws import QUIET
from torch import nn

import hpc_fl
from hpc_fl.config import make_config
from hpc_fl.config.ambiguous import require_clear_settings
from hpc_fl.errors import ConfigError
from hpc_fl.training.optim import OptimizerSpec

CYCLE = {"name": "OneCycleLR", "max_lr": 0.3, "total_steps": 99}


def network(bias=True, tag="", *, plain=None, kind: Literal["false"] = "false", **others):
    del tag, plain, kind, others
    return nn.Linear(30, 2, bias=bias)


def own(**args):
    return {"name": f"{__name__}:network", "args": args}


@pytest.mark.every_case
@pytest.mark.parametrize(
    ("settings", "key"),
    [
        ({"training": {"optimizer": {"momentum": 0.9, "nesterov": "false"}}}, "optimizer.nesterov"),
        ({"training": {"optimizer": {"name": "Adam", "fused": "None"}}}, "optimizer.fused"),
        ({"training": {"optimizer_groups": {"bias": {"maximize": "No"}}}}, "bias.maximize"),
        ({"training": {"schedule": CYCLE | {"three_phase": "0"}}}, "schedule.three_phase"),
        ({"model": own(bias="off")}, "model.args.bias"),
        ({"model": own(plain="False")}, "model.args.plain"),
        ({"strategy": own(other="false")}, "strategy.args.other"),
        ({"exchange": {"transforms": [own(bias="false")]}}, "transforms.args.bias"),
    ],
)
def test_false_as_text_is_refused(settings, key):
    with pytest.raises(ConfigError, match=f"{key}: got .* without quotes"):
        require_clear_settings(make_config(settings))


def test_a_function_that_expects_text_gets_it():
    require_clear_settings(make_config({"model": own(bias=False, tag="false", kind="false", plain="none")}))


def test_a_stored_run_keeps_its_reading(tmp_path, monkeypatch):
    settings = {"data": "breast_cancer", "model": own(bias="false"), "rounds": 1, "telemetry": QUIET}
    with pytest.raises(ConfigError, match="without quotes"):
        hpc_fl.train(make_config(settings), run_dir=tmp_path)
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr("hpc_fl.engine.assemble.run.require_clear_settings", lambda _: None)
        hpc_fl.train(make_config(settings), run_dir=tmp_path)
    resumed = hpc_fl.train(make_config(settings | {"rounds": 2}), run_dir=tmp_path, resume=True)
    assert resumed.model.bias is not None


def test_a_rate_that_torchs_cycle_would_ignore_is_refused():
    def check(rate, **settings):
        training = {"optimizer_groups": {"bias": {"lr": rate}}, "schedule": CYCLE}
        require_clear_settings(make_config({"training": training, **settings}))

    with pytest.raises(ConfigError, match=r"which is 0.1.*accept=\[scaled_group_rates\]"):
        check(0.01)
    check(0.1)
    check(0.01, accept=["scaled_group_rates"])


@pytest.mark.filterwarnings("ignore:Detected call of `lr_scheduler.step")
@pytest.mark.parametrize("by", ["groups", "rest"])
@pytest.mark.parametrize(
    ("name", "length"), [("CosineAnnealingLR", {"T_max": 4}), ("CosineAnnealingWarmRestarts", {"T_0": 3})]
)
def test_all_groups_anneal_to_the_same_floor(by, name, length):
    options = length | {"eta_min": 0.004}
    weight, bias = nn.Linear(1, 1).parameters()
    plain = torch.optim.SGD([{"params": [weight]}, {"params": [bias], "lr": 0.01}], lr=0.1)
    scheduler = getattr(torch.optim.lr_scheduler, name)(plain, **options)
    make = partial(OptimizerSpec, schedule=name, schedule_options=options)
    if by == "groups":
        spec = make(groups={"bias": {"lr": 0.01}})
    else:
        spec = make(rest=OptimizerSpec(options={"lr": 0.01}))

    for round_ in range(7):
        stepper = spec.stepper([weight, bias], spec.learning_rate(round_), [True, False], ["weight", "bias"])
        assert [group["lr"] for group in stepper.param_groups] == pytest.approx(scheduler.get_last_lr())
        spec.set_rate(stepper, round_, 0)
        assert [group["lr"] for group in stepper.param_groups] == pytest.approx(scheduler.get_last_lr())
        scheduler.step()
