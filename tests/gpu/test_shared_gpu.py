"""``party_mesh`` with two ranks on one GPU, which NCCL refuses. shared_gpu_job.py is the script."""

import os
from pathlib import Path

import pytest
from support.jobs import mpirun, torchrun

pytestmark = [pytest.mark.slow, pytest.mark.not_on_null("gloo's collectives of GPU tensors")]
JOB = Path(__file__).with_name("shared_gpu_job.py")


def output_on_one_gpu(launcher, *arguments):
    first_gpu = os.environ.get("CUDA_VISIBLE_DEVICES", "0").split(",")[0]
    code, output = launcher(2, JOB, *arguments, seconds=120, CUDA_VISIBLE_DEVICES=first_gpu)
    assert code == 0, output
    return output


@pytest.mark.parametrize("backend", [(), ("gloo",)], ids=["started by party_mesh", "started by the script"])
def test_parties_train_over_gloo_under_torchrun(backend):
    output = output_on_one_gpu(torchrun, *backend)
    assert output.count("the models are right") == 2, output
    assert output.count("so all ranks use gloo") == 1, output


@pytest.mark.usefixtures("mpi")
def test_parties_train_over_gloo_under_mpirun():
    output = output_on_one_gpu(mpirun)
    assert output.count("the models are right") == 2, output


def test_every_rank_says_what_to_do_if_the_script_has_started_nccl():
    output = output_on_one_gpu(torchrun, "nccl")
    assert output.count('with the backend "gloo"') == 2, output
