"""Batch jobs as far as they can be tested without Slurm: sweeps, shapes, the site's file, scripts, job.sh."""

import math
import os
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
from typer.testing import CliRunner

from hpc_fl.cli import app
from hpc_fl.cluster.slurm import commands as slurm
from hpc_fl.cluster.slurm.allocation import AllocationRequest, resolve_request
from hpc_fl.cluster.slurm.commands import NodeGroup, parse_time_limit
from hpc_fl.cluster.slurm.defaults import ClusterDefaults, read_cluster_defaults
from hpc_fl.cluster.slurm.script import BODY, Work, render
from hpc_fl.cluster.slurm.status import print_progress
from hpc_fl.cluster.slurm.submission import find
from hpc_fl.cluster.slurm.sweep import read_sweep
from hpc_fl.comm.launch.python import module_command
from hpc_fl.config import dump_config, load_config
from hpc_fl.errors import EXIT_CONFIG, EXIT_RESUME, ConfigError

TEMPLATES = sorted((Path(__file__).parents[3] / "slurm").glob("*.sbatch"))


def test_a_sweep_has_each_combination_once() -> None:
    sweep = read_sweep("seed=0..2 exchange.codec='{name: topk, ratio: 0.1}',onebit %4")
    configs = [load_config(None, task.settings) for task in sweep.tasks]
    assert {(config.seed, config.exchange.codec.name) for config in configs} == {
        (seed, codec) for seed in range(3) for codec in ("topk", "onebit")
    }
    assert len(configs) == len({task.label for task in sweep.tasks}) == 6
    odd = read_sweep("data.path=/a/b,'x=y z'").tasks
    assert not any(set("/= ") & set(task.label) for task in odd)
    assert sweep.at_once == 4


def test_a_sweep_over_numbers_has_them_as_written() -> None:
    tasks = read_sweep("training.optimizer.weight_decay=1e-4,1e-3").tasks
    optimizers = [load_config(None, task.settings).training.optimizer for task in tasks]
    assert [one.options()["weight_decay"] for one in optimizers] == [1e-4, 1e-3]
    assert tasks[0].label == "training.optimizer.weight_decay-1e-4"


@pytest.mark.parametrize("text", ["", "a", "a=", "a=4..0", "a=0 a=1", "a=0,0", "a='0", "%3", "a=[", "a=1 %0"])
def test_an_invalid_sweep_is_refused(text: str) -> None:
    with pytest.raises(ConfigError, match=r"^--array: "):
        read_sweep(text)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("90", 5400),
        ("1:30", 90),
        ("2:00:00", 7200),
        ("1-0", 86400),
        ("1-2:03:04", 93784),
        *((text, math.inf) for text in ("infinite", "UNLIMITED", "-1", "0", "0:00")),
        ("x", None),
    ],
)
def test_times_are_read_as_slurm_reads_them(text: str, expected: float | None) -> None:
    assert parse_time_limit(text) == expected


CLUSTER = [
    NodeGroup("cpu", True, 4, 8, 0, "infinite"),
    NodeGroup("mixed", False, 2, 8, 4, "1:00:00"),
    NodeGroup("mixed", False, 2, 64, 0, "1:00:00"),
]


@pytest.mark.parametrize(
    ("request_", "words"),
    [
        (AllocationRequest(partition="gpu"), "--partition: got 'gpu', expected one of cpu, mixed"),
        (AllocationRequest(nodes=5), "5 nodes with 1 CPUs and 0 GPUs"),
        (AllocationRequest(ntasks_per_node=3, cpus_per_task=3, partition="cpu"), "with 9 CPUs"),
        (AllocationRequest(gpus_per_node=5), "5 GPUs"),
        (
            AllocationRequest(nodes=3, gpus_per_node=4, partition="mixed"),
            "2 with 8 CPUs and 4 GPUs in partition mixed",
        ),
        (AllocationRequest(ntasks_per_node=64, gpus_per_node=4, partition="mixed"), "64 CPUs and 4 GPUs"),
        (AllocationRequest(time="61", partition="mixed"), "mixed allows 1:00:00"),
        (AllocationRequest(time="soon"), "--time: got 'soon'"),
    ],
)
def test_a_request_beyond_the_cluster_is_refused(request_: AllocationRequest, words: str) -> None:
    with pytest.raises(ConfigError) as caught:
        request_.check(CLUSTER)
    assert words in str(caught.value)


def test_a_request_within_the_cluster_is_accepted() -> None:
    AllocationRequest(nodes=4, ntasks_per_node=8, time="9-0").check(CLUSTER)
    AllocationRequest(nodes=4, ntasks_per_node=8, partition="mixed", time="60").check(CLUSTER)
    AllocationRequest(nodes=2, gpus_per_node=4, partition="mixed,cpu", time="9-0").check(CLUSTER)


def test_cluster_defaults_expand_environment_variables(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "slurm.yaml"
    assert read_cluster_defaults(file) == ClusterDefaults()
    monkeypatch.setenv("PROJECT", "p1")
    monkeypatch.setenv("EMPTY", "")
    file.write_text("account: $PROJECT\nsbatch: {mem: 4G, exclusive: true}\nprolog: ['echo $HOME']\n")
    assert read_cluster_defaults(file) == ClusterDefaults(
        account="p1", sbatch={"mem": "4G", "exclusive": True}, prolog=("echo $HOME",)
    )
    for text, words in {
        "qos: $NOT_SET_HERE": "qos: got '$NOT_SET_HERE', but $NOT_SET_HERE is not set",
        "qos: $EMPTY": "qos: got '$EMPTY', but $EMPTY is not set, or empty",
        "modules: gcc/13": "modules: got 'gcc/13', expected a list: [gcc/13]",
        "acount: x": "acount: unknown key",
        "- x": "got a list",
    }.items():
        file.write_text(text)
        with pytest.raises(ConfigError) as caught:
            read_cluster_defaults(file)
        (line,) = str(caught.value).splitlines()
        assert line.startswith(f"{file}: {words}")


def test_a_value_cannot_inject_a_script_line(tmp_path: Path) -> None:
    for value in ("a\n#SBATCH --exclusive", "a\rb"):
        with pytest.raises(ConfigError, match="one line"):
            render(AllocationRequest(), ClusterDefaults(sbatch={"comment": value}), "x", tmp_path)


def test_the_script_quotes_special_characters_in_folders(tmp_path: Path) -> None:
    folder = tmp_path / "it's $HOME; `x` 100%"
    for tasks, run in (((), folder), (("0-seed-0", "1-seed-1"), folder / "1-seed-1")):
        run.mkdir(parents=True)
        script = render(AllocationRequest(), ClusterDefaults(), "x", folder, Work(tasks=tasks)).replace(
            shlex.quote(str(BODY)), "/dev/stdin"
        )
        done = subprocess.run(
            ["bash", "-c", script], input='echo "$1"; echo other >>"${run_dir%/1-*}/job.id"',
            env={"SLURM_JOB_ID": "7", "SLURM_ARRAY_TASK_ID": "1"},
            capture_output=True, text=True, check=True,
        )  # fmt: skip
        assert done.stdout == f"{run}/submitted.yaml\n"
        # The job that ended last is the newest, not one that started meanwhile and was refused.
        assert (folder / "job.id").read_text().split()[-3:] == ["7", "other", "7"]


class Desk:
    """A folder to submit from, with small programs in place of Slurm's."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.queue = folder / "queue"
        self.ended = folder / "ended"
        self.jobs({})
        programs = {
            "sinfo": "echo 'main|main*|4|8|0|infinite'",
            "squeue": f"cat {self.queue}",
            "scontrol": "exit 1",
            "sacct": 'printf "$ACCOUNTED"',
            "scancel": f'echo "$*" >>{self.ended}',
            "sbatch": "echo $SAYS >&2; [[ -z $SAYS ]] && echo 12",
        }
        for name, text in programs.items():
            (folder / name).write_text(f"#!/bin/bash\n{text}\n")
            (folder / name).chmod(0o755)

    def jobs(self, states: dict[str, str], run: str = "r") -> None:
        """What Slurm says from now on."""
        script = self.folder / "runs" / run / "job.sbatch"
        lines = [f"{number}|{state}|None|0:01|n1|{script}\n" for number, state in states.items()]
        self.queue.write_text("".join(lines))

    def submit(self, *words: str) -> str:
        """What hpc-fl submit prints, or the error that it ends with."""
        done = CliRunner().invoke(app, ["submit", "--dry-run", *words])
        return str(done.exception) if done.exception else done.stdout


@pytest.fixture
def desk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Desk:
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    return Desk(tmp_path)


def test_cancel_affects_only_the_named_job_or_task(desk: Desk) -> None:
    desk.jobs({"8_0": "RUNNING", "8_1": "PENDING", "8_2": "PENDING", "9": "PENDING", "7": "COMPLETED"})
    for number in ("8_1", "9", "8"):
        slurm.cancel_job(number, now=False)
    slurm.cancel_job("8_0", now=True)
    # With --state=PENDING Slurm 22.05 ends all tasks that wait; to signal a job that waits is an error.
    assert desk.ended.read_text().splitlines() == ["8_1", "9", "8_1 8_2", "--signal=TERM --batch 8_0", "8_0"]
    with pytest.raises(ConfigError, match="job 7 is over already"):
        slurm.cancel_job("7", now=False)


def test_a_suspended_job_cannot_be_cancelled_gracefully(desk: Desk) -> None:
    """It hears no signal, and scancel would wait for it."""
    desk.jobs({"8_0": "RUNNING", "8_1": "SUSPENDED", "8_2": "SIGNALING", "8_3": "REQUEUE_HOLD"})
    with pytest.raises(ConfigError, match=r"job 8_1 is suspended.*hpc-fl cancel --now 8_1"):
        slurm.cancel_job("8", now=False)
    assert desk.ended.read_text().splitlines() == ["8_3", "--signal=TERM --batch 8_0 8_2"]
    slurm.cancel_job("8_1", now=True)
    assert desk.ended.read_text().splitlines()[-1] == "8_1"


@pytest.mark.parametrize(
    "state", ["REQUEUE_HOLD", "SPECIAL_EXIT", "RESV_DEL_HOLD", "STAGE_OUT", "STOPPED", "NEW"]
)
def test_a_folder_is_in_use_until_its_job_reaches_a_final_state(desk: Desk, state: str) -> None:
    desk.jobs({"8": state})
    assert f"in use by job 8 ({state})" in desk.submit("--run-dir=runs/r")
    desk.jobs({"8": "OUT_OF_MEMORY"})
    assert "#SBATCH" in desk.submit("--run-dir=runs/r")


@pytest.mark.usefixtures("desk")
@pytest.mark.parametrize("ranks", [1, 2])
def test_a_submitted_codec_sweep_warns_only_on_one_rank(ranks: int) -> None:
    words = ["--array", "exchange.codec=identity,qtopk", f"--ntasks-per-node={ranks}"]
    done = CliRunner().invoke(app, ["submit", "--dry-run", *words])
    assert "#SBATCH" in done.stdout
    assert ("qtopk repeats the dense run. Add --ntasks-per-node 2" in done.stderr) == (ranks == 1)


def test_a_rejected_submission_restores_the_files(desk: Desk, monkeypatch: pytest.MonkeyPatch) -> None:
    """That it could not start the job now, as where nodes are drained, is no refusal: sbatch queues it."""
    run = desk.folder / "runs" / "r"
    run.mkdir(parents=True)
    (run / "job.sbatch").write_text("# Written by hpc-fl submit. Earlier.")
    monkeypatch.setenv("SAYS", "sbatch: error: no such feature")
    for words in (["--run-dir=runs/r"], []):
        done = CliRunner().invoke(app, ["submit", *words])
        assert str(done.exception) == "Slurm would not take this job: no such feature"
    assert [path.name for path in (desk.folder / "runs").rglob("*")] == ["r", "job.sbatch"]
    assert (run / "job.sbatch").read_text() == "# Written by hpc-fl submit. Earlier."
    dry = CliRunner().invoke(app, ["submit", "--dry-run"])
    assert "could not start this job now: no such feature" in dry.stderr
    assert "#SBATCH" in dry.stdout


def test_a_job_is_found_wherever_its_run_is(desk: Desk) -> None:
    elsewhere = desk.folder / "scratch" / "study"
    for _ in range(2):
        done = CliRunner().invoke(app, ["submit", f"--run-dir={elsewhere}"])
        assert done.stdout.startswith("job 12: "), done.exception
    (elsewhere / "job.id").write_text("12\n13\n")
    for target in ("12", "13", None):
        assert find(target, Path("runs")).folder == elsewhere
    with pytest.raises(ConfigError, match="neither a job"):
        find("14", Path("runs"))


def test_a_run_is_known_by_each_of_its_jobs(desk: Desk, capsys: pytest.CaptureFixture[str]) -> None:
    def shown(target: str) -> list[str]:
        print_progress(find(target, runs))
        return capsys.readouterr().out.splitlines()[1].split()[:2]

    runs = desk.folder / "runs"
    (runs / "r").mkdir(parents=True)
    (runs / "r" / "job.id").write_text("33\n33\n34\n")
    (runs / "r" / "submitted.yaml").write_text("rounds: 5\n")
    desk.jobs({"34": "RUNNING", "33": "RUNNING"})  # the folder's lock will refuse 34
    assert [find(target, runs).number for target in (None, "runs/r", "33", "34")] == ["33", "33", "33", "34"]
    desk.jobs({"34": "FAILED", "33": "RUNNING"})
    assert find("34", runs).number == "34"
    assert shown("34") == shown("runs/r") == ["33", "RUNNING"]
    desk.jobs({"33": "FAILED", "35": "PENDING"})  # by sbatch, and not started: it is not in job.id
    assert [find(target, runs).number for target in ("runs/r", "35")] == ["35", "35"]
    assert shown("33") == ["35", "PENDING"]


def test_a_task_that_never_began_was_cancelled(desk: Desk, capsys: pytest.CaptureFixture[str]) -> None:
    folder = desk.folder / "runs" / "r"
    for name in ("0-a", "1-b"):
        (folder / name).mkdir(parents=True)
        (folder / name / "submitted.yaml").write_text("rounds: 5\n")
    (folder / "job.id").write_text("8\n")
    (folder / "slurm-8_0.out").touch()
    for states, second in (
        ({}, ["8_1", "CANCELLED"]),
        ({"8_0": "FAILED", "9_1": "RUNNING"}, ["9_1", "RUNNING"]),
    ):
        desk.jobs(states)
        print_progress(find("8", folder.parent))
        first = ["8_0", states.get("8_0", "ended")]
        assert [line.split()[:2] for line in capsys.readouterr().out.splitlines()[1:]] == [first, second]
    assert find("runs/r/1-b", folder.parent).number == "9_1"


def test_a_job_of_a_template_is_found_after_slurm_has_forgotten_it(desk: Desk) -> None:
    for name in ("my run", "runs/sweep-9/0", "runs/sweep-9/1", "runs/scaling-10"):
        Path(name).mkdir(parents=True)
    Path("my run/config.yaml").write_text("rounds: 5\n")
    Path("slurm-8.out").write_text(f"hpc-fl job 8: the run's folder is {desk.folder}/my run\n")
    Path("slurm-11.out").write_text("of a script\n")
    for words, rows in (
        (["8"], "8 ended 0 of 5 my run"),
        (["my run"], "8 ended 0 of 5 my run"),
        (["9"], "9_0 ended 0 9_1 ended 1"),
        (["9_1"], "9_1 ended 1"),
        (["runs/scaling-10"], "10 ended scaling-10"),
        ([], "11 ended"),
    ):
        assert CliRunner().invoke(app, ["status", *words]).stdout.partition("\n")[2].split() == rows.split()


def test_following_an_old_job_gives_the_accounted_exit_code(desk: Desk) -> None:
    (desk.folder / "slurm-8.out").write_text("first\nlast\n")
    codes = {"COMPLETED|0:0": 0, "COMPLETED|0:0\nFAILED|3:0": 3, "CANCELLED by 5|0:0": 1, "TIMEOUT|0:15": 143}
    for accounted, code in codes.items():
        done = CliRunner().invoke(app, ["logs", "-f", "-n1"], env={"ACCOUNTED": accounted})
        assert (done.exit_code, done.stdout) == (code, "last\n")
        assert f"exit code {code}" in done.stderr
    assert "no longer knows its exit code" in str(CliRunner().invoke(app, ["logs", "-f"]).exception)


def test_only_a_job_that_has_written_since_its_start_finishes_its_round(desk: Desk) -> None:
    desk.queue.write_text("8+0|RUNNING|None|9:00|n1|/a\n8+1|RUNNING|None|9:00|n2|/a\n")
    config = Path("runs/job-8/config.yaml")
    config.parent.mkdir(parents=True)
    CliRunner().invoke(app, ["cancel", "8"])
    config.touch()
    assert "--run-dir runs/job-8" in CliRunner().invoke(app, ["cancel", "8"]).stdout
    os.utime(config, (0, 0))  # from before a requeue
    CliRunner().invoke(app, ["cancel", "8"])
    assert desk.ended.read_text().splitlines() == ["8", "--signal=TERM --batch 8", "8"]


@pytest.mark.parametrize(("state", "cancels"), [("RUNNING", True), ("PENDING", False)])
def test_a_stop_before_the_ranks_are_ready_cancels_unless_requeued(
    desk: Desk, state: str, cancels: bool
) -> None:
    Path("scontrol").write_text(
        f"#!/bin/bash\n[[ -e ended ]] && echo JobState=COMPLETING || echo JobState={state}\n"
    )
    rule = "-" * 74
    warning = f"{rule}\na warning\n{rule}\n"
    lost_daemon = (
        "[n1:05115] oob:tcp: send_msg: write failed: Broken pipe (32) [sd = 19]\n"
        "[n1:05115] [prterun-n1-5115@0,0]-[prterun-n1-5115@0,1] prte_oob_tcp_peer_send_handler: unable\n"
    )
    Path("errors").write_text(
        f"{warning}{lost_daemon}{rule}\nprterun noticed\nsignal 10\n{rule}\n\0last words"
    )
    ranks = "cat errors >&2; kill -TERM $PPID; exec sleep 60"
    job = f"SLURM_JOB_ID=7; python=(env); launcher=(bash -c '{ranks}'); source {BODY}"
    done = subprocess.run(["bash", "-c", job], capture_output=True, text=True, check=False, timeout=60)
    assert desk.ended.exists() == cancels
    assert warning in done.stderr
    assert "last words" in done.stderr
    assert "signal 10" not in done.stderr
    assert "oob" not in done.stderr
    assert "\0" not in done.stderr


def test_a_checkout_in_the_working_directory_does_not_hide_the_installation(desk: Desk) -> None:
    (desk.folder / "hpc_fl").mkdir()
    (desk.folder / "hpc_fl/__init__.py").write_text("raise SystemExit('the checkout')")
    job = f'SLURM_JOB_ID=7; python=("$0"); own_ranks=yes; source {BODY} "$@"'
    for command in (module_command(), ["bash", "-c", job, sys.executable]):
        assert subprocess.check_output([*command, "--version"], text=True, timeout=60).startswith("hpc-fl ")
    assert " -P -m hpc_fl train" in CliRunner().invoke(app, ["train", "--dry-run"]).stdout


def test_resume_continues_a_run_or_is_refused(desk: Desk) -> None:
    assert desk.submit("--resume").startswith("--resume: no run in runs; ")
    assert desk.submit("--resume", "--run-dir=runs/typo").startswith("--resume: no run in runs/typo; ")
    run = desk.folder / "runs" / "r" / "0-seed-0"
    for folder in (run, run.parent.with_name("mine-20260101-000000")):
        folder.mkdir(parents=True)
        (folder / "config.yaml").write_text(dump_config(load_config(None, ["name=mine", "seed=0"])))
        (folder / "versions.json").write_text('{"given": []}')
    (run / "submitted.yaml").write_text((run / "config.yaml").read_text())
    assert "run_dir=" + str(desk.folder / "runs" / "mine-20260101-000000") in desk.submit("--resume")
    sweep = ["--resume", "--run-dir=runs/r"]
    assert "--job-name=mine" in desk.submit(*sweep, "--array=seed=0")
    assert "tasks=(0-seed-0 1-seed-1)" in desk.submit(*sweep, "--array=seed=0,1")


def test_ranks_must_be_a_multiple_of_party_ranks(desk: Desk) -> None:
    words = ["parallel.party_ranks=3", "--ntasks-per-node=4"]
    assert "4 ranks on 1 node cannot be divided into parties of 3" in desk.submit(*words)
    assert "--nodes=3" in desk.submit(*words, "--nodes=3")


def test_the_command_line_overrides_cluster_defaults() -> None:
    site = ClusterDefaults(
        partition="a", sbatch={"nodes": 2, "time": "0:07:00", "mem": "4G", "exclusive": True}
    )
    given: dict[str, bool | int | str | None]
    given = {"mem": "8G", "ntasks-per-node": "3", "nodes": 3, "time": None, "partition": "b"}
    request, rest = resolve_request(site, given.items())
    assert request == AllocationRequest(nodes=3, ntasks_per_node=3, time="0:07:00", partition="b")
    assert rest.sbatch == {"mem": "8G", "exclusive": True}
    for wrong in ("ntasks", "nodes"):
        with pytest.raises(ConfigError, match=f"^{wrong}: "):
            resolve_request(site, [(wrong, "2-4")])


@pytest.mark.parametrize("template", TEMPLATES, ids=lambda path: path.name)
def test_templates_are_bash(template: Path) -> None:
    subprocess.run(["bash", "-n", template], check=True, capture_output=True)


@pytest.mark.parametrize(
    ("code", "signal", "trouble", "requeued"),
    [
        (0, "", "", False),
        (1, "", "", False),
        (EXIT_RESUME, "", "", True),
        (EXIT_RESUME, "USR1", "", True),
        (EXIT_RESUME, "TERM", "", False),
        (EXIT_RESUME, "TERM", "preempted", True),
        (143, "", "preempted", True),
        (EXIT_CONFIG, "", "preempted", False),
        (0, "", "preempted", False),
        (0, "", "preempted, mpirun does not say so", True),
        (0, "", "mpirun does not say so", False),
    ],
)
def test_a_job_is_requeued_if_its_run_can_resume(
    tmp_path: Path, code: int, signal: str, trouble: str, requeued: bool
) -> None:
    """With programs in place of Slurm and the ranks; the signal reaches the job, and the ranks from there."""
    wait = "until [[ $asked ]]; do sleep 0.02; done"
    asked = f"trap 'asked=1; echo asked' USR1; kill -$SIGNAL $PPID; {wait};" if signal else ""
    time = "2026-01-01" if "preempted" in trouble else "None"
    silent = "mpirun" in trouble
    programs = {
        "ranks": f'{asked} echo ranks: "$@"; exit {code}',
        "scontrol": f'[[ $1 == show ]] && echo PreemptTime={time} || echo "$@"',
    }
    for name, text in programs.items():
        (tmp_path / name).write_text(f"#!/bin/bash\n{text}\n")
        (tmp_path / name).chmod(0o755)
    env = {
        "PATH": f"{tmp_path}:{os.environ['PATH']}", "SIGNAL": signal,
        "SLURM_JOB_ID": "7", "SLURM_ARRAY_JOB_ID": "6", "SLURM_ARRAY_TASK_ID": "2",
    }  # fmt: skip
    (tmp_path / "config.yaml").touch()
    last = "RoundSkipped" if silent else "RunFinished"
    (tmp_path / "events.jsonl").write_text(f'{{"event": "{last}"}}\n')
    job = f"run_dir={tmp_path}; python=(env python); launcher=(ranks); source {BODY} 'a b.yaml'"
    done = subprocess.run(
        ["bash", "-c", job], env=env, capture_output=True, text=True, check=False, timeout=30
    )
    assert f"env python -P -m hpc_fl train a b.yaml --resume --run-dir {tmp_path}" in done.stdout
    assert ("asked" in done.stdout) == bool(signal), done.stdout
    # The number of the task alone would requeue the whole array.
    assert ("requeue 6_2\n" in done.stdout) == requeued, done.stdout + done.stderr
    assert done.returncode == (0 if requeued else code or int(silent))


def test_ranks_are_restarted_only_after_a_node_failure(tmp_path: Path) -> None:
    """On the other nodes, with as many ranks each; a failure with all nodes alive stays one."""
    programs = {
        "mpirun": 'echo "$@"; [[ $* == *--resume* ]] && echo RunFinished >>events.jsonl && exit; exit 137',
        "python": "",
        "scontrol": "for node in ${ALIVE:+n1 n2 n3}; do [[ $1 == show ]] && echo $node; done",
        "srun": '[[ $ALIVE == *"${*: -2:1}"* ]]',
    }
    for name, text in programs.items():
        (tmp_path / name).write_text(f"#!/bin/bash\n{text}\n")
        (tmp_path / name).chmod(0o755)
    job = f"run_dir=.; python=({tmp_path}/python); source {BODY} a.yaml"
    # Slurm gives mpirun arguments of its own, which have to stay.
    external = {"PRTE_MCA_plm_slurm_args": "--external-launcher"}
    for alive, code in ("--nodelist=n1 --nodelist=n3", 0), ("--nodelist=n1 --nodelist=n2 --nodelist=n3", 137):
        (tmp_path / "events.jsonl").write_text("RoundSkipped\n")
        env = {
            "PATH": f"{tmp_path}:{os.environ['PATH']}", "ALIVE": alive, "SLURM_JOB_ID": "7",
            "SLURM_NTASKS": "6", "SLURM_NNODES": "3", "SLURM_JOB_NODELIST": "n[1-3]", **external,
        }  # fmt: skip
        done = subprocess.run(
            ["bash", "-c", job], env=env, cwd=tmp_path, capture_output=True, text=True, check=False,
            timeout=30,
        )  # fmt: skip
        assert done.returncode == code, done.stdout + done.stderr
        assert (" -n 4 --host n1:2,n3:2 " in done.stdout) == (code == 0)
        assert ("plm_slurm_args --external-launcher --overlap " in done.stdout) == (code == 0)
