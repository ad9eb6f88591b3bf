"""A job that was given GPUs and computes on the CPU is told why."""

import os
from unittest.mock import Mock

import pytest
import torch
from typer.testing import CliRunner

from hpc_fl.cli.app import app
from hpc_fl.cluster.checks import ranks
from hpc_fl.comm.missing_gpus import why_gpus_unused
from hpc_fl.engine.plan.models.devices import pick_device
from hpc_fl.errors import ConfigError, HpcFlError

OLD_DRIVER = "The NVIDIA driver on your system is too old (found version 12020)"


@pytest.fixture
def job(monkeypatch):
    """Return a function that sets a job's variables and the build of a torch that can use no GPU."""

    def enter(variables, build=None):
        for name in [one for one in os.environ if one.startswith("SLURM") or "VISIBLE_DEVICES" in one]:
            monkeypatch.delenv(name)
        for setting in variables.split():
            monkeypatch.setenv(*setting.split("="))
        for name in ("cuda", "hip"):
            monkeypatch.setattr(torch.version, name, "13.0" if name == build else None)
        monkeypatch.setattr(torch.cuda, "device_count", lambda: 0)
        monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
        monkeypatch.setattr(
            torch.cuda, "init", Mock(side_effect=RuntimeError(f"{OLD_DRIVER}. Please update"))
        )

    return enter


@pytest.mark.parametrize(
    ("variables", "build", "cause"),
    [
        ("SLURM_JOB_GPUS=0", None, "is a CPU build"),
        ("CUDA_VISIBLE_DEVICES=GPU-1f", None, "is a CPU build"),
        ("SLURM_GPUS_ON_NODE=2 CUDA_VISIBLE_DEVICES=", "cuda", "CUDA_VISIBLE_DEVICES='' hides"),
        ("SLURM_STEP_GPUS=0 HIP_VISIBLE_DEVICES=-1", "hip", "HIP_VISIBLE_DEVICES='-1' hides"),
        ("SLURM_GPUS_PER_NODE=a100:4", "cuda", "this step none of the job's GPUs"),
        ("SLURM_GPUS=8 SLURM_GPUS_ON_NODE=4", "cuda", f'CUDA 13.0 reports "{OLD_DRIVER}"'),
        ("SLURM_GPUS_ON_NODE=4 APPTAINER_CONTAINER=a.sif", "cuda", "container with --nv"),
        ("ROCR_VISIBLE_DEVICES=0 SINGULARITY_CONTAINER=a.sif", "hip", "container with --rocm"),
    ],
)
def test_the_cause_is_named(variables, build, cause, job):
    job(variables, build)
    assert cause in why_gpus_unused()


@pytest.mark.parametrize(
    "variables",
    [
        "SLURM_JOB_ID=1",
        "SLURM_GPUS_ON_NODE=0 SLURM_GPUS=a100:0 CUDA_VISIBLE_DEVICES=NoDevFiles",
        "SLURM_HET_SIZE=2 SLURM_JOB_GPUS=0,1",
        "CUDA_VISIBLE_DEVICES=-1",
    ],
)
def test_a_rank_that_was_given_no_gpu_is_not_warned(variables, job):
    job(variables)
    assert why_gpus_unused() == why_gpus_unused("device=cpu") == ""


def test_gpus_that_torch_counts_but_cannot_use_are_not_chosen(job, monkeypatch):
    job("", "cuda")
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 4)
    assert pick_device("auto", 1).type == "cpu"
    assert OLD_DRIVER in why_gpus_unused()
    assert not why_gpus_unused("device=cpu"), "outside Slurm, choosing the CPU wastes nothing"
    with pytest.raises(ConfigError, match="too old"):
        pick_device("cuda", 1)


def test_both_doctors_fail(job):
    facts = []
    for variables, code in (("", 0), ("SLURM_GPUS_ON_NODE=1", 1)):
        job(variables)
        facts.append(ranks.describe_rank(torch.device("cpu")))
        result = CliRunner().invoke(app, ["doctor"], env={"COLUMNS": "500"})
        assert result.exit_code == code, result.output
    assert "is a CPU build" in result.output
    with pytest.raises(HpcFlError, match=r"on the CPU on rank 1, because torch \S+ is a CPU build"):
        ranks.require_no_idle_gpus(facts)
