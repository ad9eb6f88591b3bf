"""Free host memory respects control groups, and the ranks of a host share it."""

import pytest
import torch
from laws.training_laws import config

from hpc_fl.comm.threads.transport import run_ranks, solo
from hpc_fl.engine.session import Session
from hpc_fl.errors import ModelError
from hpc_fl.parallel import capacity

CPU = torch.device("cpu")


@pytest.fixture
def machine(tmp_path, monkeypatch):
    """Return a function that describes a machine with 10.24 MB available by the given files."""
    monkeypatch.setattr(capacity, "_PROC", tmp_path / "proc")
    monkeypatch.setattr(capacity, "_CGROUPS", tmp_path / "groups")

    def describe(files):
        for name, text in ({"proc/meminfo": "MemAvailable: 10000 kB"} | files).items():
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_text(text)

    return describe


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        ({}, 10_240_000),
        (
            {
                "proc/self/cgroup": "0::/job/step",
                "groups/job/step/memory.max": "max",
                "groups/job/memory.max": "5000",
                "groups/job/memory.current": "3000",
                "groups/job/memory.stat": "anon 2500\ninactive_file 500",
            },
            2500,
        ),
        (
            {
                "proc/self/cgroup": "3:cpu:/other\n4:memory:/job",
                "groups/memory/job/memory.limit_in_bytes": "7000",
                "groups/memory/job/memory.usage_in_bytes": "1000",
            },
            6000,
        ),
    ],
    ids=["host", "cgroup-v2", "cgroup-v1"],
)
def test_free_memory_is_the_tightest_limit(machine, files, expected):
    machine(files)
    assert capacity.free_bytes(CPU) == expected


def test_a_model_that_fits_one_rank_is_rejected_for_three_on_the_same_host(machine, tmp_path):
    machine({})
    chosen = config(model={"name": "mlp", "hidden": [400, 400, 400, 400]}, device="cpu", rounds=2)
    assert Session(chosen, solo(), run_dir=tmp_path / "one").run().outcome.rounds_done == 2

    def work(transport):
        with pytest.raises(ModelError, match=r"does not fit: its weights take 1\.94 MB.*shared by 3 ranks"):
            Session(chosen, transport, run_dir=tmp_path / "three")

    run_ranks(3, work)
