"""TRL's own trainers with a tiny model. trl_job.py holds the checks."""

import os
import sys
from pathlib import Path

import pytest
from support.jobs import ROOT, run, torchrun

pytestmark = pytest.mark.slow
JOB = Path(__file__).with_name("trl_job.py")


@pytest.fixture
def with_trl(real_libraries):
    variables = real_libraries("trl")
    return variables | {"PYTHONPATH": os.pathsep.join([str(ROOT), variables["PYTHONPATH"]])}


def test_federate_confines_or_refuses_each_trainer(with_trl, tmp_path):
    code, output = torchrun(4, JOB, folder=tmp_path, seconds=600, **with_trl)
    assert code == 0, output
    assert output.count("passed all checks") == 4, output


def test_grpo_and_rloo_train_in_a_local_function_that_follows_the_advice(with_trl, tmp_path):
    code, output = run([sys.executable, str(JOB), "local"], tmp_path, 600, **with_trl)
    assert code == 0, output
