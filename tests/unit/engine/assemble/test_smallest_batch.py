"""Models that cannot train on one sample: their batches, and parties that are too small for them."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from laws.training_laws import QUIET
from torch import nn

import hpc_fl
from hpc_fl.engine.trials.forward import trial_forward
from hpc_fl.errors import ConfigError, DataError
from hpc_fl.models import resnet18


def normed() -> nn.Module:
    return nn.Sequential(nn.Linear(5, 6), nn.BatchNorm1d(6), nn.ReLU(), nn.Linear(6, 3))


def run(folder: Path, groups: list[int], **training: Any) -> hpc_fl.Result:
    """Train parties with the given numbers of samples."""
    rng = np.random.default_rng(0)
    x = rng.standard_normal((sum(groups), 5)).astype(np.float32)
    y = rng.integers(3, size=len(x))
    data = hpc_fl.from_arrays("mine", x, y, x, y, groups=np.repeat(np.arange(len(groups)), groups), classes=3)
    config = {
        "parties": len(groups),
        "partition": "natural",
        "rounds": 2,
        "training": {"batch_size": 4, "epochs": 2, **training},
        "telemetry": QUIET,
    }
    return hpc_fl.train(hpc_fl.make_config(config), model=normed, dataset=data, run_dir=folder / "run")


@pytest.mark.parametrize("drop_last", [False, True])
def test_a_last_batch_of_one_sample_is_trained_with_the_one_before(drop_last: bool, tmp_path: Path) -> None:
    result = run(tmp_path, [9, 5, 13, 3], drop_last=drop_last)
    assert np.isfinite(result.loss)


def test_parties_of_one_sample_are_named_before_the_start(tmp_path: Path) -> None:
    with pytest.raises(DataError, match=r"2 of 4 parties have 1 sample \(party 1, 3\).*min_samples=2"):
        run(tmp_path, [9, 1, 5, 1])
    with pytest.raises(ConfigError, match=r"training\.batch_size: got 1"):
        run(tmp_path / "again", [9, 5], batch_size=1)


def test_the_smallest_batch_is_two_only_for_models_that_need_it() -> None:
    for module, like, expected in (
        (normed(), torch.zeros(2, 5), 2),
        (nn.Linear(5, 3), torch.zeros(2, 5), 1),
        (resnet18((1, 16, 16), 3, width=4), torch.zeros(2, 1, 16, 16), 1),
        (nn.Sequential(nn.Embedding(4, 5), nn.Flatten(), nn.BatchNorm1d(10)), torch.zeros(2, 2).long(), 2),
    ):
        before = [buffer.clone() for buffer in module.buffers()]
        assert trial_forward(module, like).smallest_batch == expected
        assert all(torch.equal(a, b) for a, b in zip(before, module.buffers(), strict=True))
