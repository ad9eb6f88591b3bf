"""``hpc-fl probe`` on two ranks, and a prediction that rests on what it has measured."""

import subprocess
import sys
from pathlib import Path

import pytest

from hpc_fl.cluster.prediction.machine import Machine
from hpc_fl.errors import EXIT_CONFIG

LIMIT = 180.0

pytestmark = pytest.mark.usefixtures("forked")


def hpc_fl(*words: str) -> "subprocess.CompletedProcess[str]":
    command = [sys.executable, "-m", "hpc_fl", *words]
    return subprocess.run(command, capture_output=True, text=True, timeout=LIMIT, check=False)


@pytest.mark.slow
@pytest.mark.usefixtures("mpi")
def test_predictions_use_the_probes_measurements(tmp_path: Path) -> None:
    file = tmp_path / "machine.yaml"
    done = hpc_fl("probe", "training.executor=loop", "-n", "2", "--output", str(file))
    assert done.returncode == 0, done.stderr
    machine = Machine.load(file)
    assert machine.step is not None
    assert machine.within.bandwidth.source == machine.step.source == "measured"
    told = hpc_fl(
        "predict", "training.executor=loop", "--machine", str(file), "--ranks", "64", "--nodes", "8"
    )
    assert told.returncode == 0, told.stderr
    assert "64 ranks on 8 nodes" in told.stdout
    assert "local step is not used" not in told.stdout
    kernels = [line for line in told.stdout.splitlines() if "ns/element" in line and "a mask" not in line]
    assert all(line.endswith("measured") for line in kernels)


def test_an_unwritable_output_is_reported_before_measuring(tmp_path: Path) -> None:
    done = hpc_fl("probe", "-n", "2", "--output", str(tmp_path / "nowhere" / "machine.yaml"))
    assert done.returncode == EXIT_CONFIG
    assert "cannot be written" in done.stderr
    assert len(done.stderr.splitlines()) == 1
