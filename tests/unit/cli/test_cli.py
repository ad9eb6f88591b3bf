"""The output and the exit codes of the command line. Multi-rank runs are tested in tests/system."""

import os
import subprocess
import sys
from importlib.metadata import version
from pathlib import Path

import pytest

from hpc_fl.comm.launch.mpirun import find_mpirun, open_mpi_major, ulfm_obstacle

ROOT = Path(__file__).parents[3]


def hpc_fl(*words: str, cwd: Path) -> "subprocess.CompletedProcess[str]":
    env = {k: v for k, v in os.environ.items() if not k.startswith(("OMPI_", "PMIX_", "SLURM_"))}
    return subprocess.run(
        [sys.executable, "-m", "hpc_fl", *words],
        cwd=cwd,
        env=env | {"PYTHONPATH": str(ROOT), "COLUMNS": "200"},
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )


def test_help_names_every_command(tmp_path: Path) -> None:
    done = hpc_fl("--help", cwd=tmp_path)
    assert done.returncode == 0
    assert all(
        name in done.stdout
        for name in ("train", "doctor", "report", "export", "data", "plan", "config", "bench")
    )


def test_version_flag_prints_the_version(tmp_path: Path) -> None:
    done = hpc_fl("--version", cwd=tmp_path)
    assert (done.returncode, done.stdout) == (0, f"hpc-fl {version('hpc_fl')}\n")


def test_starting_needs_no_torch() -> None:
    """The launcher, --help and the check of a configuration must not wait for torch."""
    modules = "hpc_fl.cli, hpc_fl.config, hpc_fl.comm.launch.mpirun"
    program = f"import sys, {modules}; sys.exit('torch' in sys.modules or 'numpy' in sys.modules)"
    done = subprocess.run([sys.executable, "-c", program], cwd=ROOT, timeout=60, check=False)
    assert done.returncode == 0


@pytest.mark.parametrize("launch", [[], ["-n", "4"]])
def test_a_mistake_is_one_line_and_exit_code_2(tmp_path: Path, launch: list[str]) -> None:
    done = hpc_fl("train", *launch, "training.optimzer.lr=0.1", cwd=tmp_path)
    assert done.returncode == 2
    assert done.stdout == ""
    assert len(done.stderr.splitlines()) == 1
    assert "training.optimzer" in done.stderr
    assert "'optimizer'" in done.stderr
    assert not list(tmp_path.iterdir()), "nothing was started"


def test_second_configuration_file_is_rejected(tmp_path: Path) -> None:
    done = hpc_fl("train", "a.yaml", "b.yaml", cwd=tmp_path)
    assert done.returncode == 2
    assert "b.yaml" in done.stderr


def test_a_dry_run_prints_configuration_and_command(tmp_path: Path) -> None:
    done = hpc_fl("train", "-n", "3", "--dry-run", "rounds=7", "--run-dir", "here", cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    assert "rounds: 7" in done.stdout
    assert "mpirun -n 3" in done.stdout
    assert ("--with-ft ulfm" in done.stdout) == (ulfm_obstacle(open_mpi_major(find_mpirun())) is None)
    assert done.stdout.rstrip().endswith("train rounds=7 --run-dir here")
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("choice", ["--no-ulfm", "comm.transport=horovod", "cohort.first=2"])
def test_ulfm_can_be_disabled(choice: str, tmp_path: Path) -> None:
    without = hpc_fl("train", "-n", "3", "--dry-run", choice, cwd=tmp_path).stdout
    assert "mpirun -n 3" in without
    assert "--with-ft" not in without


def test_no_ulfm_requires_n(tmp_path: Path) -> None:
    alone = hpc_fl("train", "--no-ulfm", cwd=tmp_path)
    assert alone.returncode == 2
    assert "--no-ulfm" in alone.stderr


@pytest.mark.slow
def test_a_rank_that_fails_before_mpi_leaves_its_message_with_the_launcher(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HPC_FL_REPORT_FILE", str(tmp_path / "report"))
    for _ in range(2):  # the second rank has nothing to add
        done = hpc_fl("train", "rounds=0", cwd=tmp_path)
        assert (done.returncode, done.stderr) == (2, "")
    code, message = (tmp_path / "report").read_text().splitlines()
    assert code == "2"
    assert message.startswith("hpc-fl: rounds: ")


@pytest.mark.slow
def test_the_resolved_configuration_can_be_used_again(tmp_path: Path) -> None:
    first = hpc_fl("config", "rounds=7", "strategy=fedyogi", cwd=tmp_path)
    (tmp_path / "run.yaml").write_text(first.stdout)
    again = hpc_fl("config", "run.yaml", cwd=tmp_path)
    assert again.stdout == first.stdout
    assert "name: fedyogi" in first.stdout


@pytest.mark.usefixtures("forked")
@pytest.mark.slow
def test_data_draws_the_partition(tmp_path: Path) -> None:
    done = hpc_fl("data", "parties=4", "-o", "labels.png", cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    assert (tmp_path / "labels.png").stat().st_size > 1000
    assert "labels.png" in done.stdout


@pytest.mark.usefixtures("forked")
@pytest.mark.slow
def test_plan_shows_the_stages(tmp_path: Path) -> None:
    done = hpc_fl("plan", "model=mlp", "parallel.stages=2", "parallel.trace=true", cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    assert "2 stages, 4 micro-batches, 1f1b" in done.stdout
    assert "device 1  " in done.stdout
    assert "a dot is waiting" in done.stdout
    assert "in one piece" in done.stdout


@pytest.mark.usefixtures("forked")
@pytest.mark.slow
def test_plan_shows_the_stages_of_a_split_without_a_trace(tmp_path: Path) -> None:
    done = hpc_fl("plan", "model=mlp", "parallel.stages=2", cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    assert "2 stages without a trace" in done.stdout


def test_a_resume_from_the_folder_may_choose_the_other_split(tmp_path: Path) -> None:
    from hpc_fl.cli.app import load
    from hpc_fl.engine.resumed_config import config_for_resume
    from hpc_fl.engine.rundir import RunDir
    from hpc_fl.engine.session import train

    settings = [
        "model=mlp",
        "rounds=1",
        "parallel.stages=2",
        "parallel.trace=true",
        "training.steps=1",
        "telemetry.report=false",
    ]
    train(load(settings), run_dir=tmp_path)
    kept, changed = (
        config_for_resume(RunDir(tmp_path), load(words, tmp_path)).parallel
        for words in ([], ["parallel.trace=false"])
    )
    assert (kept.trace, kept.microbatches) == (True, 4)
    assert (changed.trace, changed.microbatches) == (False, None)


@pytest.mark.parametrize("words", [("report", "nowhere"), ("train", "--resume", "name=never-ran")])
def test_error_names_the_missing_run(tmp_path: Path, words: tuple[str, ...]) -> None:
    done = hpc_fl(*words, cwd=tmp_path)
    assert done.returncode in (1, 2)
    assert len(done.stderr.splitlines()) == 1
    assert words[-1].removeprefix("name=") in done.stderr


def test_a_run_is_not_resumed_with_the_default_configuration(tmp_path: Path) -> None:
    """Nor is an older run taken in its place; no rank is started."""
    (tmp_path / "runs" / "mine-20260101-000000" / "checkpoints").mkdir(parents=True)
    done = hpc_fl("train", "-n", "2", "--resume", cwd=tmp_path)
    assert done.returncode == 2
    assert "mine-20260101-000000/config.yaml: cannot be read" in done.stderr
    assert len(done.stderr.splitlines()) == 1


def test_an_unknown_benchmark_is_named(tmp_path: Path) -> None:
    done = hpc_fl("bench", "round", cwd=tmp_path)
    assert done.returncode == 2
    assert "kernels" in done.stderr
    assert "python -m benchmarks round" in done.stderr
