"""The tutorial's split model computes on two GPUs, alone and under gossip with 4 bits."""

import sys

import pytest
import torch
from support import tutorial

import hpc_fl
from hpc_fl.cli.app import load

pytestmark = [pytest.mark.slow, pytest.mark.gpus(2)]


@pytest.mark.parametrize("heading", ["Split the model", "All together"])
def test_the_tutorials_model_trains_on_two_gpus(heading, tmp_path, monkeypatch, request):
    tutorial.save_files(tmp_path, combined=heading == "All together")
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, "mine", raising=False)
    request.addfinalizer(lambda: sys.modules.pop("mine", None))
    settings = [word for word in tutorial.commands(heading)[-1] if "=" in word or word.endswith(".yaml")]
    for gpu in range(2):
        torch.cuda.reset_peak_memory_stats(gpu)
    before = [torch.cuda.memory_allocated(gpu) for gpu in range(2)]
    result = hpc_fl.train(load([*settings, "rounds=3"]))
    assert result.accuracy > 0.5  # twice that of guessing
    assert all(torch.cuda.max_memory_allocated(gpu) > before[gpu] for gpu in range(2))
