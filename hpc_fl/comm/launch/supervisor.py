"""The worker processes of an elastic job: started locally, through ssh or through srun, and always ended.

Each worker is the child of an agent (:mod:`.agent`) on its host. Like the rest of the launcher,
this module imports only the standard library.

At most 8 logins to a host are in progress at once, and one that fails quickly is tried twice more. The
launcher needs 4 open files per worker, and raises its soft limit.
"""

import json
import os
import select
import shlex
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from fcntl import F_GETPIPE_SZ, F_SETPIPE_SZ, fcntl, ioctl
from pathlib import Path
from termios import FIONREAD
from typing import Final, Self

from hpc_fl.comm.launch import agent
from hpc_fl.comm.launch.hosts import Host, Place
from hpc_fl.comm.launch.mpirun import SSH_VARIABLE, terminal_variables, with_all_gpus
from hpc_fl.comm.launch.variables import portable_variables
from hpc_fl.core.activity import ACTIVITY_FILE
from hpc_fl.errors import ConfigError

SSH_FAILED: Final = 255
"""The exit code of an ssh that has lost, or never had, its connection."""
_AGENT: Final = (sys.executable, "-I", "-S", agent.__file__)
_READ_LIBRARIES: Final = 'IFS= read -r LD_LIBRARY_PATH; export LD_LIBRARY_PATH; exec "$@"'
"""A Python from an environment module needs this path to start, so the path precedes the agent's input."""
_SRUN: Final = (
    "srun", "--nodes=1", "--ntasks=1", "--overlap", "--mpi=none", "--export=ALL",
    "--input=all", "--quiet",
)  # fmt: skip
"""Each worker is a job step of its own, so its end, or that of its node, affects no other step."""
_STEP_SHAPE: Final = (
    "SLURM_NTASKS_PER_NODE",
    "SLURM_CPUS_PER_TASK",
    "SRUN_CPUS_PER_TASK",
    "SLURM_TRES_PER_TASK",
    "SLURM_CPU_BIND",
)
"""Prefixes of the variables that confine a step to some cores. Overlapping steps could all get the same."""
_END_WITHIN: Final = 3.0
_POLL_SECONDS: Final = 0.01
_LOGINS_AT_ONCE: Final = 8
"""By default, sshd begins to drop connections when ten have not logged in yet (MaxStartups)."""
_LOGIN_ATTEMPTS: Final = 3
_RETRY_SECONDS: Final = 1.0
_DROPPED_WITHIN: Final = 5.0
"""A login that fails sooner may have been dropped by a busy sshd. A later failure is a timeout."""


@dataclass
class _Start:
    """A worker whose agent has not read its ``job`` yet, and the time of its next or current attempt."""

    host: Host
    job: str
    at: float = 0.0
    attempts: int = 0


def agent_command(host: Host, ssh_options: Sequence[str] = ()) -> list[str]:
    """Return the command that starts an agent on a host."""
    if host.via == "local":
        return list(_AGENT)
    if host.via == "srun":
        return [*_SRUN, f"--nodelist={host.name}", *_AGENT]
    # Without a terminal, ssh cannot ask for a password.
    ssh = shlex.split(os.environ.get(SSH_VARIABLE) or "ssh -o BatchMode=yes")
    wrapper = ["sh", "-c", _READ_LIBRARIES, "sh"] if _libraries(host) else []
    remote = [*wrapper, *_AGENT]
    return [*ssh, *ssh_options, host.name, shlex.join(remote)]


def _libraries(host: Host) -> list[str]:
    """Return the line that :data:`_READ_LIBRARIES` reads, if the host needs one."""
    return os.environ.get("LD_LIBRARY_PATH", "").splitlines()[:1] if host.via == "ssh" else []


class Supervisor:
    """A context manager that starts workers, and kills those that are left when it exits.

    If this process is killed instead, the workers continue.

    Args:
        program: The command of every worker. It runs in this process's working directory.
        ssh_options: Further arguments of ssh.
        labelled: Whether each line of output is prefixed with its worker's name.
    """

    def __init__(
        self, program: Sequence[str], ssh_options: Sequence[str] = (), *, labelled: bool = False
    ) -> None:
        self._program = list(program)
        self._ssh_options = ssh_options
        self._labelled = labelled
        self._running: dict[int, subprocess.Popen[bytes]] = {}
        self._starting: dict[int, _Start] = {}

    @property
    def running(self) -> set[int]:
        """The slots whose end :meth:`exits` has not yet reported."""
        return self._running.keys() | self._starting.keys()

    def start(self, slot: int, place: Place, variables: Mapping[str, str]) -> None:
        """Start a worker with further environment variables. Raises ConfigError without ssh or srun."""
        defaults = {"TORCH_CPP_LOG_LEVEL": "ERROR", "PYTHONUNBUFFERED": "1", **terminal_variables()}
        placement = {"LOCAL_RANK": str(place.local_rank)}
        job = {
            "command": self._program,
            "folder": str(Path.cwd()),
            "variables": {**defaults, **portable_variables(), **placement, **variables},
            "name": f"worker{slot}",
            "activity_variable": ACTIVITY_FILE,
            "label": f"[worker{slot}] " if self._labelled else "",
        }
        self._starting[slot] = _Start(place.host, "\n".join([*_libraries(place.host), json.dumps(job)]))
        self._start_agents()

    def _start_agents(self) -> None:
        """Start the agents whose turn has come. ssh reads its input only once it has logged in."""
        # Count the logins in progress on each host. Every other agent that was spawned has finished starting.
        logins = Counter[Host]()
        for slot in self._starting.keys() & self._running.keys():
            if self._starting[slot].host.via == "ssh" and _has_unread_input(self._running[slot]):
                logins[self._starting[slot].host] += 1
            else:
                del self._starting[slot]

        for slot, start in self._starting.items():
            is_due = slot not in self._running and start.at <= time.monotonic()
            if is_due and logins[start.host] < _LOGINS_AT_ONCE:
                logins[start.host] += 1
                start.at = time.monotonic()
                start.attempts += 1
                self._running[slot] = self._spawn(start.host)
                self._tell(slot, start.job)

    def _spawn(self, host: Host) -> "subprocess.Popen[bytes]":
        command = agent_command(host, self._ssh_options)
        hidden = _STEP_SHAPE if host.via == "srun" else ()
        inherited = with_all_gpus(os.environ)
        try:
            # In a session of its own, the agent gets no signal from the launcher's terminal.
            return subprocess.Popen(
                command, stdin=subprocess.PIPE, bufsize=0, start_new_session=True,
                env={name: value for name, value in inherited.items() if not name.startswith(hidden)},
            )  # fmt: skip
        except OSError as error:
            raise ConfigError(
                f"cannot run {command[0]} to reach {host.name} ({error.strerror}); install it"
                + (f", or set {SSH_VARIABLE} to another command" if host.via == "ssh" else "")
            ) from error

    def _retries(self, slot: int, code: int) -> bool:
        """Schedule another login for a slot whose process has ended, if it gets one. Return whether so."""
        start = self._starting.pop(slot, None)
        now = time.monotonic()
        if start is None or start.host.via != "ssh" or code != SSH_FAILED:
            return False
        if start.attempts < _LOGIN_ATTEMPTS and now - start.at < _DROPPED_WITHIN:
            self._starting[slot] = replace(start, at=now + _RETRY_SECONDS)
        return slot in self._starting

    def exits(self) -> Iterator[tuple[int, int]]:
        """Yield the slot and exit code of each worker that has ended since the last call.

        The code is -N if signal N killed the worker, and :data:`SSH_FAILED` if its host cannot be reached.
        Each call also starts the workers that have waited for their turn at ssh.
        """
        self._start_agents()
        for slot, process in list(self._running.items()):
            if (code := process.poll()) is not None:
                del self._running[slot]
                if process.stdin is not None:
                    process.stdin.close()
                if not self._retries(slot, code):
                    was_killed = 128 < code < 128 + signal.NSIG  # An agent reports signal N as 128 + N.
                    yield slot, (128 - code if was_killed else code)

    def send(self, signum: signal.Signals) -> None:
        """Send a signal to all workers. Those that have not been started yet never are."""
        self._starting.clear()
        for slot in self._running:
            self._tell(slot, str(int(signum)))

    def end(self, signum: signal.Signals, seconds: float) -> None:
        """Send a signal to all workers, and wait at most `seconds` for their end."""
        self.send(signum)
        self._wait(seconds)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.end(signal.SIGKILL, _END_WITHIN)
        # These hosts do not answer. On SIGTERM, srun cancels its step, and ssh closes its connection.
        for signum in (signal.SIGTERM, signal.SIGKILL):
            for process in self._running.values():
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signum)
            self._wait(_END_WITHIN)

    def _tell(self, slot: int, line: str) -> None:
        if (pipe := self._running[slot].stdin) is not None:
            message = f"{line}\n".encode()
            # A large environment must fit, or a host that is slow to log in would block the launcher.
            with suppress(OSError):
                if 2 * len(message) > fcntl(pipe, F_GETPIPE_SZ):
                    fcntl(pipe, F_SETPIPE_SZ, 2 * len(message))
            with suppress(BrokenPipeError):  # The agent has ended, which `exits` reports.
                pipe.write(message)

    def _wait(self, seconds: float) -> None:
        deadline = time.monotonic() + seconds
        while self._running and time.monotonic() < deadline:
            if not list(self.exits()):
                time.sleep(_POLL_SECONDS)


def _has_unread_input(process: "subprocess.Popen[bytes]") -> bool:
    """Return whether a process has left bytes in its input pipe, or has closed that pipe."""
    assert process.stdin is not None
    # A process that has closed its input before the job was written leaves an empty pipe, with an error.
    poller = select.poll()
    poller.register(process.stdin, 0)  # With no events asked for, poll reports only errors.
    # FIONREAD returns the number of bytes in the pipe, as the 4 bytes of a C int.
    return any(ioctl(process.stdin, FIONREAD, bytes(4))) or bool(poller.poll(0))
