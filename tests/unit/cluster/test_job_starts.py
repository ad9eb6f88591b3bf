"""Jobs start with the tasks, GPUs and mpirun flags that their cluster needs."""

import shlex
import subprocess

import pytest
from support.jobs import ROOT
from typer.testing import CliRunner

from hpc_fl.cli import app
from hpc_fl.cluster.slurm import commands
from hpc_fl.comm.launch import mpirun
from hpc_fl.comm.launch.horovodrun import extract_horovodrun_options
from hpc_fl.comm.launch.hosts import slurm_tasks
from hpc_fl.errors import ConfigError

WITHOUT_NTASKS = {"SLURM_JOB_ID": "7", "SLURM_NNODES": "2", "SLURM_NTASKS_PER_NODE": "4"}


@pytest.fixture
def submit(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.setattr(commands, "installed", lambda: False)

    def dry_run(words):
        result = CliRunner().invoke(app, ["submit", "--dry-run", "--nodes", "2", *shlex.split(words)])
        assert result.exit_code == 0, (result.output, result.exception)
        return result

    return dry_run


@pytest.mark.parametrize(
    ("words", "used", "tasks"),
    [
        ("--gpus-per-node 4 parallel.stages=2", 2, 2),
        ("--gpus-per-node 4 parties=2", 1, 4),
        ("--gpus-per-node 4 parallel.shards=2", 2, 2),
        ("--gpus-per-node 4 parallel.stages=4 parallel.party_ranks=2", 2, 2),
        ("--gpus-per-node 4 --ntasks-per-node 2 parallel.devices=[cuda:0,cuda:1]", 2, 2),
        ("--gpus-per-node 4 --ntasks-per-node 4 device=cuda:0", 1, 4),
        ("--sbatch gpus-per-node=a100:4 parallel.stages=2", 2, 2),
        ("--sbatch gres=gpu:4 parallel.stages=2", 2, 2),
        ("--sbatch gpus=8 parallel.stages=2", 2, 2),
        ("--sbatch gpus-per-task=4 parallel.stages=2", 2, 2),
    ],
)
def test_submit_warns_of_idle_gpus_with_flags_that_use_them_all(words, used, tasks, submit):
    problem, _, advice = submit(words).stderr.partition("add: ")
    assert f"uses {used} of the 4 GPUs" in problem
    followed = submit(f"{words} {advice}")
    assert not followed.stderr
    assert f"--ntasks-per-node={tasks}" in followed.stdout


def test_submit_says_if_no_number_of_tasks_uses_all_gpus(submit):
    assert "Ask for 3 GPUs" in submit("--gpus-per-node 4 parallel.stages=3").stderr


@pytest.mark.parametrize(
    ("script", "program", "expected"),
    [
        ("train.sbatch", "mpirun", "-n 8"),
        ("ddp.sbatch", "srun", "--nproc-per-node=4"),
        ("horovod.sbatch", "python3", "run -n 8"),
        ("scaling.sbatch", "python3", "probe -n 8"),
    ],
)
def test_a_job_starts_without_slurm_ntasks(script, program, expected, tmp_path):
    mocks = tmp_path / ".venv/bin"
    mocks.mkdir(parents=True)
    (tmp_path / "hpc_fl").symlink_to(ROOT / "hpc_fl")
    for name in ("python", "python3", "mpirun", "torchrun", "scontrol", "squeue", "scancel", "srun", "sacct"):
        answer = "echo hpc_fl" if name == "python3" else ""
        (mocks / name).write_text(f'#!/bin/sh\necho called "$@" >>{tmp_path}/{name}.calls\n{answer}\n')
        (mocks / name).chmod(0o755)
    variables = {"PATH": f"{mocks}:/usr/bin:/bin", "SLURM_JOB_NODELIST": "n[1-2]", **WITHOUT_NTASKS}
    subprocess.run(
        ["bash", ROOT / "slurm" / script, "argument"], cwd=tmp_path, env=variables, check=False, timeout=60
    )
    assert expected in (tmp_path / f"{program}.calls").read_text()


def test_the_tasks_are_counted_without_slurm_ntasks(monkeypatch):
    monkeypatch.delenv("SLURM_NTASKS", raising=False)
    for name, value in WITHOUT_NTASKS.items():
        monkeypatch.setenv(name, value)
    assert slurm_tasks() == 8


@pytest.mark.parametrize("version", ["HYDRA build details:", "Intel(R) MPI Library"])
def test_hydra_gets_its_own_flags_for_horovodruns_options(version, monkeypatch):
    monkeypatch.setattr(mpirun, "find_mpirun", lambda: None)
    monkeypatch.setattr(mpirun, "_version_text", lambda _: version)
    monkeypatch.setattr(mpirun, "launch", lambda *_, options, **__: " ".join(options))

    def flags(words):
        given, _ = extract_horovodrun_options(words.split(), ())
        return mpirun.run_program(2, ["true"], [], given, as_horovod=False, elastic=False)

    translated = flags("--network-interface lo --output-filename log.%r --mpi-args=-l")
    assert translated == "-iface lo -outfile-pattern log.%r -l"
    for words in ("--prefix-output-with-timestamp", "--network-interfaces lo,eth0"):
        with pytest.raises(ConfigError, match="Hydra"):
            flags(words)


def hydra_output(name):
    return extract_horovodrun_options(["--output-filename", name], ())[0].for_hydra()


@pytest.mark.every_case
@pytest.mark.parametrize("name", ["logs", "old.1", "new", "new/deeper", "new.1/"])
def test_hydra_writes_each_ranks_output_into_a_folder(name, tmp_path):
    (tmp_path / "logs").mkdir()
    (tmp_path / "old.1").mkdir()
    stem = tmp_path / name / "rank.%r"
    expected = ["-outfile-pattern", f"{stem}.stdout", "-errfile-pattern", f"{stem}.stderr"]
    assert hydra_output(f"{tmp_path}/{name}") == expected
    assert stem.parent.is_dir()


def test_hydra_still_takes_a_file_or_a_pattern_for_the_output(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "file").touch()
    for name in ("file", "out.log", "rank%r"):
        assert hydra_output(name) == ["-outfile-pattern", name]
    assert [path.name for path in tmp_path.iterdir()] == ["file"]
    with pytest.raises(ConfigError, match="cannot create the folder file/logs"):
        hydra_output("file/logs")
