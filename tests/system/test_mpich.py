"""The features that ask most of MPI, under MPICH."""

import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
from support.jobs import PYTEST, ROOT, run
from system.small_run import SMALL
from system.test_mpirun import files_of

from hpc_fl.comm.launch.horovodrun import extract_horovodrun_options

TIME_LIMIT = 120.0
FILES = ("tests/parallel/test_transport.py", *files_of("window", "pairwise", "training"))
LAWS = (
    "((test_transport or test_window) and test_law and not (limit or staged or many))"
    " or unknown_error or do_not_fit or ask_each_other or pairs_average or agree_bit_for_bit"
)

pytestmark = [pytest.mark.mpich, pytest.mark.usefixtures("forked")]


@pytest.fixture(scope="module")
def mpich(need: Callable[[object, str], None]) -> Path:
    """The folder with MPICH, installed where it is missing."""
    done = subprocess.run(
        ["bash", str(ROOT / "scripts" / "install_mpich.sh")],
        capture_output=True, text=True, check=False, timeout=TIME_LIMIT,
    )  # fmt: skip
    need(done.returncode == 0, f"MPICH: {done.stderr.strip()}")
    return Path(done.stdout.strip())


def under(mpich: Path, *program: str) -> str:
    """Run Python with these arguments on two MPICH ranks, assert success, and return the output."""
    command = [str(mpich / "bin" / "mpiexec"), "-n", "2", sys.executable, *program]
    code, output = run(command, seconds=TIME_LIMIT, MPI4PY_LIBMPI=str(mpich / "lib" / "libmpi.so.12"))
    assert code == 0, output
    return output


def test_transport_and_window_properties_hold_under_mpich(mpich: Path) -> None:
    output = under(mpich, *PYTEST, *FILES, "-k", LAWS)
    assert output.count(" passed") == 2, output


def test_cohort_first_works_under_mpich(mpich: Path, tmp_path: Path) -> None:
    """They are counted in a window."""
    output = under(mpich, "-m", "hpc_fl", "train", *SMALL, "cohort.first=3", "rounds=2", f"runs={tmp_path}")
    assert "transport   MPICH" in output
    assert "completed, 2 rounds" in output


def test_fedasync_with_a_server_rank_works_under_mpich(mpich: Path, tmp_path: Path) -> None:
    """A thread trains while the ranks meet."""
    settings = "strategy=fedasync", "comm.servers=1", "exchange.codec=onebit", "rounds=6"
    output = under(mpich, "-m", "hpc_fl", "train", *SMALL, *settings, f"runs={tmp_path}")
    assert "completed, 6 rounds" in output


def test_each_ranks_output_is_written_into_an_existing_folder(mpich: Path, tmp_path: Path) -> None:
    logs = tmp_path / "100% logs"
    logs.mkdir()
    given, _ = extract_horovodrun_options(["--output-filename", str(logs)], ())
    program = "sh", "-c", "echo stdout $PMI_RANK; echo stderr $PMI_RANK >&2"
    command = [str(mpich / "bin" / "mpiexec"), "-n", "2", *given.for_hydra(), *program]
    code, output = run(command, seconds=TIME_LIMIT)
    assert code == 0, output
    for rank in range(2):
        for stream in ("stdout", "stderr"):
            assert (logs / f"rank.{rank}.{stream}").read_text() == f"{stream} {rank}\n"
