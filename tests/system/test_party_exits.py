"""A rank that leaves a job of parties must not leave the others waiting."""

import sys

import pytest
from support.jobs import finish, free_ports, mpirun, start

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("mpi", "forked")]

SCRIPT = """
import atexit, sys, time, torch
import torch.distributed as dist
from hpc_fl.comm import exits
from hpc_fl.optimizers import DiLoCo, FedAvg, party_mesh

exits.ALONE_AFTER = 0.3
{before}
mesh = party_mesh(1)
torch.manual_seed(0)
outer = {method}(torch.nn.Linear(4, 4), mesh["across"])
try:
    sys.exit("a caught exit is none")
except SystemExit as caught:
    assert caught.code
dist.barrier()
if dist.get_rank() == 1:
    {leaving}
else:
    {staying}
"""
LOST = "DeadRanksError"


def script(leaving, staying, method="FedAvg", before=""):
    return SCRIPT.format(leaving=leaving, staying=staying, method=method, before=before)


@pytest.mark.parametrize(
    ("method", "leaving", "staying", "said"),
    [
        ("FedAvg", "sys.exit('no file')", "time.sleep(600)", "rank 1: exited with code 1 while"),
        ("DiLoCo", "raise SystemExit('no file')", "dist.barrier()", "by peer"),
        ("FedAvg", "dist.destroy_process_group()", "outer.round()", LOST),
    ],
)
def test_a_rank_that_exits_alone_ends_the_job_under_mpirun(method, leaving, staying, said):
    code, output = mpirun(2, "-c", script(leaving, staying, method), seconds=120)
    assert code == 1, output
    assert said in output
    assert ("no file" in output) == ("no file" in leaving)


def test_an_exit_with_an_error_ends_the_other_tasks_of_srun():
    step = {
        "SLURM_JOB_ID": "7", "SLURM_STEP_ID": "0", "SLURM_STEP_NUM_TASKS": "2", "SLURM_STEP_NUM_NODES": "1",
        "MASTER_ADDR": "localhost", "MASTER_PORT": str(*free_ports(1)),
    }  # fmt: skip
    command = [sys.executable, "-c", script("sys.exit(3)", "time.sleep(600)")]
    tasks = [start(command, SLURM_PROCID=str(rank), **step) for rank in range(2)]
    endings = [finish(task, 120) for task in tasks]
    assert [code for code, _ in endings] == [3, 3], endings


def test_a_rank_may_save_for_long_after_the_others_have_ended():
    program = script("pass", "time.sleep(1.5); print('saved')", before="atexit.register(dist.barrier)")
    code, output = mpirun(2, "-c", program, seconds=120)
    assert (code, output) == (0, "saved\n")


def test_an_exit_with_an_error_after_the_training_lets_the_others_save():
    saving = "outer.finish(); time.sleep(1.5); print('saved', flush=True)"
    code, output = mpirun(2, "-c", script("outer.finish(); sys.exit(3)", saving), seconds=120)
    assert code == 3, output
    assert "saved" in output
