"""The engine and the script interfaces work while the add-ons for sites and tables cannot be imported."""

import subprocess
import sys

import pytest

PROGRAM = """
import sys

sys.modules["hpc_fl.sites"] = sys.modules["hpc_fl.tables"] = None  # Importing them raises.
import torch

import hpc_fl
import hpc_fl.horovod as hvd
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.compression import TopK

QUIET = {"progress": False, "tensorboard": False, "report": False}
EXCHANGES = {"dense": {}, "topk": {"codec": {"name": "topk", "ratio": 0.1}}, "gossip": {"topology": "ring"}}
for name, exchange in EXCHANGES.items():
    for rounds in (1, 2):
        config = hpc_fl.load_config(None, [f"rounds={rounds}", "model=logistic", "training.executor=loop"])
        tree = config.model_dump(mode="json") | {"exchange": exchange, "telemetry": QUIET}
        config, options = hpc_fl.make_config(tree), {"run_dir": name, "resume": rounds > 1}
        results = run_ranks(2, lambda ranks: hpc_fl.train(config, transport=ranks, **options))
        assert [result.outcome.rounds_done for result in results] == [rounds] * 2


def learns(model, optimizer):
    x, losses = torch.randn(32, 8), []
    for _ in range(20):
        optimizer.zero_grad()
        loss = (model(x) - x[:, :1]).square().mean()
        loss.backward()
        optimizer.step()
        losses.append(loss.item())
    return losses[-1] < losses[0] / 2


torch.manual_seed(0)
hvd.init()
model = torch.nn.Linear(8, 1)
sgd = torch.optim.SGD(model.parameters(), lr=0.1)
assert learns(model, hvd.DistributedOptimizer(sgd, model.named_parameters(), compression=TopK(ratio=0.5)))
hvd.shutdown()

torch.distributed.init_process_group("gloo", store=torch.distributed.HashStore(), rank=0, world_size=1)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 1))
hpc_fl.ddp.compress(model, TopK(ratio=0.5))
assert learns(model, torch.optim.SGD(model.parameters(), lr=0.1))

try:
    hpc_fl.train(hpc_fl.make_config({"data": {"name": "digits", "local": True}}), run_dir="site")
except ModuleNotFoundError as error:
    print("blocked:", error)
"""


@pytest.mark.slow
def test_runs_without_sites_need_neither_add_on(tmp_path, monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=300,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    assert "blocked:" in done.stdout, "a run with sites did not notice the block, so it shows nothing"
