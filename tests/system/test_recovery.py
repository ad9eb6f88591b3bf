"""``ddp.compress`` and DiLoCo beside torch's distributed checkpoints. recovery_job.py holds the checks."""

import os
import sys
from pathlib import Path

import pytest
from support.jobs import ROOT, run

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("forked")]


def test_scripts_save_and_load_with_distributed_checkpoints(tmp_path):
    command = [sys.executable, str(Path(__file__).with_name("recovery_job.py")), str(tmp_path)]
    code, output = run(command, seconds=300, PYTHONPATH=os.pathsep.join(map(str, (ROOT, ROOT / "tests"))))
    assert code == 0, output
    assert output.count("passed all checks") == 3, output
