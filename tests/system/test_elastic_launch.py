"""Elastic jobs on the store backend, from the command line and with real processes."""

import json
import os
import signal
import sys
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest
from support import jobs
from support.grids import full_only
from system.small_run import SMALL

from hpc_fl.checkpoint.layout import rounds
from hpc_fl.cluster.netlab import namespaces as netns
from hpc_fl.cluster.netlab.lab import NetLab
from hpc_fl.comm.membership_protocol import TICKET_VARIABLE
from hpc_fl.core.telemetry import read_jsonl
from hpc_fl.engine.rundir import RunDir
from hpc_fl.errors import EXIT_RESUME

CLI = [sys.executable, "-m", "hpc_fl"]
SETTINGS = [*SMALL, "evaluate.parties=false", "checkpoint.every=100000", "elastic.silence=60"]
"""No checkpoint is due, and no worker counts as silent on a busy machine."""
LOSS = """\
import time
from torch.nn.functional import cross_entropy

def loss(outputs, targets):
    time.sleep(0.02)
    return cross_entropy(outputs, targets, reduction="none")
"""
"""Leaves the processor to the workers that are still starting."""

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("forked")]


class Desk:
    """A working directory with one run. Every process that runs there is killed at the end of the test."""

    def __init__(self, folder, stack):
        self.folder = folder.resolve()
        self.run = RunDir(folder / "run")
        self._stack = stack

    def start(self, *words, **variables):
        process = jobs.start([*CLI, *words], self.folder, OMP_NUM_THREADS="1", **variables)
        self._stack.enter_context(process)
        self._stack.callback(self._kill_all)
        return process

    def processes(self):
        """Return the slot of each process that runs in the folder, by id. It is None except for workers."""
        found = {}
        for process in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                if (process / "cwd").readlink() == self.folder:
                    entries = os.fsdecode((process / "environ").read_bytes()).split("\0")
                    ticket = dict(entry.partition("=")[::2] for entry in entries).get(TICKET_VARIABLE)
                    found[int(process.name)] = ticket and json.loads(ticket)[3]
        return found

    def signal_worker(self, slot, signum):
        (pid,) = [pid for pid, own in self.processes().items() if own == slot]
        os.kill(pid, signum)

    def records(self):
        return read_jsonl(self.run.metrics) if self.run.metrics.exists() else []

    def train_with(self, launcher, *slots):
        """Wait until these workers have trained two further rounds, of which the first is committed."""
        before = len(self.records())

        def reached():
            assert launcher.poll() is None, jobs.finish(launcher)[1]
            names = [[name.split("@")[0] for name in one["members"]] for one in self.records()[before:]]
            return names.count([f"worker{slot}" for slot in slots]) >= 2

        jobs.wait_until(reached, lambda: self.records()[-1:])

    def _kill_all(self):
        for pid in self.processes():
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)


@pytest.fixture
def desk(tmp_path):
    with ExitStack() as stack:
        yield Desk(tmp_path, stack)


def test_a_run_outlives_its_workers_and_its_launcher(desk):
    (desk.folder / "slow.py").write_text(LOSS)
    endless = [*SETTINGS, "training.loss=slow:loss", "rounds=100000", "--run-dir", "run"]
    launcher = desk.start("train", *endless, "--elastic", "-n", "2", "--spares", "1")
    desk.train_with(launcher, 0, 1)
    desk.signal_worker(0, signal.SIGKILL)
    desk.train_with(launcher, 1, 2)

    ticket = json.loads((desk.run.path / "elastic.json").read_text())
    assert ticket["address"] == "127.0.0.1"
    (desk.folder / "stale.json").write_text(json.dumps(ticket | {"secret": "0" * 64}))
    joiner = desk.start("train", "--join", "run")
    refused = {
        "its secret": desk.start("train", "--join", "stale.json"),
        "seed": desk.start("train", "--join", "run", "seed=77"),
    }
    for reason, process in refused.items():
        code, output = jobs.finish(process)
        assert (code, output.count("\n")) == (2, 1), output
        assert "was refused" in output
        assert reason in output
    desk.train_with(launcher, 1, 2, 3)

    launcher.terminate()
    code, output = jobs.finish(launcher)
    assert (code, jobs.finish(joiner)[0]) == (EXIT_RESUME, EXIT_RESUME), output
    assert "Traceback" not in output
    assert output.endswith("to resume: hpc-fl train -n 2 --spares 1 --elastic --run-dir run --resume\n")
    assert not desk.processes()
    stopped = desk.records()
    assert rounds(desk.run.checkpoints)[-1] == len(stopped)
    recoveries = [record["recovery"] for record in stopped if "recovery" in record]
    assert {(one["source"], one["lost_rounds"]) for one in recoveries} == {("memory", 0)}

    # The stored elastic.silence selects the store backend.
    launcher = desk.start("train", "--resume", "--run-dir", "run", "--elastic", "-n", "2")
    desk.train_with(launcher, 0, 1)
    launcher.kill()
    output = jobs.finish(launcher)[1]  # The workers keep its output open.
    jobs.wait_until(lambda: not desk.processes())
    saved = desk.records()
    assert rounds(desk.run.checkpoints)[-1] == len(saved) > len(stopped), output

    last = len(saved) + 2
    code, output = jobs.finish(desk.start("train", "--resume", "--run-dir", "run", f"rounds={last}"))
    assert code == 0, output
    records = desk.records()
    assert [record["round"] for record in records] == list(range(1, last + 1))
    assert records[: len(stopped)] == stopped
    assert "members" not in records[-1]


@pytest.mark.parametrize(
    ("script", "code", "said"),
    [
        ("echo hello", 0, "[worker1] hello"),
        ('[ "$LOCAL_RANK" = 1 ] && exit 3; sleep 600', 3, "worker1 exited"),
    ],
)
def test_a_script_that_ignores_the_coordinator_ends_the_job(desk, script, code, said):
    launcher = desk.start("run", "-n", "2", "--elastic", "--elastic-backend", "store", "sh", "-c", script)
    found, output = jobs.finish(launcher)
    assert found == code, output
    assert said in output
    jobs.wait_until(lambda: not desk.processes())


def test_a_script_joins_with_the_ticket_and_is_ended_by_a_signal(desk):
    script = "trap 'touch saved; exit' TERM; touch ready; sleep 600 & wait"
    launcher = desk.start("run", "-n", "1", "--elastic", "--ticket", "job.json", "sh", "-c", script)
    jobs.wait_until((desk.folder / "ready").exists)
    joiner = desk.start("run", "--join", "job.json", "--spare", "printenv", TICKET_VARIABLE)
    ticket = json.loads((desk.folder / "job.json").read_text())
    assert json.loads(jobs.finish(joiner)[1]) == ["127.0.0.1", ticket["port"], ticket["secret"], None, True]
    launcher.send_signal(signal.SIGINT)
    assert jobs.finish(launcher) == (128 + signal.SIGINT, "")
    assert (desk.folder / "saved").exists()


def test_a_host_that_cannot_be_reached_is_named_and_ends_the_start(desk):
    hosts = ["--elastic", "-H", "localhost:1,127.0.0.2:1"]
    code, output = jobs.finish(desk.start("train", *SETTINGS, *hosts, HPC_FL_SSH="sh -c 'exit 255'"))
    assert code == 1, output
    assert output.startswith("worker1: ssh to 127.0.0.2 has failed")
    assert not desk.processes()


@pytest.mark.root
def test_workers_start_on_the_hosts_of_the_virtual_cluster(need, tmp_path):
    reason = netns.unavailable_reason("none")
    need(not reason, reason)
    with NetLab(3, "none") as lab:
        _, second, third = lab.layout.host_names
        options = ["--elastic", "-H", f"{second}:1,{third}:1", "--run-dir", str(tmp_path / "run")]
        env = {
            "PYTHONPATH": jobs.PYTHONPATH,
            "HPC_FL_SSH": f"sh {lab.folder / 'agent'}",
            "GLOO_SOCKET_IFNAME": "",
            "NCCL_SOCKET_IFNAME": "",
        }
        command = [*CLI, "train", *SETTINGS, "rounds=3", *options]
        done = lab.execute(1, command, timeout=jobs.TIME_LIMIT, env=env, capture=True)
    assert done.returncode == 0, done.stdout + done.stderr
    members = [record["members"] for record in read_jsonl(tmp_path / "run" / "metrics.jsonl")]
    assert members == [[f"worker0@{second}", f"worker1@{third}"]] * 3


def fake_ssh(desk, script):
    """Return the variables of an ssh that runs ``script`` with the host in $1 and the command in $2."""
    (desk.folder / "ssh.sh").write_text(script)
    return {"HPC_FL_SSH": f"sh {desk.folder / 'ssh.sh'}"}


def test_many_slots_stay_within_sshds_limit_and_a_dropped_login_is_repeated(desk):
    script = """mkdir once 2>/dev/null && exit 255
    for n in 0 1 2 3 4 5 6 7 8 9; do mkdir $n 2>/dev/null && sleep 0.3 && rmdir $n && exec sh -c "$2"; done
    touch dropped"""
    launcher = desk.start("run", "--elastic", "-H", "127.0.0.2:20", "echo", "here", **fake_ssh(desk, script))
    code, output = jobs.finish(launcher)
    assert (code, output.count("here"), (desk.folder / "dropped").exists()) == (0, 20, False), output


def test_a_spare_replaces_a_host_that_is_down_at_the_start(desk):
    ssh = fake_ssh(desk, '[ "$1" = 127.0.0.2 ] && exit 255; exec sh -c "$2"')
    hosts = "--elastic", "-H", "127.0.0.2,127.0.0.3", "--spares", "1"
    code, output = jobs.finish(desk.start("train", *SETTINGS, "rounds=1", "--run-dir", "run", *hosts, **ssh))
    assert code == 0, output
    assert desk.records()[0]["members"][0].startswith("worker1@")


@pytest.mark.parametrize("signalled", [False, True])
def test_a_start_that_hangs_everywhere_has_a_limit_and_obeys_sigterm(desk, signalled):
    (desk.folder / "stuck.py").write_text(
        "import time\ndef data():\n    open('began', 'w')\n    time.sleep(900)"
    )
    limit = f"elastic.round_timeout={900 if signalled else 2}"
    launcher = desk.start("train", "-n", "2", "--elastic", "data=stuck:data", limit)
    if signalled:
        jobs.wait_until((desk.folder / "began").exists)
        launcher.terminate()
    code, output = jobs.finish(launcher)
    assert code == (EXIT_RESUME if signalled else 1), output
    assert ("stopped by SIGTERM" if signalled else limit) in output
    jobs.wait_until(lambda: not desk.processes())


HEAVY = """\
import os, traceback, torch, hpc_fl
from pathlib import Path

class Samples(torch.utils.data.Dataset):
    targets = [0, 1] * 4
    def __init__(self, party):
        self.party = party
    def __len__(self):
        return 8
    def __getitem__(self, index):
        records = Path("run/metrics.jsonl")
        trains = any(frame.name == "_train_one" for frame in traceback.extract_stack())
        is_heavy = self.party == 4 and (trains or "ALWAYS" in os.environ)
        if is_heavy and records.exists() and records.read_text().count("\\n") >= 3:
            exec(os.environ["FAULT"])
        return torch.full((4,), float(index % 2)), index % 2

def data():
    return hpc_fl.from_torch({party: Samples(party) for party in range(7)}, Samples(None))
"""
OF_HEAVY = "data=heavy:data", "model=logistic", "rounds=5", "evaluate.parties=false", "telemetry.report=false"


@pytest.mark.parametrize("backend", ["store", *full_only("ulfm")])
def test_a_kill_that_follows_a_party_names_it_and_loses_no_round(desk, backend):
    (desk.folder / "heavy.py").write_text(HEAVY)
    train = "train", *OF_HEAVY, "--run-dir", "run", "-n", "3", "--elastic", "--elastic-backend", backend
    code, output = jobs.finish(desk.start(*train, FAULT="os.kill(os.getpid(), 9)", ALWAYS="1"))
    assert code != 0
    assert "while it trained party 4 in round 4" in output, output
    assert "signal 9" in output or backend == "ulfm"
    before = desk.records()
    once = "if not Path('once').exists(): Path('once').touch(); raise OSError('stale handle')"
    code, output = jobs.finish(desk.start(*train, "--resume", FAULT=once))
    assert (code, desk.records()[:3], len(desk.records()[4]["members"])) == (0, before, 2), output


@pytest.mark.root
@pytest.mark.parametrize("strategy", ["fedavgm", "scaffold"])
def test_a_resume_needs_only_the_hosts_that_hold_state(desk, need, strategy):
    need(os.geteuid() == 0, "root, to give each host a disk of its own")
    ssh = fake_ssh(desk, 'mkdir -p "$1" own; exec unshare -m sh -c "mount --bind $1 own && exec $2"')

    def train(hosts, *words):
        options = "--elastic", "-H", ",".join(f"127.0.0.{host}" for host in hosts), "--run-dir", "own/run"
        settings = *SETTINGS, f"strategy={strategy}", "training.executor=loop"
        return jobs.finish(desk.start("train", *settings, *options, *words, **ssh))

    assert train("23", "rounds=2")[0] == train("56", "rounds=4")[0] == 0
    code, output = train("43", "rounds=4", "--resume")
    if strategy == "scaffold":
        assert code == 1
        assert "Resume on the hosts that hold" in output
        code, output = train("32", "rounds=4", "--resume")
    assert code == 0, output
    found, expected = (desk.folder / f"127.0.0.{host}" / "run" / "model.safetensors" for host in "35")
    assert found.read_bytes() == expected.read_bytes()
    assert "rounds      3 to" in output
