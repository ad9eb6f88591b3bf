"""The hosts of an elastic job, and the placement of its workers. Only the standard library is imported."""

import os
import re
import subprocess
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from socket import gethostname
from typing import Final, Literal

from hpc_fl.core.text_input import decode
from hpc_fl.errors import ConfigError

_ENTRY: Final = re.compile(r"(\w[\w.@-]*)(?:(?::|\s+slots\s*=\s*)0*([1-9]\d*))?(?:\s+max.slots\s*=\s*\d+)?")
"""Matches ``h1``, ``h1:2`` or ``h1 slots=2``, and ignores ``max_slots``. The groups are host and slots."""
_SCONTROL_SECONDS: Final = 60.0


@dataclass(frozen=True)
class Host:
    """A machine on which workers can start.

    Attributes:
        name: The name that ssh or srun is given.
        slots: The number of workers that it takes.
        via: The way in which a process is started there.
        address: Its name or address in the network.
    """

    name: str
    slots: int
    via: Literal["local", "ssh", "srun"]
    address: str


@dataclass(frozen=True)
class Place:
    """A worker's host, and its number among the workers there, which selects its GPU."""

    host: Host
    local_rank: int


def this_host(slots: int) -> Host:
    """Return the launcher's own machine."""
    return Host("localhost", slots, "local", "127.0.0.1")


def parse_hosts(text: str) -> list[Host]:
    """Parse the value of ``-H``, such as ``h1:2,h2:2``. Raises ConfigError if it is malformed."""
    return _parse_entries(text.split(","), "-H", "h1:2,h2:2")


def read_hostfile(path: Path) -> list[Host]:
    """Read a hostfile with lines such as ``h1 slots=2``. Raises ConfigError if it cannot be used."""
    return _parse_entries(_host_lines(path), "--hostfile", "'h1 slots=2'")


def require_plain_hostfile(path: Path) -> None:
    """Raise ConfigError for a hostfile that mpirun would refuse without saying why."""
    if not path.is_file():  # mpirun explains a missing file, and a pipe can be read only once.
        return
    _host_lines(path)
    for number, line in enumerate(path.read_bytes().split(b"\n"), 1):
        entry = line.partition(b"#")[0]
        if b"\r" in entry or not entry.isascii():
            raise ConfigError(
                f"--hostfile: line {number} of {path} is {entry!r}, which mpirun cannot read. Save the file "
                "as ASCII text with Unix line ends, as dos2unix does."
            )


def _host_lines(path: Path) -> list[str]:
    """Return a hostfile's lines without comments and blank ones. Raise ConfigError if none is left."""
    try:
        lines = [line.partition("#")[0] for line in decode(path.read_bytes()).splitlines()]
    except OSError as error:
        raise ConfigError(f"--hostfile: cannot read {path} ({error.strerror}); check the path") from error
    except UnicodeError as error:
        raise ConfigError(f"--hostfile: {path}: {error}") from None
    if not (entries := [line for line in lines if line.strip()]):
        raise ConfigError(f"--hostfile: {path} names no host; add a line such as 'h1 slots=2' for each")
    return entries


def _parse_entries(entries: Iterable[str], option: str, example: str) -> list[Host]:
    slots = Counter[str]()
    local_names = ("localhost", "127.0.0.1", gethostname(), gethostname().partition(".")[0])
    for entry in entries:
        if not (parsed := _ENTRY.fullmatch(entry.strip())):
            raise ConfigError(
                f"{option}: got {entry.strip()!r}, expected a host with 1 or more slots, as in {example}"
            )
        host_name = "localhost" if parsed[1] in local_names else parsed[1]
        slots[host_name] += int(parsed[2] or 1)
    return [
        this_host(count) if name == "localhost" else Host(name, count, "ssh", name.rpartition("@")[2])
        for name, count in slots.items()
    ]


def slurm_nodes() -> int:
    """Return the number of nodes of the Slurm allocation around this process, or 0 if there is none."""
    return int(os.environ.get("SLURM_JOB_NUM_NODES", "1")) if "SLURM_JOB_ID" in os.environ else 0


def slurm_tasks() -> int | None:
    """Return the number of tasks that the Slurm job has asked for, or None if it has named none."""
    if "SLURM_NTASKS" in os.environ:
        return int(os.environ["SLURM_NTASKS"])
    if "SLURM_NTASKS_PER_NODE" in os.environ:  # Slurm 23.02.3 and 23.02.4 set only this one.
        return int(os.environ.get("SLURM_NNODES", "1")) * int(os.environ["SLURM_NTASKS_PER_NODE"])
    return None


def slurm_hosts(workers: int | None) -> list[Host]:
    """Return the nodes of the Slurm allocation, with a slot for each task.

    If `workers` is another number than that of the tasks, so many slots are spread evenly instead.

    Raises:
        ConfigError: If scontrol fails.
    """
    # Slurm abbreviates repeated counts: "2(x3),1" stands for 2, 2, 2, 1.
    groups = re.findall(r"(\d+)(?:\(x(\d+)\))?", os.environ.get("SLURM_TASKS_PER_NODE", ""))
    tasks = [int(count) for count, times in groups for _ in range(int(times or 1))]
    nodes = slurm_nodes()
    if len(tasks) != nodes or workers not in (None, sum(tasks)):
        per_node, remainder = divmod(workers or nodes, nodes)
        tasks = [per_node + 1 if index < remainder else per_node for index in range(nodes)]

    if nodes == 1 and "SLURMD_NODENAME" in os.environ:  # This process already runs on the only node.
        return [this_host(tasks[0])]
    described = _scontrol("--oneliner", "show", "node", os.environ["SLURM_JOB_NODELIST"])
    named_nodes = re.findall(r"^NodeName=(\S+) .*?NodeAddr=(\S+)", described, re.MULTILINE)
    return [
        Host(name, count, "srun", address) for (name, address), count in zip(named_nodes, tasks, strict=True)
    ]


def _scontrol(*arguments: str) -> str:
    try:
        return subprocess.run(
            ["scontrol", *arguments], capture_output=True, text=True, check=True, timeout=_SCONTROL_SECONDS
        ).stdout
    except (OSError, subprocess.SubprocessError) as error:
        raise ConfigError(
            f"cannot list the nodes of the Slurm allocation ({error}); name them with -H instead"
        ) from error


def place_workers(hosts: Sequence[Host], ranks: int | None, spares: int) -> list[Place]:
    """Fill the hosts' slots in order, with the ranks first and then the spares.

    Args:
        hosts: The hosts.
        ranks: The number of ranks. None uses all slots that the spares leave.
        spares: The number of spares.

    Raises:
        ConfigError: If there are too few slots.
    """
    places = [Place(host, index) for host in hosts for index in range(host.slots)]
    rank_count = ranks or max(1, len(places) - spares)
    needed = rank_count + spares
    if needed > len(places):
        raise ConfigError(
            f"-n, --spares: {needed - spares} + {spares} workers need {needed} slots, but the hosts have "
            f"{len(places)}; add hosts or slots, or start fewer workers"
        )
    return places[:needed]
