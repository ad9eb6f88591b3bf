"""``ddp.compress`` on models that FSDP2 has sharded, in real processes. hsdp_job.py holds the checks."""

import os
import sys
from pathlib import Path

import pytest
from support.jobs import ROOT, run

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("forked")]


def test_sharded_models_match_plain_hsdp_resume_and_reject_misfits(tmp_path):
    command = [sys.executable, str(Path(__file__).with_name("hsdp_job.py")), str(tmp_path)]
    code, output = run(command, seconds=900, PYTHONPATH=os.pathsep.join(map(str, (ROOT, ROOT / "tests"))))
    assert code == 0, output
    assert output.count("passed all checks") == 6, output
