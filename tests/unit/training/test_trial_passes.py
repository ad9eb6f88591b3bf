"""The passes with which a run sizes its work neither disturb it nor take long."""

from unittest import mock

import torch
from laws.training_laws import QUIET
from torch import nn

import hpc_fl
from hpc_fl.core.flat import FlatModel
from hpc_fl.core.rng import GLOBAL_GENERATORS
from hpc_fl.data.batch import Batch
from hpc_fl.engine.trials.probe import find_call
from hpc_fl.training.evaluation.measure import _activation_bytes
from hpc_fl.training.executors import auto


def test_evaluation_sizes_its_batches_under_the_lock_of_the_generators():
    module = nn.Linear(2, 2)
    locked = []
    model = FlatModel(module)
    module.register_forward_hook(lambda *_: locked.append(GLOBAL_GENERATORS._is_owned()))
    _activation_bytes(model, torch.ones(2, 2))
    assert locked == [True]


def test_a_language_model_is_never_called_twice_with_the_same_arguments():
    calls = []

    class Causal(nn.Embedding):
        def forward(self, input_ids, labels=None):
            calls.append(repr((input_ids, labels)))
            logits = super().forward(input_ids)
            if labels is None:
                return {"logits": logits}
            loss = nn.functional.cross_entropy(logits[:, :-1].transpose(1, 2), labels[:, 1:])
            return {"logits": logits, "loss": loss}

    tokens = torch.randint(7, (2, 5), generator=torch.Generator().manual_seed(0))
    call = find_call(Causal(7, 7), Batch({"input_ids": tokens}, tokens, 2))
    assert (call.own_loss, call.shifted, call.per_label) == (True, True, True)
    assert len(calls) == len(set(calls)) <= 7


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
