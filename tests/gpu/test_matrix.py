"""Every feature trains, checkpoints and resumes on a GPU, and matches the CPU where it is deterministic."""

import re
from pathlib import Path

import numpy as np
import pytest
from matrix_cases import CASES, QUICK, SMALL, as_parameters, make_case, strategy_cases
from matrix_runner import check_case
from standin.tf32 import tensor_cores
from support.grids import FULL
from torch import nn

import hpc_fl
from hpc_fl.engine.plan.data import moving
from hpc_fl.strategies.specs import SPECS, FedAvgMSpec

VIA_CPU = ("codec-", "sparse-", "mixer-", "exchange-", "training-adam", *QUICK)
"""The cases that also resume on the CPU: compression, whose code differs by device, and a few others."""


@pytest.mark.parametrize("case", as_parameters(CASES))
def test_run_resumed_across_devices_matches_cpu(case, tmp_path):
    check_case(case, tmp_path, via_cpu=FULL or case.name.startswith(VIA_CPU))


@pytest.mark.slow
@pytest.mark.standin
def test_batched_convolutions_under_tf32_resumed_match_cpu(tmp_path):
    images = SMALL | {"data": {"samples": 24, "shape": [1, 28, 28]}, "training": {"executor": "vmap"}}
    with tensor_cores():
        check_case(make_case("tf32", model="cnn", tolerance=1e-3, **images), tmp_path, via_cpu=False)


@pytest.mark.slow
def test_table_with_two_targets_resumed_across_devices_matches_cpu(tmp_path):
    rows = np.random.default_rng(0).normal(size=(120, 3))
    words = ("no", "yes")
    lines = [f"{a:.3f},{b:.3f},{c:.3f},{words[a > b]},{words[c > 0]}" for a, b, c in rows.tolist()]
    table = tmp_path / "table.csv"
    table.write_text("\n".join(["a,b,c,y,z", *lines]))
    check_case(
        make_case("table", data={"name": "files", "train": str(table), "target": ["y", "z"]}), tmp_path
    )


def normalised():
    return nn.Sequential(nn.BatchNorm1d(12), nn.Linear(12, 3))


@pytest.mark.slow
def test_moving_parties_with_batch_norm_resumed_across_devices_match_cpu(tmp_path, monkeypatch):
    monkeypatch.setattr(moving, "VISITING_BYTES", 1)  # Each party is uploaded when it trains.
    case = make_case("moving", cohort={"name": "uniform", "size": 3}, comm={"move_parties": True})
    case.settings["model"] = f"{__name__}:normalised"
    check_case(case, tmp_path)


def test_newly_registered_strategy_gets_a_case(monkeypatch):
    monkeypatch.setitem(SPECS, "new", FedAvgMSpec)
    assert {"name": "new"} in [case.settings["strategy"] for case in strategy_cases()]


@pytest.mark.slow
def test_readme_example_trains_on_the_gpu(tmp_path, monkeypatch):
    readme = (Path(__file__).parents[2] / "README.md").read_text()
    example = next(
        code for code in re.findall(r"```python\n(.*?)```", readme, re.S) if "hpc_fl.train(" in code
    )
    results = []
    train = hpc_fl.train

    def recording_train(*args, **kwargs):
        results.append(train(*args, **kwargs))
        return results[-1]

    monkeypatch.setattr(hpc_fl, "train", recording_train)
    monkeypatch.chdir(tmp_path)
    exec(example, {"__name__": "__main__"})
    (result,) = results
    assert all(parameter.is_cuda for parameter in result.model.parameters())
    assert result.accuracy > 0.8
