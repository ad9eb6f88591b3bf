"""Complex weights, input gradients and a default dtype of float64 give the CPU's result on a GPU."""

import pytest
import torch
from laws.training_laws import QUIET
from support.dtypes import default_float64
from support.local_functions import plain, score, wrecking
from torch import nn

import hpc_fl
from hpc_fl.comm.threads.transport import run_ranks

pytestmark = pytest.mark.gpus(2)


class Field(nn.Module):
    def __init__(self):
        super().__init__()
        self.mix = nn.Linear(3, 3, bias=False)
        self.phases = nn.Parameter(torch.randn(3, dtype=torch.complex64))

    def forward(self, x):
        energy = (self.mix(x.requires_grad_()) * self.phases.abs()).tanh()
        return torch.autograd.grad(energy.sum(), x, create_graph=True)[0]


def test_a_compressed_run_matches_the_cpu(tmp_path):
    x = torch.randn(22, 3, generator=torch.Generator().manual_seed(0))
    data = hpc_fl.from_arrays("field", x, x.cos(), x, x.cos())
    settings = {"rounds": 3, "parties": 2, "partition": "shuffle", "exchange": {"codec": "onebit"}}

    def loss(device):
        config = hpc_fl.make_config(settings | {"device": device, "telemetry": QUIET})
        given = {"model": Field, "dataset": data, "run_dir": tmp_path / device}
        return run_ranks(2, lambda own: hpc_fl.train(config, transport=own, **given), 120)[0].loss

    with default_float64():
        assert loss("cuda") == pytest.approx(loss("cpu"), rel=1e-4)


@pytest.mark.parametrize("exchange", [{"codec": "fourbit"}, {"topology": "ring"}])
def test_an_evaluation_function_matches_the_cpu_and_leaves_no_trace(tmp_path, exchange):
    x = torch.randn(23, 3, generator=torch.Generator().manual_seed(0))
    data = hpc_fl.from_arrays("signs", x, (x[:, 0] > 0).long(), x, (x[:, 0] > 0).long())
    settings = {"rounds": 3, "parties": 3, "partition": "shuffle", "exchange": exchange, "telemetry": QUIET}

    def loss(device, evaluate):
        config = hpc_fl.make_config(settings | {"device": device})
        given = {"dataset": data, "local": plain, "evaluate": evaluate, "run_dir": tmp_path / device}
        given["model"] = lambda: nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4), nn.Linear(4, 2))
        return run_ranks(2, lambda own: hpc_fl.train(config, transport=own, **given), 120)[0].loss

    assert loss("cuda", wrecking) == pytest.approx(loss("cpu", score), rel=1e-3)
