"""A Slurm of several nodes on this machine: its controller, a slurmd for each node, and its own munged.

Everything lies in one folder, the ports are free ones, and nothing of a Slurm that the machine may belong to
is read or touched. All nodes are this machine: jobs on them share its cores, its memory and its host name.
"""

from __future__ import annotations

import getpass
import os
import shutil
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from pathlib import Path
from types import TracebackType
from typing import Final, Self

from support.jobs import SLEEPING_RANKS, free_ports

_PROGRAMS: Final = {"munged": "munge", "slurmctld": "slurmctld", "slurmd": "slurmd", "sbatch": "slurm-client"}
_UP_WITHIN: Final = 120.0
_STEP_LIMIT: Final = 120.0
_POLL_SECONDS: Final = 0.1
_CPUS: Final = 4
"""Each node's CPUs, whatever the machine has, so that two ranks on a node never wait for cores."""

_CONFIG: Final = """\
ClusterName=test
SlurmctldHost={host}(127.0.0.1)
SlurmctldPort={controller}
SlurmUser={user}
SlurmdUser={user}
AuthType=auth/munge
AuthInfo=socket={folder}/munge/socket,cred_expire=5
CredType=cred/munge
StateSaveLocation={folder}/state
SlurmdSpoolDir={folder}/spool-%n
TmpFS={folder}/tmp-%n
SlurmctldPidFile={folder}/slurmctld.pid
SlurmdPidFile={folder}/slurmd-%n.pid
SlurmctldLogFile={folder}/log/slurmctld
SlurmdLogFile={folder}/log/slurmd-%n
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
SwitchType=switch/none
MpiDefault=none
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
SlurmdParameters=config_overrides
JobAcctGatherType=jobacct_gather/none
AccountingStorageType=accounting_storage/none
JobCompType=jobcomp/none
ReturnToService=2
SchedulerParameters=sched_interval=1,batch_sched_delay=0
KillWait=5
MinJobAge=3600
PreemptType=preempt/partition_prio
PreemptMode=REQUEUE
GresTypes=gpu
"""


def why_not() -> str:
    """Return why this machine and user cannot run a test cluster and what to do, or "" if they can."""
    missing = [
        package for program, package in _PROGRAMS.items() if shutil.which(program, path=_path()) is None
    ]
    if missing:
        return f"Slurm: apt-get install {' '.join(missing)}"
    return "" if os.geteuid() == 0 else "Slurm: its daemons need root here"


def has_pmix() -> bool:
    """Return whether srun can start MPI ranks. Debian's Slurm needs a library of libpmix-dev for that."""
    return any(Path("/usr/lib").glob("*/pmix2/lib/libpmix.so"))


def _path() -> str:
    return f"{os.environ.get('PATH', '')}:/usr/sbin:/sbin"


class SlurmCluster:
    """A context manager that starts the daemons on entry, and ends them and all jobs on exit.

    ``folder`` must be empty, have no blanks in its path, and be readable for all, as munged requires.
    """

    def __init__(self, folder: Path, nodes: int) -> None:
        self._folder = folder
        self._nodes = nodes
        self._stack = ExitStack()
        self.environment: Mapping[str, str] = {
            **{k: v for k, v in os.environ.items() if not k.startswith(("OMP_", "OMPI_", "PMIX_", "SLURM_"))},
            **SLEEPING_RANKS,
            "PATH": _path(),
            "SLURM_CONF": str(folder / "slurm.conf"),
        }

    def __enter__(self) -> Self:
        with ExitStack() as stack:
            self._start_munge(stack)
            self._configure()
            self._daemon(stack, "slurmctld", "slurmctld", "-D")
            for node in self._names():
                self._start_node(stack, node)
            self._wait_until_idle()
            stack.callback(self._end_jobs)
            self._stack = stack.pop_all()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._stack.close()

    def call(self, *command: str, folder: Path | None = None) -> str:
        """Return what a Slurm command prints. If it fails, raise an AssertionError with its output."""
        client = subprocess.run(
            command, env=self.environment, cwd=folder, capture_output=True, text=True, check=False,
            timeout=_STEP_LIMIT,
        )  # fmt: skip
        assert client.returncode == 0, f"{' '.join(command)}: {client.stdout}{client.stderr}\n{self.logs()}"
        return client.stdout.strip()

    def job(self, number: str) -> dict[str, str]:
        """Return the fields that ``scontrol show job`` prints."""
        words = self.call("scontrol", "show", "job", number).split()
        return dict(word.split("=", 1) for word in words if "=" in word)

    def wait(self, number: str, *states: str, within: float) -> dict[str, str]:
        """Return the job once it is in one of these states. If that takes too long, fail with the logs."""
        deadline = time.monotonic() + within
        while (job := self.job(number))["JobState"] not in states:
            assert time.monotonic() < deadline, f"{job} after {within} s, {states} expected\n{self.logs()}"
            time.sleep(_POLL_SECONDS)
        return job

    def cut_power(self, node: str) -> None:
        """Kill all processes of the node at once."""
        log = self._folder / "log" / f"slurmd-{node}"
        # slurmd has this log open, and so has the slurmstepd of each step.
        _kill(lambda process: log in map(_target, (process / "fd").iterdir()))
        node_variables = {
            f"SLURMD_NODENAME={node}".encode(),
            f"SLURM_CONF={self.environment['SLURM_CONF']}".encode(),
        }
        _kill(lambda process: node_variables <= set((process / "environ").read_bytes().split(b"\0")))

    def start(self, node: str) -> None:
        """Start a node again after :meth:`cut_power`."""
        self._start_node(self._stack, node)

    def logs(self) -> str:
        """Return the last lines of each daemon's log."""
        files = sorted((self._folder / "log").glob("*"))
        return "\n".join(f"{file.name}: {file.read_text(errors='replace')[-1500:]}" for file in files)

    def _names(self) -> list[str]:
        return [f"n{number + 1}" for number in range(self._nodes)]

    def _start_munge(self, stack: ExitStack) -> None:
        munge_folder = self._folder / "munge"
        munge_folder.mkdir()
        munge_folder.chmod(0o755)
        key = munge_folder / "key"
        key.touch(mode=0o600)
        key.write_bytes(os.urandom(128))
        (self._folder / "log").mkdir()
        files = {"key-file": "key", "socket": "socket", "pid-file": "pid", "seed-file": "seed"}
        options = [f"--{option}={munge_folder / name}" for option, name in files.items()]
        log = f"--log-file={self._folder / 'log' / 'munged'}"
        self._daemon(stack, "munged.out", "munged", "--foreground", *options, log)
        self._wait_for((munge_folder / "socket").exists, "munged has no socket")

    def _configure(self) -> None:
        host = socket.gethostname()
        ports = free_ports(1 + self._nodes)
        text = _CONFIG.format(host=host, controller=ports[0], user=getpass.getuser(), folder=self._folder)
        for name, port in zip(self._names(), ports[1:], strict=True):
            text += f"NodeName={name} NodeHostname={host} NodeAddr=127.0.0.1 Port={port} "
            text += f"CPUs={_CPUS} Gres=gpu:2\n"
        text += "PartitionName=main Nodes=ALL Default=YES PreemptMode=off\n"
        text += "PartitionName=shared Nodes=ALL GraceTime=5 MaxTime=1-0\n"
        text += "PartitionName=urgent Nodes=ALL PriorityTier=9 PreemptMode=off\n"
        for name in self._names():
            (self._folder / f"tmp-{name}").mkdir()
        for number, device in enumerate(("null", "zero")):  # Slurm hands out only files that are devices.
            (self._folder / f"gpu{number}").symlink_to(Path(os.devnull).with_name(device))
        (self._folder / "gres.conf").write_text(f"Name=gpu File={self._folder}/gpu[0-1]\n")
        (self._folder / "slurm.conf").write_text(text)
        (self._folder / "state").mkdir()

    def _start_node(self, stack: ExitStack, node: str) -> None:
        self._daemon(stack, node, "slurmd", "-D", "-N", node)

    def _daemon(self, stack: ExitStack, name: str, *command: str) -> None:
        log = stack.enter_context((self._folder / "log" / f"{name}.out").open("w"))
        process = subprocess.Popen(
            command, env=self.environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log,
            start_new_session=True,
        )  # fmt: skip
        stack.callback(_end, process)

    def _wait_until_idle(self) -> None:
        def idle() -> bool:
            sinfo = subprocess.run(
                ["sinfo", "-h", "-o", "%T %D"], env=self.environment, capture_output=True, text=True,
                check=False, timeout=_STEP_LIMIT,
            )  # fmt: skip
            return sinfo.stdout.split() == ["idle", str(self._nodes)]

        self._wait_for(idle, "not all nodes are idle")

    def _wait_for(self, holds: Callable[[], bool], what: str) -> None:
        deadline = time.monotonic() + _UP_WITHIN
        while not holds():
            assert time.monotonic() < deadline, f"{what} after {_UP_WITHIN} s\n{self.logs()}"
            time.sleep(_POLL_SECONDS)

    def _end_jobs(self) -> None:
        """Cancel all jobs, whose processes would otherwise outlive the daemons."""
        with suppress(AssertionError, subprocess.TimeoutExpired):
            self.call("scancel", "--me", "--signal=KILL", "--full")
            self.call("scancel", "--me")
            self._wait_for(lambda: not self.call("squeue", "-h"), "jobs are still there")


def _target(link: Path) -> Path:
    try:
        return link.readlink()
    except OSError:  # closed meanwhile
        return link


def _kill(belongs: Callable[[Path], bool]) -> None:
    """Kill the processes whose /proc folder matches the predicate."""
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # it is gone, or another's
            if belongs(process):
                os.kill(int(process.name), signal.SIGKILL)


def _end(process: subprocess.Popen[bytes]) -> None:
    process.send_signal(signal.SIGTERM)
    try:
        process.wait(10)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait(10)
