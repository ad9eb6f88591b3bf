"""When a job requeues, for a stop in each phase of its script. Small programs play Slurm and ``train``."""

import os
import sys
from pathlib import Path

import pytest
from support.jobs import ROOT, finish, start

from hpc_fl.cluster.slurm.script import BODY

PROGRAMS = {
    "scontrol": """
        [[ $1 != requeue ]] || exec touch "requeued-$2"
        format="+${SLURM_TIME_FORMAT:-%FT%T}" preempted=None
        [[ ! -e preempted ]] || preempted=$(date "$format")
        echo "JobState=${STATE:-RUNNING} EndTime=$(date -d "$(<left) sec" "$format") PreemptTime=$preempted"
    """,
    "scancel": "",
    "sleep": "exec /bin/sleep 0.3",
    # Only a group's own id shows its steps.
    "squeue": "[[ ! -e hidden ]] || exit 0; echo 7.batch; [[ -e ended || $* != *7,8 ]] || echo 8.0",
    "srun": "exec env --default-signal=USR1 python mine.py",
    "torchrun": "",
    "mpirun": '"$@"; exit 0',  # as after Slurm has killed its ranks
}
STEPS = """\
import os, signal, sys, time
from pathlib import Path

def send(name, left=120):
    Path("left").write_text(str(left))
    os.kill(int(os.environ["BATCH"]), getattr(signal, name))

def warn(left=120):
    "Have the job warned, and return once its signal has taken effect here."
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
    send("SIGUSR1", left)
    while not signal.sigpending():
        time.sleep(0.01)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGUSR1])

def train(folder="run", rounds=2):
    from hpc_fl.comm.launch.job_notes import job_asks_to_stop, note_phase, note_run
    note_run(Path(folder).resolve())
    metrics = Path(folder, "metrics.jsonl")
    metrics.parent.mkdir(exist_ok=True)
    assert "--resume" in sys.argv or not metrics.exists()
    done = int(metrics.read_text()[10:-2]) if metrics.exists() else 0
    done = min(rounds, done + 1) if job_asks_to_stop() else rounds
    metrics.write_text('{"round": %d}\\n' % done)
    note_phase("returned" if done == rounds else "stopped")
    if done < rounds:
        sys.exit()

def handle(action): signal.signal(signal.SIGUSR1, lambda *_: action())
def preempt(): Path("preempted").touch()
def die(): os.kill(os.getpid(), signal.SIGKILL)
def hang():
    while not Path("requeued-6_2").exists():
        time.sleep(0.01)
    die()
"""
REQUEUED = "requeued"
NOTES = "os.environ['HPC_FL_JOB_NOTES'] = str(Path('run/.job').resolve())"
GROUPS = {"SLURM_HET_SIZE": "2", "SLURM_JOB_ID_HET_GROUP_0": "7", "SLURM_JOB_ID_HET_GROUP_1": "8"}


@pytest.fixture
def run_job(tmp_path: Path):
    """Return a function that starts a job once, and returns its exit code or REQUEUED, and its output."""
    for name, text in PROGRAMS.items():
        (tmp_path / name).write_text(f"#!/bin/bash\n{text}\n")
        (tmp_path / name).chmod(0o755)
    slurm = {
        "SLURM_JOB_ID": "7", "SLURM_ARRAY_JOB_ID": "6", "SLURM_ARRAY_TASK_ID": "2", "SLURM_NTASKS": "1",
        "SLURM_NNODES": "1", "SLURM_JOB_NODELIST": "n1", "SLURM_TIME_FORMAT": "%a %T",
        "PATH": f"{tmp_path}:{Path(sys.executable).parent}:{os.environ['PATH']}", "VIRTUAL_ENV": "",
    }  # fmt: skip

    def run(steps, body=BODY, launcher="env", python="python", **variables):
        for name in ("requeued-6_2", "preempted", "saved"):
            (tmp_path / name).unlink(missing_ok=True)
        (tmp_path / "left").write_text("3600")
        (tmp_path / "mine.py").write_text(f"{STEPS}{steps}\nPath('saved').touch()\n")
        job = f"export BATCH=$$; run_dir=run python=({python}) launcher=({launcher}); source {body} mine.py"
        code, output = finish(start(["bash", "-c", job], tmp_path, **slurm, **variables))
        ending = REQUEUED if (tmp_path / "requeued-6_2").exists() else code
        assert (tmp_path / "saved").exists() == (ending == 0), output
        return ending, output

    return run


@pytest.mark.parametrize(
    ("steps", "endings", "message"),
    [
        ("warn(); train()", [REQUEUED, 0], ""),
        ("warn(5); hang()", [1], "loading the model and the data does not fit"),
        ("train(); warn()", [0], ""),
        ("train(); warn(5); hang()", [REQUEUED, 1], "work after train does not fit"),
        ("train('a'); warn(); train('b', 4)", [REQUEUED, REQUEUED, REQUEUED, 0], ""),
        ("handle(lambda: print('my handler')); train(); warn()", [0], "my handler"),
        ("handle(sys.exit); warn()", [REQUEUED, 1], "stopped twice"),
        ("handle(sys.exit); warn(86400)", [REQUEUED, REQUEUED], "by hand"),
        ("preempt(); warn(5); hang()", [REQUEUED], "preempted"),
        ("train(); preempt(); sys.exit()", [REQUEUED], "preempted"),
        ("train(); warn(); sys.exit(3)", [3], ""),
        ("send('SIGTERM'); hang()", [143], "before the ranks were ready"),
        ("train(); send('SIGTERM'); hang()", [143], "30 s to end"),
    ],
)
def test_a_job_completes_only_with_its_whole_script(run_job, steps, endings, message):
    for expected in endings:
        ending, output = run_job(steps)
        assert ending == expected, output
    assert not message or output.count(message) == 1, output


def test_a_script_that_is_killed_after_train_is_requeued_although_mpirun_succeeds(run_job):
    assert run_job("train(); preempt(); die()", launcher="mpirun")[0] == REQUEUED


def test_a_script_that_finishes_while_slurm_delivers_the_warning_completes(run_job):
    assert run_job("train()", STATE="SIGNALING")[0] == 0


def test_a_crash_before_the_ranks_have_met_ends_the_job_under_srun(run_job):
    report = "print('srun: error: n1: task 1: Exited with exit code 1', file=sys.stderr)"
    assert run_job(f"{report}; hang()", launcher="srun")[0] == 143


@pytest.mark.every_case
@pytest.mark.parametrize(
    ("steps", "expected"),
    [
        ("time.sleep(1); train(); Path('saved').touch()", 0),
        ("print('srun: error: n1: task 1: Exited with exit code 1', file=sys.stderr)", 137),
        ("train(); print('srun: error: n1: task 0: Illegal instruction', file=sys.stderr)", 137),
        ("pass", 1),
    ],
    ids=["finished", "crashed", "crashed after train", "unfinished"],
)
def test_a_heterogeneous_job_ends_an_srun_that_outlives_its_tasks(run_job, steps, expected):
    hangs = "signal.signal(signal.SIGTERM, signal.SIG_IGN)"
    steps = f"{NOTES}; {hangs}; {steps}; Path('ended').touch(); hang()"
    ending, output = run_job(steps, launcher="srun", **GROUPS)
    assert (ending, output.count("srun hangs")) == (expected, 1), output


@pytest.mark.every_case
@pytest.mark.parametrize(
    ("steps", "variables", "expected"),
    [
        ("Path('hidden').touch(); time.sleep(1.5); train()", GROUPS, 0),
        ("train(); send('SIGWINCH'); time.sleep(0.5)", GROUPS, 0),
        ("train(); send('SIGWINCH'); time.sleep(0.5)", {}, 0),
        ("train(); handle(lambda: None); warn(5); hang()", GROUPS, REQUEUED),
    ],
    ids=["hidden partition", "resized terminal", "resized terminal of a plain job", "time limit"],
)
def test_the_watch_of_srun_leaves_a_job_with_tasks_alone(run_job, steps, variables, expected):
    ending, output = run_job(f"{NOTES}; {steps}", launcher="srun", **variables)
    assert (ending, "srun hangs" in output) == (expected, False), output


def test_a_script_survives_the_warning_in_a_container_that_resets_signals(run_job):
    assert run_job("train(); warn()", python="env --default-signal=USR1 python")[0] == 0


@pytest.mark.parametrize("template", ["ddp", "parties"])
@pytest.mark.parametrize(
    ("steps", "restarts", "expected"),
    [
        ("preempt(); die()", 20, REQUEUED),
        ("preempt(); sys.exit()", 0, REQUEUED),
        ("send('SIGUSR1'); hang()", 0, REQUEUED),
        ("send('SIGUSR1', 86400); hang()", 20, REQUEUED),
        ("sys.exit(75)", 20, 1),
        ("die()", 0, 137),
        ("send('SIGTERM'); hang()", 0, 143),
    ],
)
def test_templates_for_own_scripts_follow_the_rule(run_job, template, steps, restarts, expected):
    ending, output = run_job(steps, ROOT / f"slurm/{template}.sbatch", SLURM_RESTART_COUNT=str(restarts))
    assert ending == expected, output


def _end_job(steps: str, code: int = 143, config: str = "") -> tuple[int | str, str]:
    """End a job that started at 1000 and may run until 9000. The steps change Slurm's record of it."""
    job = f"""
        set -euo pipefail
        scontrol() {{
            case $2 in
            job) echo "JobState=$state Reason=$why Requeue=$requeue Restarts=$count TimeLimit=02:13:20"
                 echo "StartTime=1000 EndTime=$ends PreemptTime=$preempt Partition=p" ;;
            config) echo "{config}" ;;
            partition) echo "GraceTime=600" ;;
            esac
        }}
        exec() {{ exit 99; }}
        SLURM_JOB_ID=7 state=RUNNING why=None requeue=1 count=0 ends=9000 preempt=None
        source {Path(BODY).with_name("requeue.sh")}
        {steps}
        end_job {code} true
    """
    ending, output = finish(start(["bash", "-c", job]))
    return REQUEUED if ending == 99 else ending, output


@pytest.mark.parametrize("version", ["21.08.8", "22.05.8", "25.11.0"])
@pytest.mark.parametrize("preemption", ["partition_prio", "qos"])
@pytest.mark.parametrize("user_signal", [False, True])
def test_only_an_end_before_that_of_the_grace_time_is_a_cancellation(version, preemption, user_signal):
    """The records follow _job_check_grace_internal in Slurm's preempt.c, and job_signal in job_mgr.c."""
    config = f"PreemptType = preempt/{preemption}\nSLURM_VERSION           = {version}"
    resets = version >= "22.05"

    def ending(began: int, preempt_time: int, end: int) -> int | str:
        steps = f"preempt={began} ends={min(began + 600, 9000)}; {'note_usr1;' * user_signal}"
        steps += f"state=COMPLETING preempt={preempt_time} ends={end}; note_term"
        ending, output = _end_job(steps, config=config)
        assert ("preempted, so" if ending == REQUEUED else "cancelled during the grace time") in output
        return ending

    for began, over in ((1000, 1600), (5000, 5600), (8900, 9000)):  # The time limit cuts the last one short.
        for tick in (0, 1):
            assert ending(began, over if resets else began, over + tick) == REQUEUED
    knows_grace = user_signal or preemption == "partition_prio"
    assert ending(5000, 5000, 5002) == (143 if knows_grace or resets else REQUEUED)
    assert ending(1100, 1100, 1100) == (143 if knows_grace else REQUEUED)


@pytest.mark.parametrize(
    ("steps", "code", "reason"),
    [
        ("", 2, "a wrong configuration"),
        ("", 137, "failed with exit code 137"),
        ("note_term", 75, "cancelled, so"),
        ("state=CANCELLED", 143, "cancelled, so"),
        ("state=COMPLETING why=TimeLimit; note_term", 143, "the time limit came"),
        ("state=COMPLETING count=1; note_term", 143, "Slurm has already requeued"),
        ("SLURM_RESTART_COUNT=1 count=1; note_term", 143, "cancelled, so"),
        ("requeue=0 preempt=5000; note_term", 75, "Requeue=0"),
    ],
)
def test_a_job_that_does_not_requeue_says_why(steps, code, reason):
    ending, output = _end_job(steps, code)
    assert ending == code, output
    (line,) = output.splitlines()
    assert reason in line
