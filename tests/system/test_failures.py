"""Failing jobs must end promptly, with the documented exit code, and name the rank and the cause.

The ranks run small scripts without torch, so that they start quickly.
"""

import os
import re
import signal
import subprocess
import sys
import time
from pathlib import Path
from textwrap import dedent, indent

import pytest
from support.jobs import ROOT, finish, start

from hpc_fl.comm.launch.mpirun import environment, mpirun_command

TIME_LIMIT = 120.0
AFTER_FAILURE = 45.0
"""Less than the 60 s for which the ranks of these tests sleep if nothing ends them."""

RANK = """
import glob, os, signal, sys, threading, time
import numpy as np
from hpc_fl.comm.runtime import StopSignals, guard, start
from hpc_fl.errors import ConfigError, DataError

transport = start()
with guard(transport):
    if transport.rank == 0:
        open(__file__ + ".working", "w").close()
    transport.barrier()
    # A rank that died now would fail the barrier of those that have not left it yet.
    open(f"{{__file__}}.{{transport.rank}}.past", "w").close()
    while len(glob.glob(glob.escape(__file__) + ".*.past")) < transport.size:
        time.sleep(0.01)
{body}
"""

UNGUARDED = """
import os, signal, sys, threading, time
import numpy as np
from hpc_fl.comm import runtime, stall_detector

stall_detector.WARN_AFTER = {say_after}
transport = runtime.start()
transport.allreduce(np.zeros(4))
if transport.rank == 0:
    open(__file__ + ".working", "w").close()
{body}
"""

SURVIVORS = f"""
import os, signal, sys
from hpc_fl.comm.runtime import start

transport = start()
open(__file__ + ".working", "w").close()
sys.path.insert(0, {str(ROOT / "tests")!r})
from laws.membership_laws import law_the_others_average_on  # imports torch, which takes its time

law_the_others_average_on(transport, lambda: os.kill(os.getpid(), signal.SIGKILL))
print("AVERAGED", flush=True)
"""

LAUNCHER = (
    "import sys; from hpc_fl.comm.launch.mpirun import launch; "
    "sys.exit(launch({ranks}, {program}, ulfm={ulfm}))"
)


def launch(script: Path, ranks: int, ulfm: bool) -> "subprocess.Popen[str]":
    program = [sys.executable, str(script)]
    return start([sys.executable, "-c", LAUNCHER.format(ranks=ranks, program=program, ulfm=ulfm)])


class Job:
    """The launcher, running `body` on each rank: within guard, or `text` instead."""

    def __init__(
        self, folder: Path, body: str, *, ranks: int = 3, ulfm: bool = False, text: str | None = None
    ) -> None:
        script = folder / "rank.py"
        script.write_text(text or RANK.format(body=indent(dedent(body), "    ")))
        self._working = Path(f"{script}.working")
        self.process = launch(script, ranks, ulfm)
        self.lines: list[str] = []

    def until_working(self) -> None:
        """Wait for the ranks to begin (which a line of output may not tell: an abort can lose it)."""
        deadline = time.monotonic() + TIME_LIMIT
        while not self._working.exists():
            if self.process.poll() is not None or time.monotonic() > deadline:
                pytest.fail(f"never began: {self.end()}")
            time.sleep(0.01)

    def until(self, text: str) -> None:
        """Read the output up to a line that holds `text`."""
        assert self.process.stdout is not None
        for line in self.process.stdout:
            self.lines.append(line)
            if text in line:
                return
        pytest.fail(f"ended without saying {text}:\n{''.join(self.lines)}")

    def end(self, within: float = AFTER_FAILURE) -> tuple[int, str]:
        """The exit code and all output; fails when the job goes on for longer than `within` seconds."""
        code, rest = finish(self.process, within)
        return code, "".join(self.lines) + rest


pytestmark = pytest.mark.usefixtures("mpi")

each_way = pytest.mark.parametrize("ulfm", [False, True], ids=["plain", "ulfm"])
WAIT_FOR_ALL = "\ntransport.allreduce(np.zeros(4))\ntransport.barrier()\ntime.sleep(60)\n"


FAILURES = {
    "exception": (
        "raise ValueError('no such thing')", 1, ["rank 1: Traceback", "rank 1: ValueError: no such thing"]
    ),
    "error": ("raise DataError('no such file; get it')", 1, ["rank 1: DataError: no such file; get it\n"]),
    "configuration": ("raise ConfigError('rounds: 0 given')", 2, ["rank 1: ConfigError: rounds: 0 given\n"]),
    "exit": ("sys.exit(3)", 3, ["rank 1: exited with code 3"]),
    "interrupt": ("raise KeyboardInterrupt", 130, ["rank 1: interrupted"]),
    "thread": (
        "threading.Thread(target=lambda: 1 / 0).start(); time.sleep(60)", 1, ["rank 1: ZeroDivisionError"]
    ),
}  # fmt: skip
PLAIN = ("exception", "error", "interrupt")
"""Also without ULFM, where the rest would be the same code again; errors and exits wait 5 s for agreement."""


@pytest.mark.parametrize(
    ("kind", "ulfm"), [*((kind, True) for kind in FAILURES), *((kind, False) for kind in PLAIN)]
)
def test_a_failing_rank_ends_the_job_and_is_named(tmp_path: Path, kind: str, ulfm: bool) -> None:
    failure, code, said = FAILURES[kind]
    job = Job(tmp_path, f"if transport.rank == 1:\n    {failure}{WAIT_FOR_ALL}", ulfm=ulfm)
    job.until_working()
    got, output = job.end()
    assert got == code, output
    for text in said:
        assert text in output
    on_purpose = any(name in failure for name in ("DataError", "ConfigError"))
    assert not (on_purpose and "Traceback" in output), output


ENDINGS = {
    "exception": ("raise ValueError('no such thing')", "rank 1: ValueError: no such thing\n"),
    "thread": (
        "threading.Thread(target=lambda: 1 / 0).start(); time.sleep(60)", "rank 1: ZeroDivisionError"
    ),
    "exit": ("raise SystemExit(3)", "rank 1 ended, but others wait for it: ranks 0, 2 in "),
    "last line": ("sys.exit()", "rank 1 ended, but others wait for it: ranks 0, 2 in "),
}  # fmt: skip
WAITS = {
    "allreduce": "transport.allreduce(np.zeros(4))",
    "started": "transport.iallreduce(np.zeros(4)).wait()",
    "barrier": "transport.barrier()",
    "next run": "runtime.start()",
    "group": "transport.dup()",
    "message": "transport.recv(np.zeros(4), 1)",
    "exchange": "transport.persistent([(np.zeros(4), 1)], [(np.zeros(4), 1)]).run()",
}
"""What the others wait in; messages are not counted, so that it takes longer to be sure."""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("ending", "wait", "ulfm"),
    [
        *((ending, "allreduce", False) for ending in ENDINGS),
        *(("exit", wait, True) for wait in ("started", "next run", "message")),
        *(
            pytest.param("exit", wait, True, marks=pytest.mark.full_grid)
            for wait in ("allreduce", "barrier", "group", "exchange")
        ),
    ],
)
def test_a_rank_that_ends_outside_guard_ends_the_job(
    tmp_path: Path, ending: str, wait: str, ulfm: bool
) -> None:
    """In a script that trains step by step, or between two runs."""
    ends, said = ENDINGS[ending]
    body = f"if transport.rank == 1:\n    {ends}\n{WAITS[wait]}\ntime.sleep(60)"
    job = Job(tmp_path, "", ulfm=ulfm, text=UNGUARDED.format(say_after=6.0, body=body))
    job.until_working()
    code, output = job.end()
    assert code == 1, output
    assert output.count(said) == 1, output


@pytest.mark.slow
def test_a_rank_may_exit_early_if_no_rank_waits_for_it(tmp_path: Path) -> None:
    """Rank 1 has sent all that others need, and some come for it much later."""
    body = """
if transport.rank == 0:
    time.sleep(9)
data = np.full(4, float(transport.rank))
transport.broadcast(data, 1)
pair = transport.split(int(transport.rank == 1))
if transport.rank != 1:
    pair.allreduce(data)
    assert data[0] == 2
    print("DONE", flush=True)
"""
    job = Job(tmp_path, "", text=UNGUARDED.format(say_after=30.0, body=body))
    code, output = job.end(TIME_LIMIT)
    assert code == 0, output
    assert output.count("DONE") == 2


@pytest.mark.slow
def test_a_long_wait_is_reported_with_the_missing_rank(tmp_path: Path) -> None:
    """Once after a time, once more after twice that; the job goes on when the last one comes."""
    body = """
end = time.monotonic() + 120
while transport.rank == 1 and time.monotonic() < end and not os.path.exists(__file__ + ".come"):
    time.sleep(0.1)
transport.allreduce(np.zeros(4))
"""
    job = Job(tmp_path, "", text=UNGUARDED.format(say_after=7.0, body=body))
    job.until("waiting for")
    job.until("waiting for")
    (tmp_path / "rank.py.come").touch()
    code, output = job.end()
    assert code == 0, output
    assert output.count("waiting for") == 2, output
    assert "ranks 0, 2 in allreduce (rank.py:" in job.lines[-1]
    assert "rank 1 not yet there" in job.lines[-1]


@pytest.mark.parametrize(("ulfm", "said"), [(False, "rank 1"), (True, "rank 1 died")])
def test_a_killed_rank_ends_the_job(tmp_path: Path, ulfm: bool, said: str) -> None:
    job = Job(
        tmp_path,
        f"if transport.rank == 1:\n    os.kill(os.getpid(), signal.SIGKILL){WAIT_FOR_ALL}",
        ulfm=ulfm,
    )
    job.until_working()
    got, output = job.end()
    assert got == (1 if ulfm else 128 + signal.SIGKILL), output
    assert said in output


def test_the_job_fails_if_all_ranks_are_killed(tmp_path: Path) -> None:
    """Under ULFM mpirun then returns 0."""
    job = Job(tmp_path, "time.sleep(0.5 * transport.rank)\nos.kill(os.getpid(), signal.SIGKILL)", ulfm=True)
    job.until_working()
    got, output = job.end()
    assert got == 1, output
    assert "ranks 0, 1, 2 did not exit normally" in output


@pytest.mark.slow
def test_the_launcher_does_not_kill_surviving_ranks(tmp_path: Path) -> None:
    job = Job(
        tmp_path,
        """
        if transport.rank == 1:
            os.kill(os.getpid(), signal.SIGKILL)
        time.sleep(5)  # longer than the launcher waits for absent ranks
        print("ALIVE", *os.listdir(os.environ["HPC_FL_ROLL_FOLDER"]), flush=True)
        """,
        ulfm=True,
    )
    job.until_working()
    got, output = job.end(TIME_LIMIT)
    assert got == 1, output
    assert output.count("ALIVE") == 2
    assert "lost-1" in output  # so that the launcher knows that MPI has told the others
    assert "rank 1 did not exit normally" in output


@pytest.mark.slow
def test_survivors_continue_to_allreduce(tmp_path: Path) -> None:
    job = Job(tmp_path, "", ranks=4, ulfm=True, text=SURVIVORS)
    job.until_working()
    got, output = job.end(2 * TIME_LIMIT)
    assert got == 1, output
    assert output.count("AVERAGED") == 3, output
    assert "rank 1 did not exit normally" in output


def _early(folder: Path, first: str, *, ulfm: bool, ranks: int = 3) -> "subprocess.Popen[str]":
    """A job whose ranks run `first` before they import MPI."""
    script = folder / "early.py"
    script.write_text(
        f"import os, signal, sys, time\nrank = int(os.environ['OMPI_COMM_WORLD_RANK'])\n{first}\n"
        "from hpc_fl.comm.runtime import start\nstart().barrier()\n"
    )
    return launch(script, ranks, ulfm)


@pytest.mark.parametrize(
    ("first", "ulfm", "said"),
    [
        ("if rank == 1: raise ImportError('gone')", False, "ImportError: gone"),
        ("if rank == 1: raise ImportError('gone')", True, "ImportError: gone"),
        ("if rank == 1: os.kill(os.getpid(), signal.SIGKILL)", True, "rank 1 ended before MPI had started"),
    ],
    ids=["plain", "ulfm", "killed-ulfm"],
)
def test_one_rank_fails_before_mpi_has_started(tmp_path: Path, first: str, ulfm: bool, said: str) -> None:
    code, output = finish(_early(tmp_path, first, ulfm=ulfm), TIME_LIMIT)
    # About one time in a thousand mpirun crashes as it ends such a job (Open MPI 5.0.11).
    assert code == 1 or "mpirun itself was ended by signal 11" in output, output
    assert code != 0
    assert said in output
    assert not ulfm or "rank 1 ended before MPI had started on ranks 0, 1, 2" in output


@each_way
def test_a_signal_before_mpi_has_started_ends_the_job(tmp_path: Path, ulfm: bool) -> None:
    process = _early(tmp_path, "print('HERE', flush=True); time.sleep(60)", ulfm=ulfm, ranks=2)
    assert process.stdout is not None
    process.stdout.readline()
    process.send_signal(signal.SIGTERM)
    code, output = finish(process, AFTER_FAILURE)
    assert code == 128 + signal.SIGTERM, output


def _runs(process: int) -> bool:
    """Return whether the process exists and is not a zombie."""
    try:
        return Path(f"/proc/{process}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False


@each_way
def test_ranks_do_not_outlive_a_killed_mpirun(tmp_path: Path, ulfm: bool) -> None:
    job = Job(
        tmp_path,
        """
        transport.barrier()
        print(f"PIDS {os.getppid()} {os.getpid()}.", flush=True)
        time.sleep(60)
        """,
        ranks=2,
        ulfm=ulfm,
    )
    job.until("PIDS")
    job.until("PIDS")
    said = [line.partition("PIDS ")[2].rstrip(".\n").split() for line in job.lines if "PIDS" in line]
    mpirun = int(said[0][0])
    ranks = [int(rank) for _, rank in said]
    os.kill(mpirun, signal.SIGKILL)
    got, output = job.end()
    assert got == 128 + signal.SIGKILL
    assert "mpirun itself was ended by signal 9" in output
    deadline = time.monotonic() + AFTER_FAILURE
    while any(_runs(rank) for rank in ranks):
        assert time.monotonic() < deadline, output
        time.sleep(0.1)


@pytest.mark.wide
@each_way
@pytest.mark.parametrize("signum", [signal.SIGHUP, signal.SIGKILL])
def test_ranks_do_not_outlive_a_killed_launcher(tmp_path: Path, signum: signal.Signals, ulfm: bool) -> None:
    """A closed terminal, or memory that ran out: whoever resumes must find no rank at work."""
    body = """
signal.signal(signal.SIGTERM, lambda *_: None)  # as a run does, which ends its round first
open(f"{__file__}.{os.getpid()}.pid", "w").close()
transport.barrier()
while True:
    time.sleep(0.1)
"""
    job = Job(tmp_path, "", ranks=2, ulfm=ulfm, text=UNGUARDED.format(say_after=30.0, body=body))
    job.until_working()
    deadline = time.monotonic() + TIME_LIMIT
    while len(ranks := [int(file.suffixes[-2][1:]) for file in tmp_path.glob("*.pid")]) < 2:
        assert time.monotonic() < deadline
        time.sleep(0.1)
    job.process.send_signal(signum)
    deadline = time.monotonic() + AFTER_FAILURE
    while left := [rank for rank in ranks if _runs(rank)]:
        if time.monotonic() > deadline:
            for rank in left:  # and with them their launcher
                os.kill(rank, signal.SIGKILL)
            pytest.fail(f"ranks run on without their launcher: {left}")
        time.sleep(0.1)


@pytest.mark.parametrize(
    ("signum", "ulfm"),
    [(signal.SIGTERM, False), (signal.SIGTERM, True), (signal.SIGINT, True), (signal.SIGUSR1, True)],
)
def test_a_signal_at_the_launcher_asks_the_ranks_to_stop(
    tmp_path: Path, signum: signal.Signals, ulfm: bool
) -> None:
    job = Job(
        tmp_path,
        """
        with StopSignals() as stop:
            transport.barrier()
            if transport.rank == 0:
                print("READY", flush=True)
            stopped = np.zeros(1)
            while not stopped[0]:
                stopped[0] = stop.requested is not None
                transport.allreduce(stopped, "max")
                time.sleep(0.01)
        print("reason:", stop.requested, flush=True)
        transport.barrier()
        sys.exit(75)
        """,
        ranks=2,
        ulfm=ulfm,
    )
    job.until("READY")
    job.process.send_signal(signum)
    got, output = job.end()
    assert got == 75, output
    assert "rank 0: " not in output
    assert set(re.findall(r"SIG[A-Z]+1?", output)) == {signum.name}, output


@each_way
def test_a_second_interrupt_kills_the_job(tmp_path: Path, ulfm: bool) -> None:
    job = Job(
        tmp_path,
        """
        with StopSignals():
            transport.barrier()
            print("READY", flush=True)
            while True:
                time.sleep(0.1)
        """,
        ranks=2,
        ulfm=ulfm,
    )
    job.until("READY")
    job.until("READY")
    job.process.send_signal(signal.SIGINT)
    time.sleep(0.5)
    assert job.process.poll() is None
    job.process.send_signal(signal.SIGINT)
    got, output = job.end()
    assert got not in (0, 75), output


@each_way
def test_a_successful_job_exits_with_zero(tmp_path: Path, ulfm: bool) -> None:
    got, output = Job(tmp_path, "transport.barrier()", ulfm=ulfm).end(TIME_LIMIT)
    assert got == 0, output


@pytest.mark.slow
@pytest.mark.parametrize("program", ["from hpc_fl.cli import main; main()", None], ids=["start", "guard"])
def test_an_error_on_all_ranks_is_printed_once(tmp_path: Path, program: str | None) -> None:
    """By rank 0, whatever rank leaves first, and without the launcher's report."""
    script = tmp_path / "rank.py"
    script.write_text(program or RANK.format(body="    raise ConfigError('strategy.name: nonsense')"))
    command = mpirun_command(3, [sys.executable, str(script), "train", "strategy=nonsense"])
    for _ in range(3):
        done = subprocess.run(
            command, check=False, stdin=subprocess.DEVNULL, capture_output=True, text=True,
            timeout=TIME_LIMIT, env=environment() | {"PYTHONPATH": str(ROOT)},
        )  # fmt: skip
        assert done.returncode == 2
        assert done.stderr.count("strategy.name: ") == 1, done.stderr


@pytest.mark.slow
def test_agreements_are_right_beside_a_busy_stall_detector(tmp_path: Path) -> None:
    """Two threads inside Open MPI's agreement corrupt about one value in 300."""
    body = 'print("AGREED", {transport.agree(0x55555555) for _ in range(3000)})'
    text = UNGUARDED.format(say_after="30.0; stall_detector.CHECK_INTERVAL = 1e-5", body=body)
    code, output = Job(tmp_path, "", ulfm=True, text=text).end(TIME_LIMIT)
    assert code == 0, output
    assert output.count(f"AGREED {{{0x55555555}}}") == 3, output
