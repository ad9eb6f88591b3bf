"""The network namespaces behind :mod:`hpc_fl.cluster.netlab.lab`: creation, removal, counters and commands.

::

    namespace netlab-NAME-h1        namespace netlab-NAME-switch
    lo   eth0 (10.77.K.1) ======== p1 --+
    namespace netlab-NAME-h2            +-- bridge br0
    lo   eth0 (10.77.K.2) ======== p2 --+

The machine's own network is untouched: the bridge and both ends of each veth pair are created inside
namespaces. Only the standard library is imported.
"""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from hpc_fl.comm.launch.watchdog import children
from hpc_fl.errors import ConfigError, HpcFlError, TransportTimeout

INTERFACE: Final = "eth0"
"""The name of every host's only interface beside its loopback."""
MAX_HOSTS: Final = 250
_PREFIX: Final = "netlab-"
_STEP_LIMIT: Final = 30.0
_KILL_LIMIT: Final = 10.0
_EXIT_SECONDS: Final = 5.0
_POLL_SECONDS: Final = 0.01
_BURST_SECONDS: Final = 1e-3
QUEUE: Final = 20e-3
"""The default length of a link's queue, in seconds at the link's rate."""
_UNITS: Final = {
    prefix + unit: scale * bits
    for unit, bits in (("bit", 1), ("bps", 8))
    for prefix, scale in (
        ("", 1), ("k", 10**3), ("m", 10**6), ("g", 10**9), ("t", 10**12),
        ("ki", 2**10), ("mi", 2**20), ("gi", 2**30), ("ti", 2**40),
    )
}  # fmt: skip


@dataclass(frozen=True)
class LabLayout:
    """The parameters of a lab; see NetLab. `number` is the K of 10.77.K.0/24, and `ident` a unique id."""

    name: str
    ident: str
    number: int
    hosts: int
    rate: str
    mtu: int
    queue: float = QUEUE
    delay: float = 0.0

    @property
    def network(self) -> str:
        return f"10.77.{self.number}.0/24"

    @property
    def host_names(self) -> list[str]:
        """The names NAME-h1, NAME-h2 and so on, which are unique across labs."""
        return [f"{self.name}-h{host}" for host in range(1, self.hosts + 1)]

    def address(self, host: int) -> str:
        """Return the IPv4 address of a host, numbered from 1."""
        return f"10.77.{self.number}.{host}"


def bits_per_second(rate: str) -> float | None:
    """Convert a rate in tc's notation (``kbps`` means kilobytes) to bits per second, or ``none`` to None.

    Raises ConfigError for an invalid rate, which includes a percentage.
    """
    if rate == "none":
        return None
    match = re.fullmatch(r"(\d+(?:\.\d*)?|\.\d+)([a-z]*)", rate.lower())
    # The groups are the number and the unit. An unknown unit gives 0, like any other invalid rate.
    bits = float(match[1]) * _UNITS.get(match[2] or "bit", 0) if match else 0
    if not bits:
        raise ConfigError(f"rate: got {rate!r}, expected none or what tc takes: 1gbit, 250mbit, 100mbps, ...")
    return bits


def namespace(host_name: str) -> str:
    """Return the name of the network namespace of a host (NAME-h1) or a switch (NAME-switch)."""
    return _PREFIX + host_name


def call(command: Sequence[str], *lines: str) -> str:
    """Run ip or tc with `lines` on stdin and return its stdout. Raises HpcFlError if it fails."""
    text = "".join(f"{line}\n" for line in lines)
    try:
        done = subprocess.run(
            command, input=text, capture_output=True, text=True, check=False, timeout=_STEP_LIMIT
        )
    except FileNotFoundError:
        raise ConfigError(unavailable_reason()) from None
    if done.returncode:
        raise HpcFlError(f"netlab: {' '.join(command)} failed: {' '.join(done.stderr.split())}")
    return done.stdout


def unavailable_reason(rate: str = "1gbit") -> str:
    """Return why this machine and user cannot create a lab and what to do about it, or "" if they can."""
    if os.geteuid() != 0:
        return "netlab: network namespaces need root: use sudo, or a container started with --privileged"
    tools = {"ip": "iproute2", "tc": "iproute2", "unshare": "util-linux", "setpriv": "util-linux"}
    if missing := [tool for tool in tools if shutil.which(tool) is None]:
        return f"netlab: no {missing[0]} on PATH: apt-get install {tools[missing[0]]}"

    # Try it in throwaway namespaces: first an empty command, and then the shaping of a link.
    shape = "tc qdisc add dev lo root tbf rate 1gbit burst 64kb latency 20ms"
    probe = ["unshare", "--net", "--uts", "--pid", "--fork", "--kill-child", "--mount-proc", "sh", "-c"]
    unshaped = "this kernel has no sch_tbf: --rate none leaves links unshaped"
    for script, advice in (
        ("true", "this container may not make namespaces: start it with --privileged"),
        ("true" if rate == "none" else shape, unshaped),
    ):
        done = subprocess.run([*probe, script], capture_output=True, text=True, check=False, timeout=30)
        if done.returncode:
            return f"netlab: {advice} ({(done.stderr.strip() or 'no reason given').splitlines()[0]})"
    return ""


def namespaces(name: str) -> list[str]:
    """Return the existing namespaces of the lab with this name, even if it is half-built."""
    lab_pattern = re.compile(rf"{_PREFIX}{re.escape(name)}-(?:switch|h\d+)")
    existing = (line.split()[0] for line in call(["ip", "netns", "list"]).splitlines() if line.strip())
    return [space for space in existing if lab_pattern.fullmatch(space)]


def build(layout: LabLayout) -> None:
    """Create the lab's namespaces, links and shapers. Raises HpcFlError, and may leave a partial lab."""
    switch = namespace(f"{layout.name}-switch")
    call(["ip", "netns", "add", switch])
    call(
        ["ip", "-n", switch, "-batch", "-"],
        # No IPv6 and no multicast snooping: the counters shall see the ranks' traffic only.
        f"link add br0 mtu {layout.mtu} type bridge mcast_snooping 0",
        "link set br0 addrgenmode none",
        "link set br0 up",
    )
    for number, host in enumerate(layout.host_names, 1):
        _build_host(layout, number, namespace(host), switch)
    if layout.delay:  # latency.py forwards the frames in place of the bridge.
        ports = (f"p{number}" for number in range(1, layout.hosts + 1))
        program = [sys.executable, str(Path(__file__).with_name("latency.py")), f"{layout.delay}", *ports]
        background = ["sh", "-c", '"$@" </dev/null >/dev/null 2>&1 &', "aside"]
        call([*background, "ip", "netns", "exec", switch, *program])


def _build_host(layout: LabLayout, number: int, space: str, switch: str) -> None:
    """Create a host's namespace ``space``, and a shaped veth pair from it to the namespace ``switch``."""
    call(["ip", "netns", "add", space])
    port = f"p{number}"
    ends = f"netns {space} type veth peer name {port} mtu {layout.mtu} netns {switch}"
    call(["ip", "-batch", "-"], f"link add {INTERFACE} mtu {layout.mtu} {ends}")
    # With a delay, latency.py reads the port, which must then stay off the bridge.
    joined = [] if layout.delay else [f"link set {port} master br0"]
    call(
        ["ip", "-n", switch, "-batch", "-"],
        f"link set {port} addrgenmode none",
        *joined,
        f"link set {port} up",
    )
    call(
        ["ip", "-n", space, "-batch", "-"],
        "link set lo up",
        f"link set {INTERFACE} addrgenmode none",
        f"addr add {layout.address(number)}/24 dev {INTERFACE}",
        f"link set {INTERFACE} up",
    )
    # The host's end shapes what the host sends, and the switch's end what it receives: full duplex.
    for where, device in ((space, INTERFACE), (switch, port)):
        if shape := _shape(layout):
            call(["tc", "-n", where, "qdisc", "add", "dev", device, "root", "tbf", *shape])


def _shape(layout: LabLayout) -> list[str]:
    """Return the tbf options of a link, or an empty list if it is unshaped."""
    rate = bits_per_second(layout.rate)
    if rate is None:
        return []
    # After a pause, a whole burst passes unshaped, so keep it short: 1 ms, but at least two packets. Longer
    # bursts do not raise the throughput.
    burst = max(2 * (layout.mtu + 14), int(rate / 8 * _BURST_SECONDS))  # An Ethernet header has 14 bytes.
    queue = max(16 * layout.mtu, int(rate / 8 * layout.queue))
    return ["rate", f"{rate:.0f}bit", "burst", f"{burst}b", "limit", f"{burst + queue}b"]


def remove(name: str) -> None:
    """Kill the processes in the lab's namespaces and delete the namespaces, if there are any."""
    spaces = namespaces(name)
    deadline = time.monotonic() + _KILL_LIMIT
    while pids := [pid for space in spaces for pid in call(["ip", "netns", "pids", space]).split()]:
        if time.monotonic() > deadline:
            raise HpcFlError(f"netlab: {pids} in lab {name!r} do not die, {_KILL_LIMIT:g} s after SIGKILL")
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(int(pid), signal.SIGKILL)
        time.sleep(_POLL_SECONDS)
    for space in spaces:  # a namespace takes its interfaces along, and a cable goes with either of its ends
        call(["ip", "netns", "del", space])


def counters(host_name: str) -> dict[str, int]:
    """Return the bytes and packets that a host's interface has received (rx) and sent (tx)."""
    answer = call(["ip", "-n", namespace(host_name), "-j", "-s", "link", "show", "dev", INTERFACE])
    stats = json.loads(answer)[0]["stats64"]
    return {f"{way}_{what}": int(stats[way][what]) for way in ("rx", "tx") for what in ("bytes", "packets")}


# When the first process of a PID namespace dies, the kernel kills all others, whatever their signal handlers
# and sessions. The first process dies with the thread that called run_in_pid_namespace(), even on
# SIGKILL. unshare's own stderr is dropped, because it complains about a SIGKILL that it cannot pass on.
_IN_PID_NAMESPACE: Final = (
    "sh", "-c", 'exec "$@" 3>&2 2>/dev/null', "whole",
    "setpriv", "--pdeathsig", "KILL", "unshare", "--pid", "--fork", "--kill-child", "--mount-proc",
    "sh", "-c", '"$@" 2>&3 3>&-; exit $?', "whole",
)  # fmt: skip


def run_in_pid_namespace(
    command: Sequence[str], *, what: str, env: Mapping[str, str], timeout: float | None, capture: bool
) -> subprocess.CompletedProcess[str]:
    """Run a command in its own PID namespace, so that none of its descendants survives it.

    Args:
        command: The command. It gets no stdin.
        what: The command's description in the timeout message.
        env: The complete environment.
        timeout: The limit in seconds, or None.
        capture: Whether to capture stdout and stderr.

    Returns:
        The completed process. Death by signal N gives exit code 128 + N.

    Raises:
        TransportTimeout: After `timeout`, with the end of any captured output.
    """
    pipe = subprocess.PIPE if capture else None
    process = subprocess.Popen(
        [*_IN_PID_NAMESPACE, *command], env=env, stdin=subprocess.DEVNULL, stdout=pipe, stderr=pipe,
        text=True, errors="replace",
    )  # fmt: skip
    try:
        out, err = process.communicate(timeout=timeout)
    except BaseException as error:
        _kill_namespace(process)
        if not isinstance(error, subprocess.TimeoutExpired):
            raise
        out, err = process.communicate()
        captured = f"\n{out[-2000:]}{err[-2000:]}" if capture else ""
        raise TransportTimeout(f"still running after {timeout:g} s, killed: {what}{captured}") from None
    code = process.returncode
    return subprocess.CompletedProcess(list(command), code if code >= 0 else 128 - code, out, err)


def _kill_namespace(process: subprocess.Popen[str]) -> None:
    """Kill the PID namespace's first process, and wait until unshare has seen all the others exit."""
    for child in children(process.pid) or ():
        with suppress(OSError):  # ended meanwhile
            os.kill(int(child), signal.SIGKILL)
    try:
        process.wait(_EXIT_SECONDS)
    except subprocess.TimeoutExpired:  # killed before it had a child, or this kernel does not list children
        process.kill()
        process.wait()
