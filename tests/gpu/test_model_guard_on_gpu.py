"""An embedding with ``max_norm`` marks no token in a run with an epsilon, however the model is placed."""

import pytest
import torch
from laws.training_laws import QUIET
from torch import nn

import hpc_fl
from hpc_fl.comm.threads.transport import solo
from hpc_fl.core.telemetry import read_jsonl

pytestmark = pytest.mark.gpus(2)

NOISE = [{"name": "clip", "norm": 1e-3}, {"name": "noise", "multiplier": 0.5, "where": "central"}]


@pytest.mark.parametrize("frozen", [False, True])
@pytest.mark.parametrize("parallel", [{}, {"stages": 2, "balance": "layers"}, {"shards": 2}], ids=str)
def test_looked_up_tokens_do_not_show(parallel, frozen, tmp_path):
    vectors = 2 + torch.rand(30, 4)

    def model():
        table = nn.Embedding.from_pretrained(vectors.clone(), freeze=frozen, max_norm=1.0)
        return nn.Sequential(table, nn.Flatten(), nn.Linear(12, 6), nn.Linear(6, 2))

    rows = [(torch.arange(3) + 3 * row, row % 2) for row in range(8)]
    keys = {
        "rounds": 1,
        "parties": 1,
        "device": "cuda",
        "parallel": parallel,
        "training": {"steps": 1, "batch_size": 4, "executor": "loop"},
        "strategy": {"name": "fedavg", "weighting": "equal"},
        "exchange": {"transforms": NOISE},
        "telemetry": QUIET,
        "accept": ["noise_without_guarantee"],
    }
    data = hpc_fl.from_torch({0: rows}, rows, classes=2)
    result = hpc_fl.train(
        hpc_fl.make_config(keys), model=model, dataset=data, transport=solo(), run_dir=tmp_path
    )
    record = read_jsonl(tmp_path / "metrics.jsonl")[-1]
    if frozen:
        assert "0.weight" in record["no_guarantee"]
    else:
        assert record["epsilon"] > 0
        torch.testing.assert_close(result.model[0].weight.cpu(), vectors, rtol=0, atol=0.01)
