"""Hybrid parallelism end to end under mpirun: see main_job.py."""

from pathlib import Path

import pytest
from support.grids import FULL
from support.jobs import mpirun

JOB = Path(__file__).with_name("main_job.py")
EXCHANGES = ["topk-allreduce", "onebit-gossip", *(["onebit-allreduce", "topk-gossip"] if FULL else [])]


@pytest.mark.slow
@pytest.mark.standin
@pytest.mark.usefixtures("mpi", "forked")
def test_a_model_too_large_for_one_gpu_trains_compressed_and_resumes_as_on_the_cpu(tmp_path):
    for phase in ("start", "resume"):
        code, output = mpirun(2, JOB, tmp_path, phase, *EXCHANGES, seconds=500)
        assert code == 0, output
        assert output.count(" passed") == 2 * len(EXCHANGES), output
