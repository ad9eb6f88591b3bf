"""Checkpoints, resuming and export need a few chunks of memory, measured in real processes."""

import json
import shutil
from pathlib import Path

import pytest
from support.jobs import mpirun


@pytest.mark.slow
@pytest.mark.usefixtures("mpi")
def test_no_rank_holds_a_copy_of_even_one_layer(tmp_path):
    """Each of the two ranks has one layer of 67 MB. The chunks in flight take up to 35 MB of the heap."""
    code, output = mpirun(2, Path(__file__).with_name("checkpoint_memory.py"), tmp_path)
    assert code == 0, output
    shutil.rmtree(tmp_path / "run")
    for rank in range(2):
        added = json.loads((tmp_path / f"{rank}.json").read_text())
        assert added.keys() >= {"write", "read", "restore", "finish", "release"}
        assert max(added.values()) < 56, added
