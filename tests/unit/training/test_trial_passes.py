"""The passes with which a run sizes its work neither disturb it nor take long."""

from unittest import mock

import torch
from laws.training_laws import QUIET
from torch import nn

import hpc_fl
from hpc_fl.core.flat import FlatModel
from hpc_fl.core.rng import GLOBAL_GENERATORS
from hpc_fl.training.evaluation.measure import _activation_bytes
from hpc_fl.training.executors import auto


def test_evaluation_sizes_its_batches_under_the_lock_of_the_generators():
    module, locked = nn.Linear(2, 2), []
    model = FlatModel(module)
    module.register_forward_hook(lambda *_: locked.append(GLOBAL_GENERATORS._is_owned()))
    _activation_bytes(model, torch.ones(2, 2))
    assert locked == [True]


def test_auto_does_not_trace_a_recurrent_model(tmp_path, monkeypatch):
    class Recurrent(nn.GRU):
        def forward(self, x):
            return super().forward(x[:, 0])[0][:, -1]

    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.setattr(auto, "WORTH_MEASURING", 0)
    config = hpc_fl.make_config({"rounds": 1, "training": {"steps": 1}, "telemetry": QUIET})
    with mock.patch("hpc_fl.training.executors.auto.VmapExecutor", side_effect=AssertionError):
        hpc_fl.train(config, model=lambda: Recurrent(8, 10, batch_first=True), run_dir=tmp_path / "run")
    assert "fused recurrent layers" in (tmp_path / "run/events.jsonl").read_text()
