"""A virtual cluster on one machine: network namespaces joined by rate-limited links.

Links are shaped by tbf, and an optional user-space switch adds latency. All hosts share this machine's cores
and memory. It needs root and iproute2, and imports only the standard library.
"""

import fcntl
import json
import os
import re
import shutil
import subprocess
import sys
import uuid
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import asdict, replace
from itertools import count
from math import inf
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final, Self

from hpc_fl.cluster.netlab import namespaces as netns
from hpc_fl.cluster.netlab.namespaces import INTERFACE, MAX_HOSTS, QUEUE, LabLayout
from hpc_fl.comm.launch.mpirun import environment, find_mpirun
from hpc_fl.errors import ConfigError

STATE: Final = Path("/run/hpc_fl-netlab")
"""The folder with each lab's state and the lock. It is in /run, so it is visible wherever /run/netns is."""
_NAMES: Final = count()
_ROOT: Final = Path(__file__).parents[3]

# Arguments: HOST COMMAND... A host has its own network, name (else Open MPI takes all hosts for one node),
# shared memory, and names for the other hosts.
_ENTER: Final = """\
host=$1; shift
exec ip netns exec {prefix}"$host" unshare --uts sh -c '
    echo "$0" >/proc/sys/kernel/hostname && mount -t tmpfs tmpfs /dev/shm &&
    mount --bind {folder}/hosts /etc/hosts && exec "$@"' "$host" "$@"
"""
# mpirun calls it as it would call ssh.
_AGENT: Final = """\
host=$1; shift
exec sh {folder}/enter "$host" sh -c "$*"
"""
# Removes the lab after $0 seconds, or when stdin closes because the owner died. After "keep", the lab has
# no owner, and down() wakes the script through the FIFO named "gone".
_WATCH: Final = """\
timeout "$0" sh -c 'read -r word; [ "$word" = keep ] && : <"$0"/gone' "$1"
[ -e "$1" ] && shift && exec "$@"
"""


class NetLab:
    """A lab of virtual hosts, each connected to one switch by a full-duplex link.

    As a context manager, the lab is removed at the end of the block, or when this process dies.

    Args:
        hosts: The number of hosts, 1 to 250.
        rate: The link rate in tc's notation ("1gbit", "250mbit"), or "none" for unshaped links.
        name: Up to 20 lower-case letters and digits. By default a name is generated.
        mtu: The MTU in bytes.
        queue: The length of each link's queue, in seconds at `rate`. Packets beyond it are dropped.
        delay: The added one-way latency between hosts, in seconds.
        ttl: The seconds after which the lab is removed in any case.

    Raises:
        ConfigError: If an argument is out of range.

    Example:
        ```python
        with NetLab(hosts=4, rate="1gbit") as lab:
            lab.run([sys.executable, "program.py"], timeout=60)  # one rank on each host
            print(lab.counters())
        ```
    """

    def __init__(
        self,
        hosts: int = 4,
        rate: str = "1gbit",
        *,
        name: str = "",
        mtu: int = 9000,
        queue: float = QUEUE,
        delay: float = 0.0,
        ttl: float = 3600.0,
    ) -> None:
        name = name or f"p{os.getpid()}n{next(_NAMES)}"
        _check_name(name)
        if not 1 <= hosts <= MAX_HOSTS:
            raise ConfigError(f"hosts: got {hosts}, expected 1 to {MAX_HOSTS}")
        if not 576 <= mtu <= 65521:
            raise ConfigError(f"mtu: got {mtu}, expected 576 to 65521 bytes")
        if not 0 < queue < inf:
            raise ConfigError(f"queue: got {queue:g}, expected seconds, more than 0")
        if not 0 <= delay < inf:
            raise ConfigError(f"delay: got {delay:g}, expected seconds, 0 or more")
        if not 0 < ttl < inf:
            raise ConfigError(f"ttl: got {ttl:g}, expected seconds, more than 0")
        netns.bits_per_second(rate)  # raises ConfigError for an invalid rate
        # The network's number, 0 here, is chosen when the lab comes up.
        self.layout = LabLayout(name, uuid.uuid4().hex, 0, hosts, rate, mtu, queue, delay)
        self.folder = STATE / name
        self.ttl = ttl
        self._watch: subprocess.Popen[bytes] | None = None

    @classmethod
    def attach(cls, name: str) -> Self:
        """Return a handle of the running lab with this name. Raises ConfigError if there is none."""
        _check_name(name)
        try:
            layout = LabLayout(**json.loads((STATE / name / "lab.json").read_text()))
        except OSError, ValueError:
            raise ConfigError(_no_lab(name)) from None
        lab = cls(layout.hosts, layout.rate, name=name, mtu=layout.mtu)
        lab.layout = layout
        return lab

    @property
    def bits_per_second(self) -> float | None:
        """The rate of each link in each direction; None where it is not shaped."""
        return netns.bits_per_second(self.layout.rate)

    def up(self, *, keep: bool = True) -> None:
        """Create the lab's hosts and links. Nothing is left behind on failure.

        Args:
            keep: Whether the lab outlives this process, until `ttl`.

        Raises:
            ConfigError: If this machine or user cannot create a lab, or the name is taken.
            HpcFlError: If a set-up command fails.
        """
        name = self.layout.name
        if reason := netns.unavailable_reason(self.layout.rate):
            raise ConfigError(reason)
        with _locked():
            if self.folder.exists() or netns.namespaces(name):
                raise ConfigError(f"name: lab {name!r} is there already: netlab.py down --name {name}")
            try:
                self._prepare()
                self._watch = watch = self._start_watch()
                netns.build(self.layout)
                if keep and watch.stdin is not None:  # Otherwise the pipe stays open until this process ends.
                    watch.stdin.write(b"keep\n")
                    watch.stdin.close()
            except BaseException:
                _remove(name)
                raise

    def _prepare(self) -> None:
        """Choose a free network and write the lab's folder."""
        taken = {json.loads(file.read_text())["number"] for file in STATE.glob("*/lab.json")}
        number = next((number for number in range(1, 255) if number not in taken), None)
        if number is None:
            raise ConfigError("netlab: 254 labs are up, and there are no more networks: take some down")
        self.layout = layout = replace(self.layout, number=number)
        self.folder.mkdir()
        (self.folder / "lab.json").write_text(json.dumps(asdict(layout)))
        placeholders = {"folder": self.folder, "prefix": netns.namespace("")}
        (self.folder / "enter").write_text(_ENTER.format(**placeholders))
        (self.folder / "agent").write_text(_AGENT.format(**placeholders))
        host_lines = [f"{layout.address(n)} {host}" for n, host in enumerate(layout.host_names, 1)]
        (self.folder / "hosts").write_text("\n".join(["127.0.0.1 localhost", *host_lines, ""]))
        os.mkfifo(self.folder / "gone")

    def _start_watch(self) -> subprocess.Popen[bytes]:
        """Start the process that removes the lab when `ttl` passes or its owner dies."""
        program = "import sys; from hpc_fl.cluster.netlab.lab import remove_lab; remove_lab(*sys.argv[1:])"
        remove_command = [sys.executable, "-c", program, self.layout.name, self.layout.ident]
        return subprocess.Popen(
            ["sh", "-c", _WATCH, f"{self.ttl:.3f}", self.folder, *remove_command],
            stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL,
            # A new session, so that a signal to this process's group does not kill the watcher.
            start_new_session=True, cwd="/", env=os.environ | {"PYTHONPATH": str(_ROOT)},
        )  # fmt: skip

    def down(self) -> None:
        """Kill the lab's processes and remove the lab. Does nothing if it is already gone."""
        remove_lab(self.layout.name)
        if self._watch is not None:
            if self._watch.stdin is not None:
                self._watch.stdin.close()
            self._watch.wait()
            self._watch = None

    def __enter__(self) -> Self:
        self.up(keep=False)
        return self

    def __exit__(self, *_: object) -> None:
        self.down()

    def counters(self) -> dict[str, dict[str, int]]:
        """Return each host's rx_bytes, tx_bytes, rx_packets and tx_packets since `up`, by host name.

        The kernel counts TCP data in segments of up to 64 KB, each with one set of headers. That adds 0.1% to
        the payload of long messages, and more to short ones.
        """
        return {host: netns.counters(host) for host in self.layout.host_names}

    def run(
        self,
        command: Sequence[str],
        *,
        ranks: int | None = None,
        per_host: int = 1,
        timeout: float | None = None,
        env: Mapping[str, str] | None = None,
        options: Sequence[str] = (),
        capture: bool = False,
        interface: str = "",
    ) -> subprocess.CompletedProcess[str]:
        """Run an MPI program on the lab's hosts and wait for it. No process of it survives the call.

        The ranks of a host are consecutive and use shared memory. Hosts communicate over TCP.

        Args:
            command: The program and its arguments.
            ranks: The total number of ranks, spread evenly. It overrides `per_host`.
            per_host: The number of ranks on each host.
            timeout: The limit in seconds, or None.
            env: Further environment variables for all ranks.
            options: Further mpirun options.
            capture: Whether to capture stdout and stderr instead of passing them through.
            interface: The network interface for MPI, if it is not the lab's own (a tunnel, for example).

        Returns:
            The completed mpirun process.

        Raises:
            TransportTimeout: If the program is still running after `timeout`.
        """
        total = self.layout.hosts * per_host if ranks is None else ranks
        if total < 1:
            raise ConfigError(f"ranks: got {total}, expected 1 or more")
        self._check_up()
        with TemporaryDirectory(prefix="run-", dir=self.folder, ignore_cleanup_errors=True) as sessions:
            launcher = [*self._mpirun(total, sessions, interface), *options]
            for variable in self._variables() | dict(env or {}):
                launcher += ["-x", variable]
            return self.execute(1, command, launcher=launcher, timeout=timeout, env=env, capture=capture)

    def execute(
        self,
        host: int,
        command: Sequence[str],
        *,
        launcher: Sequence[str] = (),
        timeout: float | None = None,
        env: Mapping[str, str] | None = None,
        capture: bool = False,
    ) -> subprocess.CompletedProcess[str]:
        """Run a command, prefixed by `launcher`, on one host (numbered from 1). See also :meth:`run`."""
        enter = ["sh", str(self.folder / "enter"), self.host_name(host)]
        full_env = environment() | self._variables() | dict(env or {})
        what = f"{' '.join(command)} in lab {self.layout.name}"
        full_command = [*enter, *launcher, *command]
        return netns.run_in_pid_namespace(
            full_command, what=what, env=full_env, timeout=timeout, capture=capture
        )

    def host_name(self, host: int) -> str:
        """Return the name of a host (numbered from 1). Raises ConfigError if it does not exist or is down."""
        if not 1 <= host <= self.layout.hosts:
            raise ConfigError(f"host: got {host}, expected 1 to {self.layout.hosts}")
        self._check_up()
        return self.layout.host_names[host - 1]

    def _check_up(self) -> None:
        if not self.folder.exists():
            raise ConfigError(_no_lab(self.layout.name))

    def _variables(self) -> dict[str, str]:
        """Return the hosts' environment: the network interface, the master address and one thread."""
        interface = dict.fromkeys(
            ("GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME", "HOROVOD_GLOO_IFACE"), INTERFACE
        )
        master = {"MASTER_ADDR": self.layout.address(1), "MASTER_PORT": "29500"}
        return {"OMP_NUM_THREADS": "1", **interface, **master}

    def _mpirun(self, ranks: int, sessions: str, interface: str) -> list[str]:
        """Return the mpirun command for the lab. `sessions` is the folder for mpirun's session files."""
        per_host, remainder = divmod(ranks, self.layout.hosts)
        shares = [(host, per_host + (index < remainder)) for index, host in enumerate(self.layout.host_names)]
        # `shares` holds (host, ranks), with the most ranks first. Only ranks on one host use shared memory.
        links = "tcp,self,sm" if shares[0][1] > 1 else "tcp,self"
        network = self.layout.network
        return [
            str(find_mpirun()), "-n", str(ranks),
            "--host", ",".join(f"{host}:{share}" for host, share in shares if share),
            "--prtemca", "plm_ssh_agent", f"sh {self.folder / 'agent'}",
            "--prtemca", "prte_if_include", network, "--prtemca", "prte_tmpdir_base", sessions,
            "--mca", "pml", "ob1", "--mca", "btl", links, "--mca", "btl_tcp_if_include", interface or network,
            "--oversubscribe", "--bind-to", "none", "--mca", "mpi_yield_when_idle", "1",
        ]  # fmt: skip


def remove_lab(name: str, ident: str = "") -> None:
    """Remove a lab, even a half-built one. With `ident`, do so only if the lab still has that id."""
    _check_name(name)
    with _locked():
        file = STATE / name / "lab.json"
        if not ident or (file.exists() and json.loads(file.read_text())["ident"] == ident):
            _remove(name)


def _check_name(name: str) -> None:
    if not re.fullmatch(r"[a-z0-9]{1,20}", name):
        raise ConfigError(f"name: got {name!r}, expected 1 to 20 lower-case letters and digits")


def _no_lab(name: str) -> str:
    return f"name: no lab {name!r} is up; make it: netlab.py up --name {name}"


def _remove(name: str) -> None:
    netns.remove(name)
    # Opening the FIFO wakes the watcher of a kept lab, which then exits.
    with suppress(OSError):  # nobody listens
        os.close(os.open(STATE / name / "gone", os.O_WRONLY | os.O_NONBLOCK))
    shutil.rmtree(STATE / name, ignore_errors=True)


@contextmanager
def _locked() -> Iterator[None]:
    """Hold the machine-wide lock under which labs are created and removed."""
    if os.geteuid() != 0:
        raise ConfigError(netns.unavailable_reason())
    STATE.mkdir(mode=0o700, exist_ok=True)
    with (STATE / "lock").open("w") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        yield
