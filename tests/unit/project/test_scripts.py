"""What scripts/setup.sh leaves, and what the batch template says before anything has started."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]


def test_a_script_beside_the_checkout_finds_the_package(tmp_path: Path) -> None:
    """And not the checkout's folder, which has the package's name."""
    (tmp_path / "hpc_fl").symlink_to(ROOT)
    (tmp_path / "mine.py").write_text("import hpc_fl; print(hpc_fl.from_arrays.__name__)")
    env = {k: v for k, v in os.environ.items() if k != "PYTHONPATH"}
    done = subprocess.run(
        [sys.executable, "mine.py"],
        cwd=tmp_path, env=env, capture_output=True, text=True, check=False, timeout=120,
    )  # fmt: skip
    assert done.stdout == "from_arrays\n", done.stderr


def test_a_job_before_the_installation_says_so(tmp_path: Path) -> None:
    (tmp_path / "hpc_fl").symlink_to(ROOT / "hpc_fl")
    env = {"PATH": "/usr/bin:/bin", "SLURM_JOB_ID": "7", "SLURM_NTASKS": "4"}
    done = subprocess.run(
        ["bash", str(ROOT / "slurm/train.sbatch")],
        cwd=tmp_path, env=env, capture_output=True, text=True, check=False, timeout=60,
    )  # fmt: skip
    assert done.returncode == 2
    (line,) = done.stderr.splitlines()
    assert "activate your environment, then submit again" in line
    assert "python3 has no hpc_fl" in line


@pytest.mark.parametrize(("cuda", "extras"), [("13.2", "all,gpu"), ("12.8", "all,gpu12"), ("None", "all")])
def test_the_set_up_adds_cupy_once_the_machine_has_a_gpu(tmp_path: Path, cuda: str, extras: str) -> None:
    """Small programs play Python, with its pip, and nvidia-smi."""
    for folder in ("scripts", "kernels/cpu", ".venv/bin"):
        (tmp_path / folder).mkdir(parents=True)
    for file in ("scripts/setup.sh", "pyproject.toml", "constraints.txt", "setup.py"):
        shutil.copy(ROOT / file, tmp_path / file)
    for file in ("kernels/cpu/kernel.cpp", "gpus"):
        (tmp_path / file).touch()
    programs = {
        "python": f'case "$*" in *torch.version*) echo {cuda};; *purelib*) echo .;; esac',
        "nvidia-smi": "cat gpus",
    }
    for name, text in programs.items():
        (tmp_path / ".venv/bin" / name).write_text(f"#!/bin/sh\n{text}\n")
        (tmp_path / ".venv/bin" / name).chmod(0o755)

    def set_up() -> str:
        env = {"PATH": f"{tmp_path}/.venv/bin:/usr/bin:/bin"}
        command = ["bash", tmp_path / "scripts/setup.sh"]
        return subprocess.run(command, env=env, capture_output=True, text=True, check=True, timeout=60).stderr

    assert "pip install .[all]" in set_up()
    (tmp_path / "gpus").write_text("GPU 0: NVIDIA H200 (UUID: GPU-1)\n")
    assert f"pip install .[{extras}]" in set_up()
    assert not set_up()
