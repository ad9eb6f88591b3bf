"""``predict`` uses a measured step only for the model that it was measured for, and names idle ranks."""

import re
import sys
from pathlib import Path

import pytest
from typer.testing import CliRunner

from hpc_fl.cli import app
from hpc_fl.cluster.prediction import probe
from hpc_fl.cluster.prediction.machine import ASSUMED, Estimate
from hpc_fl.comm.threads.transport import solo
from hpc_fl.config import load_config

CODE = """
import torch
from torch import nn

import hpc_fl

WIDTH = 3

def rows(count, length):
    return torch.ones(count, length, 4), torch.arange(count) % 2

def sites(length=2):
    return {name: (*rows(8, length), *rows(4, length)) for name in "abc"}

def named(length=2):
    parties = {name: list(zip(*rows(8, length))) for name in "abc"}
    return hpc_fl.from_torch(parties, list(zip(*rows(4, length))))

def model():
    frozen = nn.Sequential(nn.Linear(4, WIDTH), nn.Linear(WIDTH, 4)).requires_grad_(False)
    return nn.Sequential(frozen, nn.AdaptiveAvgPool2d((1, 4)), nn.Flatten(), nn.Linear(4, 2))
"""
RUN = ["data=stepped:sites", "model=stepped:model", "training.steps=2", "training.executor=loop"]
MEASURED = re.compile(r"^local step +7,000 .*measured *$", re.MULTILINE)


@pytest.fixture(autouse=True)
def own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    Path("stepped.py").write_text(CODE)
    ASSUMED.save(Path("machine.yaml"))
    yield
    sys.modules.pop("stepped", None)


def probed(*words):
    """Write a machine file in which the step of this run takes 7 s."""
    _, step_of = probe.measure_step(solo(), load_config(None, [*RUN, *words]), crowding=1.0)
    step = Estimate.of(7, "measured")
    ASSUMED.model_copy(update={"step": step, "step_of": step_of}).save(Path("machine.yaml"))


def predicted(*words):
    return (
        CliRunner()
        .invoke(app, ["predict", *RUN, "-m", "machine.yaml", *words], catch_exceptions=False)
        .stdout
    )


@pytest.mark.every_case
@pytest.mark.parametrize("keys", ["data=stepped:sites", "data=stepped:named", "training.batch_size=null"])
def test_a_step_stays_measured_under_settings_that_do_not_change_it(keys):
    probed(keys)
    told = predicted(keys, "training.steps=3", "training.optimizer.lr=0.3", "exchange.codec=topk", "seed=4")
    assert MEASURED.search(told)
    assert "21.0 s" in told


@pytest.mark.every_case
@pytest.mark.parametrize(
    ("before", "now", "reason"),
    [
        ("seed=0", "training.batch_size=2", "training.batch_size was 32, and is 2"),
        ("seed=0", "training.autocast=bfloat16", "training.autocast"),
        ("seed=0", "training.dtype=bfloat16", "dtype"),
        ("seed=0", "model=logistic", "number of parameters"),
        ("seed=0", "data.args.length=9", "shape of a sample"),
        ("data=stepped:named", "data.args.length=9", "data.args.length"),
        ("seed=0", "--parameters=1e6", "--parameters"),
    ],
)
def test_the_step_of_another_model_batch_or_precision_is_not_used(before, now, reason):
    probed(before)
    told = predicted(before, now)
    assert not MEASURED.search(told)
    assert "14.0 s" not in told
    assert "local step: assumed" in told
    assert re.search(f"local step is not used, because .*{reason}", told)


def test_a_change_in_the_frozen_part_of_the_users_code_makes_another_model(monkeypatch):
    probed()
    monkeypatch.setattr("stepped.WIDTH", 50)
    assert not MEASURED.search(predicted())


def test_the_step_in_a_file_of_an_earlier_release_is_used_only_on_request():
    with Path("machine.yaml").open("a") as file:
        file.write("step: {value: 7.0, low: 7.0, high: 7.0, source: measured}\n")
    told = predicted()
    assert not MEASURED.search(told)
    told = predicted(*re.search(r"--step-seconds \S+", told)[0].split())
    assert re.search(r"local step +7,000 .*given", told)
    assert "14.0 s" in told
    assert "not used" not in told


@pytest.mark.every_case
@pytest.mark.parametrize(
    ("words", "said"),
    [
        ("-n 3", None),
        ("-n 4 comm.servers=1", None),
        ("-n 8", "5 of the 8 ranks would be idle, because the run has only 3 parties"),
        ("-n 8 --parameters 1e6", "5 of the 8 ranks would be idle"),
        ("-n 8 data=stepped:named parties=8", "5 of the 8 ranks would be idle"),
        ("-n 8 exchange.topology=ring", "5 of the 8 ranks would be idle"),
        (
            "-n 3 cohort.name=uniform cohort.size=2",
            "1 of the 3 ranks would be idle, because a round trains 2",
        ),
    ],
)
def test_idle_ranks_are_counted(words, said):
    told = predicted(*words.split())
    assert said in told if said else "idle" not in told
