"""Checkpoints of a model on two GPUs take no device memory, and its result is on the CPU."""

import pytest
import torch
from laws.training_laws import config
from safetensors.torch import load_file

import hpc_fl
from hpc_fl.checkpoint import CheckpointStore, lazy
from hpc_fl.comm.threads.transport import solo
from hpc_fl.engine.session import Session

pytestmark = [
    pytest.mark.gpus(2),
    pytest.mark.filterwarnings("error::hpc_fl.core.multidevice.HostFallbackWarning"),
]

SETTINGS = {"rounds": 1, "parties": 2, "partition": "shuffle", "training": {"steps": 1, "batch_size": 8}}


@pytest.mark.parametrize("parallel", [{"stages": 2, "balance": "parameters"}, {"shards": 2}])
def test_saving_and_restoring_allocate_at_most_a_chunk_on_a_device(parallel, tmp_path, monkeypatch):
    monkeypatch.setattr(lazy, "CHUNK", 1000)
    model = {"name": "mlp", "hidden": [128] * 3}
    asked = config(**SETTINGS, model=model, strategy="fedavgm", parallel=parallel)
    federation = Session(asked, solo(), run_dir=tmp_path).federation
    federation.step()
    expected = federation.params.cpu()
    for device in (0, 1):
        torch.cuda.reset_peak_memory_stats(device)
    before = [torch.cuda.memory_allocated(device) for device in (0, 1)]

    federation.checkpointer.write(1, {"elapsed": 0.0})
    federation.params.zero_()
    federation.restore(CheckpointStore(tmp_path / "checkpoints").read(solo(), range(2), lazy=True))

    assert torch.equal(federation.params.cpu(), expected)
    assert all(torch.cuda.max_memory_allocated(device) - before[device] <= 4096 for device in (0, 1))


@pytest.mark.parametrize("strategy", ["fedavg", "ensemble"])
def test_the_result_of_a_split_run_is_an_ordinary_cpu_module(strategy, tmp_path):
    asked = config(**SETTINGS, strategy=strategy, parallel={"stages": 2, "trace": True})
    model = hpc_fl.train(asked, transport=solo(), run_dir=tmp_path).model
    torch.testing.assert_close(
        dict(model.state_dict()), load_file(tmp_path / "model.safetensors"), rtol=0, atol=0
    )
    assert model(torch.ones(2, 5)).shape == (2, 3)
