"""Whole runs with tensor parallelism and with parties of several ranks, and the choice of devices."""

import re
import threading

import pytest
import torch
from laws.training_laws import config
from torch import nn

import hpc_fl
from hpc_fl.comm.threads.transport import run_ranks, solo
from hpc_fl.engine.advice.notices import run_notices
from hpc_fl.engine.plan.models.devices import main_device, make_workers
from hpc_fl.engine.session import Session
from hpc_fl.errors import ConfigError

pytestmark = [
    pytest.mark.gpus(2),
    pytest.mark.filterwarnings("error::hpc_fl.core.multidevice.HostFallbackWarning"),
]

MOMENTUM = {"steps": 2, "batch_size": 6, "executor": "loop", "optimizer": {"lr": 0.05, "momentum": 0.9}}
TRANSFORMER = {
    "data": {
        "name": "synthetic",
        "task": "tokens",
        "samples": 24,
        "shape": [5],
        "classes": 9,
        "test_samples": 7,
    },
    "model": {"name": "transformer", "width": 8, "depth": 1, "heads": 2},
    "training": MOMENTUM | {"keep_optimizer": True, "clip_norm": 0.5},
    "strategy": "fedavgm",
}
SPLITS = {
    "stages": (1, {"devices": ["auto", "auto"]}),
    "shards": (1, {"shards": 2}),
    "ranks": (2, {"party_ranks": 2}),
    "ranks of shards": (2, {"party_ranks": 2, "shards": 2}),
    "ranks of stages": (4, {"party_ranks": 2, "stages": 4}),
}


class Unordered(nn.Module):
    """Registers its last layer first, and has frozen, unused and bare parameters and BatchNorm."""

    def __init__(self):
        super().__init__()
        self.last = nn.Linear(7, 3)
        self.unused = nn.Linear(2, 2)
        self.frozen = nn.Linear(5, 9).requires_grad_(False)
        self.norm = nn.BatchNorm1d(9)
        self.middle = nn.Linear(9, 7)
        self.gain = nn.Parameter(torch.randn(7))
        self.register_buffer("offset", torch.arange(7.0) / 7)

    def forward(self, x):
        hidden = self.middle(self.norm(self.frozen(x)).relu())
        hidden += self.offset + torch.ones(7, device=self.gain.device)
        hidden = hidden.tanh() * self.gain
        return self.last(hidden if self.training else 2 * hidden) + x[:, :3]


def train(folder, ranks, factory, **settings):
    """Start or resume a run with threads as ranks, and return each rank's result."""
    chosen = config(parties=2, partition="shuffle", **settings)
    resume = folder.exists()

    def work(transport):
        session = Session(chosen, transport, model=factory, run_dir=folder, resume=resume)
        result = session.run()
        session.close()
        return result

    return run_ranks(ranks, work, timeout=120)


def assert_same_result(results, expected):
    for result in results:
        weights = {name: tensor.cpu() for name, tensor in result.model.state_dict().items()}
        torch.testing.assert_close(weights, dict(expected.model.state_dict()), rtol=1e-4, atol=1e-5)
        assert result.loss == pytest.approx(expected.loss, rel=1e-4)


@pytest.mark.slow
@pytest.mark.parametrize(("model", "settings"), [(None, TRANSFORMER), (Unordered, {"training": MOMENTUM})])
def test_a_run_resumed_with_every_kind_of_split_matches_the_cpu(tmp_path, model, settings):
    splits = {name: split for name, split in SPLITS.items() if model is None or name != "ranks of stages"}
    for rounds, (ranks, parallel) in enumerate(splits.values(), 1):
        options = parallel | {"balance": "layers", "microbatches": 1 if model else 2}
        results = train(tmp_path / "split", ranks, model, rounds=rounds, parallel=options, **settings)
        (expected,) = train(tmp_path / "whole", 1, model, rounds=rounds, device="cpu", **settings)
        assert_same_result(results, expected)


def test_each_rank_loads_only_its_own_layers_with_the_values_of_rank_zero(tmp_path):
    local = threading.local()

    def build():
        module = nn.Sequential(nn.Linear(5, 6), nn.Linear(6, 3))
        for parameter in module.parameters():
            nn.init.constant_(parameter, 0.5 + local.rank)
        return module

    def work(transport):
        local.rank = transport.rank
        chosen = config(parallel={"party_ranks": 2})
        model = Session(chosen, transport, model=build, run_dir=tmp_path / "run").context.model
        assert (model.values == 0.5).all()
        return [str(layer.weight.device) for layer in model.module]

    assert run_ranks(2, work) == [["cuda:0", "meta"], ["meta", "cuda:1"]]


def test_a_factory_that_cannot_be_deferred_trains_with_a_warning(tmp_path):
    existing = nn.Sequential(nn.Linear(5, 300), nn.Linear(300, 300), nn.Linear(300, 3))
    chosen = config(rounds=1, training=MOMENTUM, parallel={"stages": 2})
    result = hpc_fl.train(chosen, model=lambda: existing, run_dir=tmp_path / "run")
    assert result.model(torch.zeros(1, 5)).isfinite().all()
    assert (
        "warning: the model could not be built layer by layer"
        in (result.run_dir / "events.jsonl").read_text()
    )


@pytest.mark.parametrize(
    ("settings", "reason"),
    [({"device": "cpu"}, "2 different devices"), ({"training": {"executor": "vmap"}}, "training.executor")],
)
def test_shards_that_cannot_act_are_reported(tmp_path, settings, reason):
    site = Session(config(parallel={"shards": 2}, **settings), solo(), run_dir=tmp_path / "run").context
    (warning,) = (line for line in run_notices(site) if "parallel.shards has no effect" in line)
    assert reason in warning


@pytest.mark.parametrize(
    ("gpus", "local_rank", "device", "parallel", "expected"),
    [
        (8, 3, "auto", {"stages": 2}, [6, 7]),
        (2, 3, "auto", {"devices": ["auto", "cuda"]}, [0, 1]),
        (2, 0, "auto", {"stages": 4}, [0, 1]),
        (2, 0, "auto", {"stages": 3}, [0, 1, 0]),
        (8, 1, "auto", {"stages": 2, "shards": 2}, [4, 5, 6, 7]),
        (4, 2, "auto", {"party_ranks": 4}, [2]),
        (4, 0, "cuda:1", {"stages": 2}, [1, 2]),
        (2, 0, "cpu", {"devices": ["auto", "auto"]}, [None, None]),
        (0, 0, "auto", {"devices": ["auto", "auto"]}, [None, None]),
    ],
)
def test_gpus_are_dealt_to_ranks_in_order(monkeypatch, gpus, local_rank, device, parallel, expected):
    monkeypatch.setattr(torch.cuda, "device_count", lambda: gpus)
    workers = make_workers(config(device=device, parallel=parallel), local_rank)
    assert [device.index for group in workers.groups for device in group] == expected


def test_a_missing_gpu_is_named():
    with pytest.raises(ConfigError, match="cuda:99 is not there"):
        main_device(config(parallel={"devices": ["cuda:0", "cuda:99"]}), 0)


@pytest.mark.slow
def test_the_header_counts_the_parameters_of_all_ranks_of_a_party(tmp_path, capsys):
    def build():
        return nn.Sequential(nn.Linear(5, 6), nn.Linear(6, 3))

    train(tmp_path / "run", 2, build, rounds=1, parallel={"party_ranks": 2}, telemetry={"progress": True})
    assert re.search(r"parameters +57\b", "".join(capsys.readouterr()))
