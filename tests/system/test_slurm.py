"""Batch jobs under a real Slurm of four nodes: submitted, interrupted, requeued, ended, refused."""

import csv
import json
import os
import re
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from support import instruction_example, tutorial
from support.grids import thinned
from support.jobs import finish, free_ports, start
from system.slurm_cluster import SlurmCluster, has_pmix, why_not
from system.small_run import SMALL

from hpc_fl.comm.launch.mpirun import find_mpirun
from hpc_fl.core.telemetry import read_jsonl
from hpc_fl.errors import EXIT_CONFIG, EXIT_RESUME

ROOT = Path(__file__).parents[2]
TEMPLATES = sorted((ROOT / "slurm").glob("*.sbatch"))
LIMIT = 180.0
QUICK = [*SMALL, "evaluate.parties=false"]
SLOW = [*QUICK, "training.loss=slow:loss", "comm.threads=1", "checkpoint.every=2", "evaluate.every=1000"]
"""Rounds that take longer and longer, but no processor, until there is a file "hurry": none ends before."""
ROUNDS = 40
LOSS = """\
import itertools
import time
from pathlib import Path
from torch.nn.functional import cross_entropy

calls = itertools.count()

def loss(outputs, targets):
    if not Path("hurry").exists():
        time.sleep(0.02 * next(calls))
    return cross_entropy(outputs, targets, reduction="none")
"""
PAUSE = """\
import os, pathlib, time

def pause(phase):
    pathlib.Path(phase).touch()
    while not os.path.exists(f"{phase}-over"):
        time.sleep(0.1)

pause("loading")
"""
STUCK = """\
import time
from pathlib import Path

def local(model, batches, context):
    while context.round == 3 and not Path("hurry").exists():
        Path("stuck").touch()
        time.sleep(0.1)
    for parameter in model.parameters():
        parameter.data.mul_(0.9).add_(0.01 * (context.round + context.party))
"""
"""A local function whose fourth round lasts until there is a file "hurry"."""
WORKERS = """\
import time
from pathlib import Path
from torch.utils.data import DataLoader

def collate(rounds):
    Path(f"loading-{rounds[0]}").touch()
    while not Path(f"stopped-{rounds[0]}").exists():
        time.sleep(0.1)
    return rounds

def local(model, batches, context):
    list(DataLoader([context.round], num_workers=1, collate_fn=collate))
    next(model.parameters()).data.add_(0.01)
"""
"""A local function whose DataLoader's worker takes until there is a file "stopped-ROUND"."""
LOOPBACK_STORE = """\
import os, socket
import torch.distributed.run
if os.environ["SLURM_PROCID"] == "0":
    address = "127.0.0.1", int(os.environ["MASTER_PORT"])
    server = torch.distributed.TCPStore(
        *address, is_master=True, wait_for_workers=False, multi_tenant=True,
        master_listen_fd=socket.create_server(address).detach(),
    )
"""
"""Keeps torch's store from listening on every address, as tests/support/loopback_torchrun.py explains."""
EXAMPLES = ROOT / "docs" / "examples"

pytestmark = [pytest.mark.root, pytest.mark.usefixtures("mpi")]


@pytest.fixture(scope="module")
def cluster(
    need: Callable[[object, str], None], tmp_path_factory: pytest.TempPathFactory, request
) -> Iterator[SlurmCluster]:
    request.getfixturevalue("forked")  # Jobs get the environment that the cluster starts with.
    reason = why_not()
    need(not reason, reason)
    folder = tmp_path_factory.mktemp("slurm")
    for parent in (folder, *folder.parents[:3]):  # pytest's own, whether it runs in several processes or not
        if not parent.stat().st_mode & 0o001:
            parent.chmod(0o755)
    with SlurmCluster(folder, nodes=4) as running:
        yield running


class Desk:
    """A folder to submit from, which to the templates looks like the checkout."""

    def __init__(self, cluster: SlurmCluster, folder: Path) -> None:
        self.cluster = cluster
        self.folder = folder
        (folder / ".venv").symlink_to(sys.prefix)
        (folder / "hpc_fl").symlink_to(ROOT / "hpc_fl")
        (folder / "slow.py").write_text(LOSS)

    def set_defaults(self, **defaults: object) -> None:
        """Write the slurm.yaml of this desk."""
        (self.folder / "settings" / "hpc_fl").mkdir(parents=True)
        (self.folder / "settings" / "hpc_fl" / "slurm.yaml").write_text(json.dumps(defaults))

    def sbatch(self, *words: str) -> "Job":
        """A job by hand; its run is where the templates put it."""
        number = self.cluster.call("sbatch", "--parsable", *words, folder=self.folder)
        return Job(self, number, self.folder / "runs" / f"job-{number}")

    def template(self, name: str, *words: str) -> "Job":
        """A job by a template; options of sbatch first."""
        options = [word for word in words if word.startswith("-")]
        return self.sbatch(*options, str(ROOT / "slurm" / name), *(w for w in words if w not in options))

    def hpc_fl(self, *words: str) -> "subprocess.CompletedProcess[str]":
        """The command line, on the login node."""
        return subprocess.run(
            [sys.executable, "-m", "hpc_fl", *words], cwd=self.folder,
            env={**self.cluster.environment, "XDG_CONFIG_HOME": str(self.folder / "settings")},
            capture_output=True, text=True, check=False, timeout=LIMIT,
        )  # fmt: skip

    def submit(self, *words: str) -> "Job":
        """A job by hpc-fl submit."""
        done = self.hpc_fl("submit", *words)
        assert done.returncode == 0, done.stderr
        job, _, folder = done.stdout.splitlines()[0].partition(", in ")
        return Job(self, job.split()[1].rstrip(":"), self.folder / folder)


class Job:
    """A batch job and its run's folder."""

    def __init__(self, desk: Desk, number: str, run: Path) -> None:
        self.desk = desk
        self.cluster = desk.cluster
        self.number = number
        self.run = run

    @property
    def output(self) -> str:
        files = [*self.desk.folder.glob("slurm-*.out"), *self.run.glob("slurm-*.out")]
        return "\n".join(file.read_text(errors="replace") for file in files)

    def rounds(self) -> list[int]:
        file = self.run / "metrics.jsonl"
        return [record["round"] for record in read_jsonl(file)] if file.exists() else []

    def reach(self, round_: int) -> None:
        """Waits until that round is over."""
        self.until(lambda: len(self.rounds()) >= round_, f"round {round_} not reached")

    def until(self, holds: Callable[[], bool], otherwise: str) -> None:
        """Waits until it holds; fails with the logs."""
        end = time.monotonic() + LIMIT
        while not holds():
            assert time.monotonic() < end, f"{otherwise}:\n{self.output}\n{self.cluster.logs()}"
            time.sleep(0.1)

    def ended(self) -> tuple[str, str]:
        """State and exit code (code:signal) when it is over."""
        over = "COMPLETED", "FAILED", "CANCELLED", "TIMEOUT", "NODE_FAIL"
        job = self.cluster.wait(self.number, *over, within=LIMIT)
        return job["JobState"], job["ExitCode"]

    def reach_time_limit(self) -> None:
        """Let the job end in 12 s and warn it, which Slurm does only every 30 s."""
        self.cluster.call("scontrol", "update", f"JobId={self.number}", "EndTime=now+12")
        self.cluster.call("scancel", "--batch", "--signal=USR1", self.number)

    def requeued(self) -> None:
        """Wait until it is back in the queue, and let it start again with a long limit."""
        self.until(lambda: self.cluster.job(self.number)["Restarts"] != "0", "not requeued")
        self.cluster.call("scontrol", "update", f"JobId={self.number}", "TimeLimit=10")

    def assert_no_crash_report(self) -> None:
        for noise in ("\0", "prterun", "--debug-daemons", "signal 10", "ctrl-c"):
            assert noise not in self.output, self.output

    def goes_on(self, whole: "Job") -> None:
        """Asserts that it is requeued, and ends with the bits of `whole`, which was not."""
        self.until(lambda: self.cluster.job(self.number)["Restarts"] != "0", "not requeued")
        (self.desk.folder / "hurry").touch()
        assert self.ended() == ("COMPLETED", "0:0"), self.output
        assert self.rounds() == list(range(1, ROUNDS + 1))
        assert self.output.count("5 parties on 2 ranks") > 1
        assert whole.ended() == ("COMPLETED", "0:0"), whole.output
        assert (self.run / "model.safetensors").read_bytes() == (whole.run / "model.safetensors").read_bytes()


@pytest.fixture(scope="module")
def new_desk(cluster: SlurmCluster, tmp_path_factory: pytest.TempPathFactory) -> Callable[[], Desk]:
    return lambda: Desk(cluster, tmp_path_factory.mktemp("desk"))


@pytest.fixture
def desk(new_desk: Callable[[], Desk]) -> Desk:
    return new_desk()


@pytest.fixture(scope="module", autouse=True)
def runs(new_desk: Callable[[], Desk]) -> dict[str, Job]:
    """The same run four times, side by side: three are to be interrupted."""
    words = [*SLOW, f"rounds={ROUNDS}"]
    two = "--ntasks-per-node=2"
    # Slurm looks every 30 s: the signal comes 50 to 80 s after the start, when slow machines have begun, too.
    limited = ["--nodes=2", "--time=2", "--sbatch=signal=B:USR1@40", "--sbatch=nodelist=n1,n2"]
    found = {
        "limited": new_desk().submit(*words, *limited),
        "preempted": new_desk().template("preemptible.sbatch", "-pshared", "-wn3", two, *words),
        "crashed": new_desk().template("train.sbatch", "-wn4", two, *words),
        "whole": new_desk().template("train.sbatch", "-wn1", two, *words),
    }
    (found["whole"].desk.folder / "hurry").touch()
    return found


def test_a_node_that_dies_costs_the_rounds_since_the_checkpoint(
    cluster: SlurmCluster, runs: dict[str, Job]
) -> None:
    runs["crashed"].reach(3)
    cluster.cut_power("n4")
    # Slurm may take minutes to see that a node is gone, and forgives a young job that its node has lost it.
    cluster.call("scontrol", "update", "nodename=n4", "state=down", "reason=power")
    cluster.start("n4")
    runs["crashed"].goes_on(runs["whole"])
    assert "rounds      3 to" in runs["crashed"].output


def test_a_run_continues_on_the_surviving_nodes(cluster: SlurmCluster, desk: Desk) -> None:
    nodes = ["--sbatch=no-kill", "--sbatch=nodelist=n3,n4", "--nodes=2", "--ntasks-per-node=2"]
    job = desk.submit(*SLOW, "checkpoint.every=1", f"rounds={ROUNDS}", *nodes)
    job.reach(3)
    cluster.cut_power("n4")
    job.until(lambda: "1 of 2 nodes are left" in job.output, "the loss was not noticed")
    cluster.start("n4")
    (desk.folder / "hurry").touch()
    assert job.ended() == ("COMPLETED", "0:0"), job.output
    assert cluster.job(job.number)["Restarts"] == "0"
    assert job.rounds() == list(range(1, ROUNDS + 1))
    assert "5 parties on 4 ranks" in job.output
    assert "5 parties on 2 ranks" in job.output


def test_an_elastic_job_loses_a_node_and_repeats_no_round(cluster: SlurmCluster, desk: Desk) -> None:
    nodes = ["--nodes=3", "--sbatch=nodelist=n1,n2,n4"]
    job = desk.submit(*SLOW, "checkpoint.every=1000", f"rounds={ROUNDS}", *nodes, "--elastic")
    job.reach(3)
    committed = read_jsonl(job.run / "metrics.jsonl")[:-1]
    cluster.cut_power("n4")
    job.until(lambda: "continuing with 2 ranks" in job.output, "the loss was not noticed")
    cluster.start("n4")
    (desk.folder / "hurry").touch()
    assert job.ended() == ("COMPLETED", "0:0"), job.output
    assert cluster.job(job.number)["Restarts"] == "0"
    records = read_jsonl(job.run / "metrics.jsonl")
    assert job.rounds() == list(range(1, ROUNDS + 1))
    assert records[: len(committed)] == committed
    assert (len(records[0]["members"]), records[-1]["members"]) == (3, records[0]["members"][:2])
    (recovery,) = [record["recovery"] for record in records if "recovery" in record]
    assert (recovery["source"], recovery["lost_rounds"]) == ("memory", 0)


def test_a_job_that_is_preempted_is_requeued(desk: Desk, runs: dict[str, Job]) -> None:
    """Slurm ends the ranks at once here."""
    runs["preempted"].reach(1)
    desk.sbatch("-purgent", "-wn3", "--nodes=1", "--ntasks=3", "--wrap=true")
    runs["preempted"].goes_on(runs["whole"])
    runs["preempted"].assert_no_crash_report()
    assert f"{ROUNDS} of {ROUNDS}" in runs["preempted"].desk.hpc_fl("status").stdout


def test_submitted_on_four_nodes_and_ended_after_a_round(desk: Desk) -> None:
    job = desk.submit(*SLOW, "rounds=1000", "--nodes=4", "--time=5", "--run-dir=runs/it's 100%")
    job.reach(1)
    status = desk.hpc_fl("status", job.number).stdout
    assert "RUNNING" in status
    assert "of 1000" in status
    assert "in use by job" in desk.hpc_fl("submit", *SLOW, f"--run-dir={job.run}").stderr
    assert "to resume later: sbatch 'runs/it" in desk.hpc_fl("cancel", job.number).stdout
    assert job.ended() == ("FAILED", f"{EXIT_RESUME}:0"), job.output
    assert desk.cluster.job(job.number)["Requeue"] == "0"  # Not even a preemption brings it back.
    assert (job.run / "checkpoints" / f"round-{job.rounds()[-1]:08d}").is_dir()
    assert "5 parties on 4 ranks" in job.output
    assert "stopped by SIGTERM" in desk.hpc_fl("logs", str(job.run)).stdout
    job.assert_no_crash_report()


def test_a_dataloaders_workers_outlive_the_warning_and_a_cancellation(desk: Desk) -> None:
    (desk.folder / "workers.py").write_text(WORKERS)
    fresh_ranks = "--export=ALL,HPC_FL_FORK_SERVER="  # A fork's children would not belong to the job.
    words = [*QUICK, "training.local=workers:local", "rounds=5", "--ntasks-per-node=1", fresh_ranks]
    job = desk.template("train.sbatch", *words)
    stops = (
        lambda: desk.cluster.call("scancel", "--batch", "--signal=USR1", job.number),
        lambda: desk.hpc_fl("cancel", job.number),
    )
    for round_, stop in enumerate(stops):
        job.until((desk.folder / f"loading-{round_}").exists, "no worker has started")
        stop()
        job.until(lambda n=round_: job.output.count("asking the ranks to stop") > n, "no stop")
        time.sleep(1)  # Nothing shows when a blocked signal has arrived.
        (desk.folder / f"stopped-{round_}").touch()
        job.until((job.run / "checkpoints" / f"round-{round_ + 1:08d}").is_dir, "no checkpoint")
    assert job.ended() == ("FAILED", f"{EXIT_RESUME}:0"), job.output


def test_the_tutorials_job_requeues_itself_and_then_trains_further(desk: Desk) -> None:
    tutorial.save_files(desk.folder, combined=True)
    submit, logs, extend = tutorial.commands("A Slurm job that resumes")
    job = desk.submit(*submit[2:], "training.loss=slow:loss", "training.steps=1", "parallel.microbatches=1")
    job.reach(1)
    desk.cluster.call("scancel", "--batch", "--signal=USR1", job.number)  # the warning of the time limit
    job.until(lambda: desk.cluster.job(job.number)["Restarts"] != "0", "not requeued")
    (desk.folder / "hurry").touch()
    followed = desk.hpc_fl(*logs[1:])
    assert followed.returncode == 0, followed.stdout + followed.stderr
    assert job.ended() == ("COMPLETED", "0:0"), job.output
    first, resumed = map(int, re.findall(r"rounds {2,}(\d+) to 20", job.output))
    assert first == 1 < resumed
    longer = desk.submit(*extend[2:])
    assert longer.ended() == ("COMPLETED", "0:0"), longer.output
    assert longer.rounds() == list(range(1, 31))
    assert "4 parties on 4 ranks" in longer.output


def test_a_round_that_outlasts_the_job_is_requeued_once_and_then_fails(new_desk: Callable[[], Desk]) -> None:
    words = [*QUICK, "training.local=stuck:local", "checkpoint.seconds=0", "rounds=6", "--ntasks-per-node=2"]
    desks = {name: new_desk() for name in ("whole", "slow", "endless")}
    for desk in desks.values():
        (desk.folder / "stuck.py").write_text(STUCK)
    (desks["whole"].folder / "hurry").touch()
    whole, slow, endless = (desk.template("train.sbatch", *words) for desk in desks.values())
    for job in (slow, endless):
        job.until((job.desk.folder / "stuck").exists, "the fourth round has not begun")
        job.reach_time_limit()
    for job in (slow, endless):
        job.requeued()
    (slow.desk.folder / "hurry").touch()
    endless.until(lambda: "rounds      4 to 6" in endless.output, "it has not resumed")
    endless.reach_time_limit()

    assert whole.ended() == slow.ended() == ("COMPLETED", "0:0"), slow.output
    assert "rounds      4 to 6" in slow.output
    assert slow.rounds() == list(range(1, 7))
    assert (slow.run / "model.safetensors").read_bytes() == (whole.run / "model.safetensors").read_bytes()
    slow.assert_no_crash_report()
    assert endless.ended() == ("FAILED", "1:0"), endless.output
    assert "round 4 does not fit into the time limit" in endless.output


def test_the_language_example_is_warned_while_it_loads_and_saves_and_keeps_its_adapter(desk: Desk) -> None:
    script = instruction_example.SCRIPT.read_text()
    saves = "    result.model.save_pretrained"
    (desk.folder / "tune.py").write_text(PAUSE + script.replace(saves, f"    pause('saving')\n{saves}"))
    words = ["--ntasks-per-node=1", "--time=10", str(ROOT / "slurm" / "train.sbatch"), "tune.py"]
    words += [*instruction_example.prepare(desk.folder), "rounds=2"]
    job = desk.sbatch(*words)
    for warnings, phase in enumerate(("loading", "saving"), 1):
        job.until((desk.folder / phase).exists, f"the script is not {phase}")
        assert not (job.run / "adapter" / "README.md").exists()  # Only the script's own saving writes it.
        desk.cluster.call("scancel", "--batch", "--signal=USR1", job.number)
        job.until(lambda n=warnings: job.output.count("asking the ranks to stop") == n, "no warning")
        time.sleep(1)  # Nothing shows when an ignored signal has arrived.
        (desk.folder / f"{phase}-over").touch()
    assert "SIGUSR1 stopped the run after round 1 of 2" in job.output
    whole = desk.sbatch(*words)
    assert job.ended() == whole.ended() == ("COMPLETED", "0:0"), job.output
    assert desk.cluster.job(job.number)["Restarts"] == "1"
    first, second = ((one.run / "adapter" / "adapter_model.safetensors").read_bytes() for one in (job, whole))
    assert first == second


def test_a_job_that_is_cancelled_at_once_leaves_its_checkpoint(desk: Desk) -> None:
    job = desk.submit(*SLOW, "checkpoint.every=1", "rounds=1000")
    job.reach(2)
    assert desk.hpc_fl("cancel", "--now", job.number).returncode == 0
    assert job.ended()[0] == "CANCELLED"
    assert (job.run / "checkpoints" / "round-00000001").is_dir()
    assert "requeues" not in job.output
    job.assert_no_crash_report()


def test_a_job_is_cancelled_while_its_ranks_start(desk: Desk) -> None:
    desk.set_defaults(python="sh -c 'echo importing; exec sleep 600'", launcher=str(find_mpirun()))
    job = desk.submit(*QUICK)
    job.until(lambda: "importing" in job.output, "no rank has started")
    assert "is cancelled" in desk.hpc_fl("cancel", job.number).stdout
    assert job.ended()[0] == "CANCELLED"
    job.assert_no_crash_report()


def test_logs_wait_for_a_job_and_follow_it_through_a_requeue_to_its_exit_code(desk: Desk) -> None:
    script = '[ -e ran ] && echo second && exit 3; touch ran; echo first; scontrol requeue "$SLURM_JOB_ID"'
    job = desk.sbatch("--hold", "--open-mode=append", "--output=my log", f"--wrap={script}")
    logs = start([sys.executable, "-m", "hpc_fl", "logs", "-f"], desk.folder, **desk.cluster.environment)
    waiting = logs.stdout.readline()
    desk.cluster.call("scontrol", "release", job.number)
    code, output = finish(logs, LIMIT)
    assert f"job {job.number} is pending" in waiting
    assert (code, output.count("first\n"), output.count("second\n")) == (3, 1, 1), output


def test_logs_do_not_follow_an_older_job_after_a_rejected_submit(desk: Desk) -> None:
    older = desk.sbatch("--wrap=echo older")
    assert desk.hpc_fl("submit", "--partition=gpu").returncode == EXIT_CONFIG
    logs = desk.hpc_fl("logs", "-f")
    assert (logs.returncode, logs.stdout) == (EXIT_CONFIG, "")
    assert f"hpc-fl logs {older.number}" in " ".join(logs.stderr.split())
    desk.sbatch("--wrap=echo newer")
    assert "newer" in desk.hpc_fl("logs", "-f").stdout


def _exports(environment: Path | str = sys.prefix) -> str:
    """Return the option of sbatch that activates an environment and keeps torch on loopback."""
    return f"--export=ALL,VIRTUAL_ENV={environment},GLOO_SOCKET_IFNAME=lo,MASTER_PORT={free_ports(1)[0]}"


def _submit_ddp(desk: Desk, option: str, *arguments: str) -> Job:
    torchrun = desk.folder / "bin" / "torchrun"
    torchrun.parent.mkdir()
    torchrun.write_text(f"#!{sys.executable}\n{LOOPBACK_STORE}torch.distributed.run.main()\n")
    torchrun.chmod(0o755)
    return desk.sbatch(_exports(desk.folder), *option.split(), str(ROOT / "slurm/ddp.sbatch"), *arguments)


def test_a_ddp_script_trains_under_torchrun_across_nodes(desk: Desk) -> None:
    job = _submit_ddp(desk, "--nodes=2", str(EXAMPLES / "ddp/train.py"), "--steps", "10")
    assert job.ended() == ("COMPLETED", "0:0"), job.output
    logs = desk.hpc_fl("logs", "-f")
    assert logs.returncode == 0, logs.stderr
    ((sent, dense),) = re.findall(r"sent (\d+) of (\d+) bytes", logs.stdout)
    assert 0 < int(sent) < int(dense) / 2


@pytest.mark.parametrize("option", ["--gpus-per-node=2", "--ntasks-per-node=2 --gpus-per-task=1"])
def test_torchrun_starts_a_rank_for_each_gpu(desk: Desk, option: str) -> None:
    show = 'echo "rank $RANK of $WORLD_SIZE on node $SLURM_NODEID sees $CUDA_VISIBLE_DEVICES."'
    job = _submit_ddp(desk, option, "--no-python", "sh", "-c", show)
    assert job.ended() == ("COMPLETED", "0:0"), job.output
    for rank in range(4):
        assert f"rank {rank} of 4 on node {rank // 2} sees 0,1." in job.output


def test_the_manuals_lines_run_a_ddp_script_with_srun_alone(desk: Desk) -> None:
    lines = (ROOT / "docs/cluster/slurm.md").read_text().split("```sh\n")[-1].partition("```")[0]
    script = (EXAMPLES / "ddp/train.py").read_text().replace("default=120", "default=10")
    (desk.folder / "train.py").write_text(LOOPBACK_STORE + script)
    job = desk.sbatch("--nodes=2", _exports(), f'--wrap=PATH="$VIRTUAL_ENV/bin:$PATH"\n{lines}')
    assert job.ended() == ("COMPLETED", "0:0"), job.output
    assert len(re.findall(r"sent [1-9]\d* of", job.output)) == 1


def test_parties_of_two_ranks_requeue_before_the_time_limit_and_resume(desk: Desk) -> None:
    script = (EXAMPLES / "llama_parties.py").read_text()
    pause = "    while federation.rounds == 1 and not complete:\n        __import__('time').sleep(0.1)\n"
    (desk.folder / "train.py").write_text(script.replace("\nfederation.close", f"{pause}federation.close"))
    template = str(ROOT / "slurm/parties.sbatch")
    job = desk.sbatch(_exports(), "--ntasks-per-node=2", template, "train.py", "--rounds=2")
    job.until(lambda: job.output.count("round 1, party") == 2, "no first round")
    job.reach_time_limit()
    job.requeued()
    assert job.ended() == ("COMPLETED", "0:0"), job.output
    assert "so the job requeues" in job.output
    assert sorted(re.findall(r"round (\d), party (\d)", job.output)) == [
        *map(tuple, ("10", "11", "20", "21"))
    ]


def test_a_horovod_script_trains_across_nodes(desk: Desk) -> None:
    (desk.folder / "hpc_fl").unlink()  # It needs no checkout.
    job = desk.template("horovod.sbatch", _exports(), str(EXAMPLES / "horovod/simple.py"))
    assert job.ended() == ("COMPLETED", "0:0"), job.output
    assert "y = 3.00 x + -2.00, found by 2 ranks" in job.output


def test_preempted_scripts_start_again(desk: Desk) -> None:
    script = (
        "import os, time\nprint('begun', flush=True)\n'SLURM_RESTART_COUNT' in os.environ or time.sleep(600)"
    )
    (desk.folder / "train.py").write_text(script)
    options = "-pshared -wn3 --nodes=1"
    ddp = _submit_ddp(desk, options, "train.py")
    horovod = desk.template("horovod.sbatch", _exports(), *options.split(), "train.py")
    ddp.until(lambda: ddp.output.count("begun") == 2, "the scripts have not begun")
    desk.sbatch("-purgent", "-wn3", "--nodes=1", "--ntasks=4", "--wrap=true")
    assert ddp.ended() == horovod.ended() == ("COMPLETED", "0:0"), ddp.output
    assert ddp.output.count("begun") == 4
    assert "--debug-daemons" not in ddp.output


def test_a_sweep_has_a_run_for_each_combination(desk: Desk) -> None:
    job = desk.submit(*QUICK, "rounds=1", "--array=seed=3,4 %2")
    job.cluster.wait(f"{job.number}_0", "COMPLETED", within=LIMIT)
    job.cluster.wait(f"{job.number}_1", "COMPLETED", within=LIMIT)
    for number, seed in enumerate((3, 4)):
        kept = (job.run / f"{number}-seed-{seed}" / "config.yaml").read_text()
        assert f"\nseed: {seed}\n" in kept
    assert desk.hpc_fl("status").stdout.count("1 of 1") == 2
    further = desk.submit("--resume", f"--run-dir={job.run}", "--array=seed=4,5")
    job.cluster.wait(f"{further.number}_0", "COMPLETED", within=LIMIT)
    assert (job.run / "2-seed-5" / "model.safetensors").exists()
    assert desk.hpc_fl("status", str(job.run)).stdout.count("1 of 1") == 3


def test_a_submitted_script_without_options_resumes_after_a_requeue(desk: Desk) -> None:
    (desk.folder / "mine.py").write_text(
        "import sys, hpc_fl\nhpc_fl.train(hpc_fl.load_config(None, sys.argv[1:]))\n"
    )
    job = desk.submit("--ntasks-per-node=2", "--time=10", "mine.py", *SLOW, f"rounds={ROUNDS}")
    job.reach(1)
    desk.cluster.call("scancel", "--batch", "--signal=USR1", job.number)
    job.requeued()
    (desk.folder / "hurry").touch()
    assert job.ended() == ("COMPLETED", "0:0"), job.output
    assert job.rounds() == list(range(1, ROUNDS + 1))
    assert f"{ROUNDS} of {ROUNDS}" in desk.hpc_fl("status", job.number).stdout


def test_a_scripts_array_runs_in_its_working_folder_with_its_options_as_given(desk: Desk) -> None:
    work = desk.folder / "my work"
    work.mkdir()
    (work / "mine.py").write_text('echo "$SLURM_ARRAY_TASK_ID" >"$HPC_FL_JOB_NOTES.task"\n')
    desk.set_defaults(launcher="env", python="bash")
    comment = "a\\b'c\"#d"
    job = desk.submit(
        "--sbatch=arr=2-4:2", "--sbatch=chdir=my work", f"--sbatch=comment={comment}", "mine.py"
    )
    for task in "24":
        record = job.cluster.wait(f"{job.number}_{task}", "COMPLETED", "FAILED", within=LIMIT)
        assert record["Comment"] == comment
        assert (job.run / task / ".job.task").read_text() == f"{task}\n"


def test_a_job_that_an_arrays_task_submits_with_sbatch_has_its_own_id(desk: Desk) -> None:
    (desk.folder / "job.sh").write_text(
        '#!/bin/bash\nsource hpc_fl/cluster/slurm/requeue.sh\necho "$job_id $SLURM_JOB_ID" >ids\n'
    )
    job = desk.sbatch("--array=3", "--wrap=sbatch job.sh")
    ids = desk.folder / "ids"
    job.until(lambda: ids.exists() and ids.stat().st_size > 0, "the second job has not run")
    assert len(set(ids.read_text().split())) == 1


def test_a_task_that_waits_is_cancelled_alone(desk: Desk) -> None:
    job = desk.submit(*QUICK, "--array=seed=0..2", "--sbatch=hold")
    assert desk.hpc_fl("cancel", f"{job.number}_1").returncode == 0
    status = desk.hpc_fl("status", job.number).stdout
    assert (status.count("PENDING"), status.count("CANCELLED")) == (2, 1)
    assert desk.hpc_fl("cancel", job.number).returncode == 0
    assert desk.hpc_fl("status", job.number).stdout.count("CANCELLED") == 3


def test_a_rank_that_is_killed_ends_the_job_and_is_named(desk: Desk) -> None:
    job = desk.template("train.sbatch", "--nodes=2", "--ntasks-per-node=1", *SLOW, "rounds=1000")
    job.reach(1)
    os.kill(_rank_of(job, "1"), signal.SIGKILL)
    state, code = job.ended()
    assert state == "FAILED", job.output
    assert code != "0:0"
    assert "rank 1" in job.output
    assert "signal 9" in job.output


def test_a_wrong_configuration_ends_the_job_with_one_line(desk: Desk) -> None:
    job = desk.template("train.sbatch", "--ntasks-per-node=2", *SMALL, "rouns=3")
    assert job.ended() == ("FAILED", f"{EXIT_CONFIG}:0"), job.output
    (line,) = [line for line in job.output.splitlines() if line.startswith("hpc-fl: ")]
    assert "rouns" in line
    assert "rounds" in line


def test_ranks_started_by_n_use_the_allocation(desk: Desk) -> None:
    words = [*QUICK, "rounds=2", "--run-dir", "runs/mine"]
    command = shlex.join([sys.executable, "-m", "hpc_fl", "train", "-n", "2", *words])
    job = desk.sbatch("--nodes=2", "--wrap", command)
    assert job.ended() == ("COMPLETED", "0:0"), job.output
    assert "5 parties on 2 ranks" in job.output


def test_ranks_can_be_started_in_a_shell_on_a_node(desk: Desk) -> None:
    """As in `srun --pty bash`: a step of one task."""
    words = [*QUICK, "rounds=2", "--run-dir", "runs/mine"]
    command = shlex.join([sys.executable, "-m", "hpc_fl", "train", "-n", "2", *words])
    job = desk.sbatch("--ntasks=1", "--cpus-per-task=2", "--wrap", f"srun --mpi=none {command} </dev/null")
    assert job.ended() == ("COMPLETED", "0:0"), job.output
    assert "5 parties on 2 ranks" in job.output


def test_a_job_waits_for_nodes_that_are_drained(desk: Desk) -> None:
    cluster = desk.cluster
    cluster.call("scontrol", "update", "nodename=n2", "state=drain", "reason=repair")
    try:
        job = desk.submit(*QUICK, "--sbatch=nodelist=n2")
        assert cluster.job(job.number)["JobState"] == "PENDING"
        assert "PENDING" in desk.hpc_fl("status", job.number).stdout
    finally:
        cluster.call("scontrol", "update", "nodename=n2", "state=resume")
    assert desk.hpc_fl("cancel", "--now", job.number).returncode == 0


def test_srun_without_pmix_is_refused(desk: Desk) -> None:
    """Each process would be rank 0 of 1: without PMIx."""
    command = shlex.join([sys.executable, "-m", "hpc_fl", "train", *QUICK, "rounds=2"])
    # An open stdin makes srun wait for what nobody types.
    job = desk.sbatch("--ntasks=2", "--wrap", f"srun --mpi=none -n 2 {command} </dev/null")
    assert job.ended() == ("FAILED", f"{EXIT_CONFIG}:0"), job.output
    assert "srun started 2 ranks" in job.output
    assert not (desk.folder / "runs").exists()


def test_a_heterogeneous_job_forms_one_mpi_world(desk: Desk, need: Callable[[object, str], None]) -> None:
    need(has_pmix(), "Slurm's PMIx: apt-get install libpmix-dev")
    job = desk.template("hetjob.sbatch", *QUICK, "rounds=2")
    assert job.ended() == ("COMPLETED", "0:0"), job.output
    assert "5 parties on 4 ranks" in job.output
    assert desk.hpc_fl("status").stdout.splitlines()[1].split()[:2] == [job.number, "COMPLETED"]


def test_a_heterogeneous_job_is_requeued_when_a_round_outlasts_it(desk: Desk, need) -> None:
    need(has_pmix(), "Slurm's PMIx: apt-get install libpmix-dev")
    (desk.folder / "stuck.py").write_text(STUCK)
    job = desk.template(
        "hetjob.sbatch", *QUICK, "training.local=stuck:local", "checkpoint.every=1", "rounds=5"
    )
    job.until((desk.folder / "stuck").exists, "the fourth round has not begun")
    job.reach_time_limit()
    job.until(lambda: job.cluster.job(job.number)["Restarts"] != "0", "not requeued")
    job.cluster.call("scancel", job.number)
    assert "the time limit has come" in job.output
    assert "syntax error" not in job.output


def test_a_job_that_is_cancelled_in_its_grace_time_ends(cluster: SlurmCluster, desk: Desk) -> None:
    """Its script is still saving after the preemption's SIGTERM, and ends on that of scancel."""
    (desk.folder / "train.sh").write_text(
        "trap 'touch saving' TERM; touch begun; until [ -e cancelled ]; do sleep 0.1; done; exit 1"
    )
    (desk.folder / "job.sh").write_text(
        "#!/bin/bash\nset -euo pipefail\nsource hpc_fl/cluster/slurm/requeue.sh\n"
        "run_script srun bash train.sh\n"
    )
    cluster.call("scontrol", "create", "PartitionName=patient", "Nodes=n3", "GraceTime=600")
    job = desk.sbatch("-ppatient", "--requeue", "job.sh")
    job.until((desk.folder / "begun").exists, "the script has not begun")
    urgent = desk.sbatch("-purgent", "-wn3", "--nodes=1", "--ntasks=4", "--wrap=true")
    job.until((desk.folder / "saving").exists, "not preempted")
    cluster.call("scancel", job.number)
    (desk.folder / "cancelled").touch()
    assert urgent.ended()[0] == "COMPLETED"
    assert (job.ended()[0], cluster.job(job.number)["Restarts"]) == ("CANCELLED", "0"), job.output
    assert "requeues" not in job.output
    assert "cancelled during the grace time" in job.output
    cluster.call("scontrol", "delete", "PartitionName=patient")


def test_a_job_whose_grace_time_runs_out_requeues(cluster: SlurmCluster, desk: Desk) -> None:
    """Under PreemptMode=CANCEL, only the job can requeue itself. The first signal reaches only its step."""
    partition = "PartitionName=brief"
    cluster.call("scontrol", "create", partition, "Nodes=n3", "GraceTime=2", "PreemptMode=CANCEL")
    (desk.folder / "train.sh").write_text(
        '[ -z "$SLURM_RESTART_COUNT" ] || exit 0; trap "touch warned" TERM; touch begun\n'
        'while [ "$(squeue -h -j "$SLURM_JOB_ID" -o %T)" != COMPLETING ]; do sleep 0.2; done; exit 1'
    )
    (desk.folder / "job.sh").write_text(
        "#!/bin/bash\nset -euo pipefail\nsource hpc_fl/cluster/slurm/requeue.sh\n"
        "run_script srun bash train.sh\n"
    )
    job = desk.sbatch("-pbrief", "--requeue", "--open-mode=append", "job.sh")
    job.until((desk.folder / "begun").exists, "the script has not begun")
    urgent = "-purgent", "-wn3", "--nodes=1", "--ntasks=4", "--wrap=true"
    first = desk.sbatch(*urgent)
    job.until((desk.folder / "warned").exists, "not preempted")
    # Slurm looks at the grace time at once for a new job, and otherwise only after 15 to 30 s.
    cluster.call("scancel", first.number)
    time.sleep(2)
    assert desk.sbatch(*urgent).ended()[0] == "COMPLETED"
    assert cluster.job(job.number)["Restarts"] == "1", job.output
    assert "preempted, so the job requeues" in job.output
    assert job.ended() == ("COMPLETED", "0:0"), job.output
    cluster.call("scontrol", "delete", partition)


# Open MPI 5.0 can miss the exit of a rank while it still starts others, and then waits for ever.
SHOW_GPUS = (
    'echo "sees $CUDA_VISIBLE_DEVICES." | tee -a started; '
    'until [ "$(wc -l <started)" -ge 4 ]; do sleep 0.1; done; sleep 1'
)


@pytest.mark.parametrize("launcher", ["submit", "submit ntasks-per-gpu", "run", "run --elastic"])
def test_one_gpu_per_task_leaves_each_rank_a_gpu_of_its_own(desk: Desk, launcher: str) -> None:
    """A rank takes the GPU with its number on the node, so it must see all of them."""
    shape = "--nodes=2", "--ntasks-per-node=2"
    if launcher.startswith("submit"):
        (desk.folder / "sh").symlink_to("/bin/sh")  # The job looks for mpirun beside its Python.
        (desk.folder / "mpirun").write_text(f'#!/bin/sh\nexec {shlex.quote(str(find_mpirun()))} "$@"\n')
        (desk.folder / "mpirun").chmod(0o755)
        desk.set_defaults(python=shlex.join([str(desk.folder / "sh"), "-c", SHOW_GPUS]))
        options = [*shape, "--sbatch=gpus-per-task=1"]
        if launcher != "submit":
            options = ["--nodes=2", "--gpus-per-node=2", "--sbatch=ntasks-per-gpu=1"]
        job = desk.submit(*options, "--doctor")
    else:
        command = shlex.join([sys.executable, "-m", "hpc_fl", *launcher.split(), "sh", "-c", SHOW_GPUS])
        job = desk.sbatch(*shape, "--gpus-per-task=1", f"--wrap={command}")
    assert job.ended() == ("COMPLETED", "0:0"), job.output
    assert job.output.count("sees 0,1.") == 4, job.output


def test_the_doctor_runs_with_srun_alone_and_finds_a_rank_on_one_core(desk: Desk) -> None:
    wrapper = desk.folder / "python"  # No mpirun lies beside it.
    bind = f'[ "$SLURM_PROCID" = 1 ] && bind="taskset -c {min(os.sched_getaffinity(0))}"'
    wrapper.write_text(f'#!/bin/sh\n{bind}\nunset HPC_FL_FORK_SERVER\nexec $bind {sys.executable} "$@"\n')
    wrapper.chmod(0o755)
    desk.set_defaults(python=str(wrapper), prolog=["PATH=/usr/bin:/bin", "EXECIGNORE='*/mpirun'"])
    job = desk.submit("--doctor", "--nodes=2")
    assert job.ended() == ("COMPLETED", "0:0"), job.output
    report = json.loads((job.run / "doctor.json").read_text())
    assert len({rank["host"] for rank in report["ranks"]}) == 2
    assert {"mpi", "torch"} <= report["links"].keys()
    assert "rank 1: bound to one core" in job.output
    assert "COMPLETED" in desk.hpc_fl("status").stdout


def test_the_jobs_of_all_templates_are_accepted_shown_and_cancelled(desk: Desk) -> None:
    for template in TEMPLATES:
        desk.cluster.call("sbatch", "--test-only", str(template), folder=desk.folder)
    for template in thinned(TEMPLATES, 3):
        job = desk.template(template.name, "--hold")
        assert "PENDING" in desk.hpc_fl("status", job.number).stdout, template
        assert desk.hpc_fl("cancel", job.number).returncode == 0
        assert job.ended()[0] == "CANCELLED"


@pytest.mark.parametrize(
    ("words", "line"),
    [
        (["--partition=gpu"], "--partition: got 'gpu', expected one of main, shared, urgent"),
        (["--nodes=5"], "there are 4 with 4 CPUs and 2 GPUs in partition main"),
        (["--sbatch=constraint=a100"], "Slurm would not take this job: Batch job submission failed"),
    ],
)
def test_what_cannot_run_is_refused_before_it_is_submitted(desk: Desk, words: list[str], line: str) -> None:
    done = desk.hpc_fl("submit", *words)
    assert done.returncode == EXIT_CONFIG
    assert line in done.stderr
    assert len(done.stderr.splitlines()) == 1
    assert not list(desk.folder.glob("runs/*"))


def test_a_signal_while_the_ranks_exit_does_not_fail_a_complete_run(cluster, desk):
    linger = "import atexit\natexit.register(lambda: (Path('exiting').touch(), time.sleep(100)))\n"
    (desk.folder / "slow.py").write_text(LOSS + linger)
    job = desk.template("train.sbatch", "--ntasks-per-node=1", *SLOW, "rounds=1")
    job.until((desk.folder / "exiting").exists, "the rank does not exit")
    cluster.call("scancel", "--signal=USR1", "--batch", job.number)
    assert job.ended() == ("COMPLETED", "0:0"), job.output
    assert "complete before the signal" in job.output
    job.assert_no_crash_report()


def test_a_run_resumes_after_the_time_limit(runs: dict[str, Job]) -> None:
    """Last, as Slurm takes its time: it is that which sends the signal."""
    runs["limited"].goes_on(runs["whole"])
    assert "SIGUSR1: asking the ranks to stop" in runs["limited"].output


def _rank_of(job: Job, rank: str) -> int:
    """The process that is this rank of the job."""
    wanted = {f"SLURM_JOB_ID={job.number}".encode(), f"OMPI_COMM_WORLD_RANK={rank}".encode()}
    conf = f"SLURM_CONF={job.cluster.environment['SLURM_CONF']}".encode()
    for file in Path("/proc").glob("[0-9]*/environ"):
        try:
            if wanted | {conf} <= set(file.read_bytes().split(b"\0")):
                return int(file.parent.name)
        except OSError:
            continue
    pytest.fail(f"no process is rank {rank} of job {job.number}")


def test_the_scaling_job_draws_its_measurements_against_the_prediction(desk: Desk) -> None:
    (desk.folder / "hpc_fl").unlink()  # It needs no checkout.
    options = "--nodes=2", "--ntasks-per-node=1", "params=2000", "codec=onebit", "topology=ring", "rounds=2"
    job = desk.template("scaling.sbatch", *options)
    assert job.ended() == ("COMPLETED", "0:0"), job.output
    folder = desk.folder / "runs" / f"scaling-{job.number}"
    with (folder / "scaling.csv").open() as file:
        points = {(row["scaling"], row["ranks"], row["parties"]) for row in csv.DictReader(file)}
    assert points == {("weak", "1", "2"), ("weak", "2", "2"), ("strong", "1", "16"), ("strong", "2", "16")}
    assert "predicted" in job.output
    assert (folder / "scaling.png").stat().st_size
