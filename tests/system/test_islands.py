"""DiLoCo across DDP and FSDP2 islands, in real processes. islands_job.py holds the checks."""

import os
import sys
from pathlib import Path

import pytest
from jobs import ROOT, run, torchrun

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("forked")]


def test_islands_match_a_serial_run_and_misfits_are_rejected(tmp_path):
    command = [sys.executable, str(Path(__file__).with_name("islands_job.py")), str(tmp_path)]
    code, output = run(command, seconds=600, PYTHONPATH=os.pathsep.join(map(str, (ROOT, ROOT / "tests"))))
    assert code == 0, output
    assert output.count("passed all checks") == 6, output


def test_example_trains_fsdp2_islands_under_torchrun():
    code, output = torchrun(4, ROOT / "docs" / "examples" / "islands.py", "fsdp", seconds=600)
    assert code == 0, output
    accuracies = [line.split()[1] for line in output.splitlines() if line.startswith("accuracy 0.")]
    assert len(accuracies) == 4, output
    assert len(set(accuracies)) == 1, "ranks disagree"
    assert float(accuracies[0].rstrip(",")) > 0.85


def test_diloco_and_ddp_add_nothing_to_the_process_raise_for_faults_and_restart(tmp_path):
    job = Path(__file__).with_name("process_group_job.py")
    options = (
        "--max-restarts=1",
        "--no-python",
        sys.executable,
    )  # With torchrun's python -u, no rank is forked.
    code, output = torchrun(2, *options, job, folder=tmp_path, seconds=200, PYTHONPATH=str(ROOT / "tests"))
    assert code == 0, output
    assert "outlived its peer" in output, output
    first, second = (line for line in output.splitlines() if line.startswith("finished with"))
    assert first == second
