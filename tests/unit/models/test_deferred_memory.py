"""The resident memory of a process that builds and runs a deferred model."""

import subprocess
import sys

import pytest

PROGRAM = """
import torch
from torch import nn

from hpc_fl.bench.processes import resident
from hpc_fl.comm.runtime import keep_freed_memory
from hpc_fl.models.deferred import build_deferred


def run(layers):
    module, _ = build_deferred(
        lambda: nn.Sequential(*(nn.Linear(1024, 1024) for _ in range(layers))), torch.device("cpu")
    )
    module(torch.ones(2, 1024))
    return resident()["VmHWM"]


keep_freed_memory()
before = run(2)
print((run(32) - before) / (32 * 4 * 1024 * 1024))
"""


@pytest.mark.slow
def test_layers_that_come_from_the_heap_do_not_stay_resident():
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, check=True, timeout=300)
    assert float(done.stdout) < 0.4
