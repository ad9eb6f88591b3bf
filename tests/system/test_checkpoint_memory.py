"""Checkpoints, resuming and export need a few chunks of memory, measured in real processes."""

import json
import shutil
import sys
from pathlib import Path

import pytest
from system.test_mpirun import run_in_group

from hpc_fl.launch.mpirun import environment, mpirun_command


@pytest.mark.usefixtures("mpi")
def test_no_rank_holds_a_copy_of_even_one_layer(tmp_path):
    """Each of the two ranks has one layer of 38 MB."""
    script = Path(__file__).with_name("checkpoint_memory.py")
    env = environment() | {"PYTHONPATH": str(script.parents[2]), "OMP_NUM_THREADS": "1"}
    code, output = run_in_group(mpirun_command(2, [sys.executable, str(script), str(tmp_path)]), 300.0, env)
    assert code == 0, output
    shutil.rmtree(tmp_path / "run")
    for rank in range(2):
        added = json.loads((tmp_path / f"{rank}.json").read_text())
        assert added.keys() >= {"write", "read", "restore", "finish", "release"}
        assert max(added.values()) < 20, added
