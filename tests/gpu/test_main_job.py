"""Hybrid parallelism end to end under mpirun: see main_job.py."""

import sys
from pathlib import Path

import pytest
from system.test_mpirun import run_in_group

from hpc_fl.launch.mpirun import environment, mpirun_command


@pytest.mark.standin
@pytest.mark.usefixtures("mpi")
def test_a_model_too_large_for_one_gpu_trains_compressed_and_resumes_as_on_the_cpu(tmp_path):
    for phase in ("start", "resume"):
        program = [sys.executable, str(Path(__file__).with_name("main_job.py")), str(tmp_path), phase]
        code, output = run_in_group(mpirun_command(2, program), 500, environment() | {"OMP_NUM_THREADS": "1"})
        assert code == 0, output
        assert output.count(" passed") == 2 * 4, output
