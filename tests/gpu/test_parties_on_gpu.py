"""FedAvg between FSDP2 parties on the stand-in GPUs under NCCL. parties_job.py runs all cases."""

import sys
from pathlib import Path

import pytest
import torch
from parties_job import CASES, RANKS
from support.jobs import run

pytestmark = [pytest.mark.slow, pytest.mark.standin, pytest.mark.gpus(2), pytest.mark.usefixtures("forked")]


def test_the_shards_are_those_of_the_cpu_without_races_and_within_the_memory_targets(tmp_path):
    job = Path(__file__).with_name("parties_job.py")
    code, output = run([sys.executable, job, tmp_path], seconds=300, GLOO_SOCKET_IFNAME="lo")
    assert code == 0, output
    for rank in range(RANKS):
        on_cpu, on_gpu = (torch.load(tmp_path / f"{device} {rank}.pt") for device in ("cpu", "cuda"))
        for name in CASES:
            torch.testing.assert_close(on_gpu[name]["shards"], on_cpu[name]["shards"], rtol=0, atol=1e-4)
            assert not on_gpu[name]["races"], name
        above = {name: on_gpu[name]["bytes"] - on_gpu["plain"]["bytes"] for name in CASES}
        print(f"rank {rank}, bytes for each element above plain FSDP2's: {above}")
        assert 4 <= above["dense"] <= 8
        assert above["offload"] <= 1
