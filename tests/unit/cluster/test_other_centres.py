"""Jobs are submitted and stopped under other centres' rules and launchers, for which scripts stand in."""

import os
import signal
import sys
import time

import pytest
import torch
from support.jobs import ROOT, finish, start, wait_until

import hpc_fl
from hpc_fl.cluster.slurm.allocation import AllocationRequest, resolve_request
from hpc_fl.cluster.slurm.commands import NodeGroup
from hpc_fl.cluster.slurm.defaults import ClusterDefaults
from hpc_fl.cluster.slurm.script import render
from hpc_fl.cluster.slurm.submission import Submission
from hpc_fl.cluster.slurm.submit import submit_job
from hpc_fl.comm.launch.mpirun import mpirun_command
from hpc_fl.comm.launch.time_limit import OWN_END_TIME, TimeLimit
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.compression.backends import choice, library
from hpc_fl.errors import ConfigError

CLUSTER = [NodeGroup("cpu", True, 4, 8, 0, "1:00:00"), NodeGroup("gpu", False, 2, 8, 4, "infinite")]
# As in Intel's script, the real launcher is a child, and there is no trap.
INTEL_MPIRUN = '[ "$1" != --version ] || exec echo "Intel(R) MPI Library"\nmpiexec.hydra "$@"\nexit $?'


@pytest.fixture
def install(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")

    def write(name, text):
        (tmp_path / name).write_text(f"#!/bin/bash\n{text}\n")
        (tmp_path / name).chmod(0o755)

    return write


def configured(*settings):
    quiet = {"telemetry": {"progress": False, "report": False, "tensorboard": False}}
    return hpc_fl.make_config(
        quiet, ["rounds=3", "parties=2", "training.executor=loop", "training.steps=1", *settings]
    )


def test_slurm_may_choose_the_partition(monkeypatch, capsys):
    AllocationRequest(gpus_per_node=4, time="2:00:00").check(CLUSTER)
    assert "another partition than cpu" in capsys.readouterr().err
    with pytest.raises(ConfigError, match="4 GPUs"):
        AllocationRequest(gpus_per_node=4, partition="cpu").check(CLUSTER)
    monkeypatch.setenv("SBATCH_PARTITION", "gpu")
    AllocationRequest(gpus_per_node=4, partition="cpu").check(CLUSTER)


@pytest.mark.parametrize("gpus", ["4", "a100:4", "a100:2,v100:1"])
def test_a_type_of_gpu_reaches_sbatch(gpus, tmp_path):
    script = render(*resolve_request(ClusterDefaults(), [("gpus-per-node", gpus)]), "job", tmp_path)
    assert f"#SBATCH --gpus-per-node={gpus}\n" in script


def test_a_rejected_requeue_names_a_remedy_that_works(install, tmp_path):
    install("sbatch", '! grep -q "^#SBATCH --requeue" "$2" && echo 7 || { echo "no --requeue" >&2; exit 1; }')

    def submit(*options):
        script = render(*resolve_request(ClusterDefaults(), options), "job", tmp_path / "run")
        return submit_job(Submission(tmp_path / "run"), script, {})

    with pytest.raises(ConfigError, match="--sbatch no-requeue"):
        submit()
    assert submit(("no-requeue", True)) == "7"


def test_our_launcher_starts_intels_mpiexec(install, tmp_path, monkeypatch):
    install("mpirun", INTEL_MPIRUN)
    install("mpiexec", "")
    monkeypatch.setattr(sys, "executable", str(tmp_path / "python"))
    assert mpirun_command(2, ["true"])[0] == str(tmp_path / "mpiexec")
    assert mpirun_command(2, ["true"], options=["--bind-to", "core"])[-3:] == ["--bind-to", "core", "true"]


def test_slurms_warning_reaches_intels_launcher(install, tmp_path):
    install("mpirun", INTEL_MPIRUN)
    install(
        "mpiexec.hydra", "trap 'touch stopped; exit 75' USR1; touch up; for _ in {1..600}; do sleep .1; done"
    )
    for name in ("python", "scontrol", "squeue", "scancel"):
        install(name, "")
    body = f"python=({tmp_path}/python); source {ROOT}/hpc_fl/cluster/slurm/job.sh study.yaml"
    job = start(["bash", "-c", body], tmp_path, SLURM_JOB_ID="7", SLURM_NTASKS="2")
    wait_until((tmp_path / "up").exists, seconds=60)
    job.send_signal(signal.SIGUSR1)
    _, output = finish(job)
    assert (tmp_path / "stopped").exists(), output


def test_a_given_end_stops_a_run_that_then_resumes_bitwise(tmp_path, monkeypatch):
    monkeypatch.setenv(OWN_END_TIME, str(int(time.time()) + 3600))
    whole = hpc_fl.train(configured(), run_dir=tmp_path / "whole")
    monkeypatch.setenv(OWN_END_TIME, str(int(time.time())))
    with pytest.raises(SystemExit, match="75"):
        hpc_fl.train(configured(), run_dir=tmp_path / "parts")
    assert "time limit" in (tmp_path / "parts/events.jsonl").read_text()
    monkeypatch.delenv(OWN_END_TIME)
    resumed = hpc_fl.train(configured(), run_dir=tmp_path / "parts", resume=True)
    assert all(map(torch.equal, whole.model.parameters(), resumed.model.parameters()))


@pytest.mark.parametrize("text", ["3600", "1:00:00"])
def test_a_duration_is_no_end(text, monkeypatch):
    monkeypatch.setenv(OWN_END_TIME, text)
    with pytest.raises(ConfigError, match="Unix time"):
        TimeLimit()


@pytest.mark.parametrize("codec", ["identity", "onebit", "qtopk"])
def test_only_a_compressed_run_warns_of_missing_kernels(codec, tmp_path, monkeypatch, caplog, request):
    monkeypatch.setattr(library, "find_library", lambda: None)
    monkeypatch.delenv(choice.BACKEND, raising=False)
    for cached in (choice.cpu, choice._warn_of_missing_kernels):
        cached.cache_clear()
        request.addfinalizer(cached.cache_clear)
    config = configured(f"exchange.codec={codec}", "device=cpu")
    run_ranks(2, lambda ranks: hpc_fl.train(config, transport=ranks, run_dir=tmp_path), 120)
    assert ("g++ 9 or later" in caplog.text) == (codec != "identity")
