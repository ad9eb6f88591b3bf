"""Start programs for tests, each in a process group of its own and with a time limit."""

import os
import random
import signal
import socket
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

import pytest

from hpc_fl.comm.launch.mpirun import environment, mpirun_command

ROOT = Path(__file__).parents[2]
TIME_LIMIT = 600.0
PYTHONPATH = os.pathsep.join(map(str, (ROOT, ROOT / "tests", Path(__file__).with_name("startup"))))
"""For programs on the hosts of a virtual cluster."""
PYTEST = ("-m", "pytest", "-p", "no:cacheprovider", "-q", "-x", "--color=no")
"""Python's arguments for a pytest session of which every rank runs a copy."""
SLEEPING_RANKS = {
    "OMPI_MCA_mpi_yield_when_idle": "1",
    "OMPI_MCA_threads_pthreads_yield_strategy": "nanosleep",
}
"""A waiting rank sleeps. One that only yields its core still spins on it, and starves the tests beside it."""


def start(command, folder=ROOT, **variables):
    """Start `command` in `folder` with the checkout importable and stderr merged into stdout."""
    # A program that inherits these variables from a rank would take itself for that rank.
    env = {name: value for name, value in os.environ.items() if not name.startswith(("OMPI_", "PMIX_"))}
    paths = [variables.pop("PYTHONPATH", None), env.get("PYTHONPATH"), str(ROOT)]
    env["PYTHONPATH"] = os.pathsep.join(filter(None, paths))
    env |= SLEEPING_RANKS
    env.pop("OMP_NUM_THREADS", None)  # It is for pytest's processes. A job has its default, as a user's does.
    return subprocess.Popen(
        command, cwd=folder, env=env | variables, process_group=0, text=True, errors="replace",
        stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
    )  # fmt: skip


def finish(process, seconds=TIME_LIMIT):
    """Return the exit code and output of a started program. If it takes too long, kill it and fail."""
    try:
        output, _ = process.communicate(timeout=seconds)
    except subprocess.TimeoutExpired:
        for _ in range(2):  # a second SIGINT makes our launcher kill its ranks, which are in other groups
            process.send_signal(signal.SIGINT)
            time.sleep(0.5)
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        output, _ = process.communicate(timeout=60)
        pytest.fail(f"still running after {seconds} s: {process.args}\n{output}")
    return process.returncode, output


def wait_until(holds, explain=str, seconds=TIME_LIMIT):
    """Wait until `holds()` is true. If that takes too long, fail with the text of `explain()`."""
    deadline = time.monotonic() + seconds
    while not holds():
        assert time.monotonic() < deadline, f"still waiting after {seconds} s\n{explain()}"
        time.sleep(0.02)


def free_ports(count):
    """Return unused ports for servers that bind later, from below the range of outgoing connections."""
    first_outgoing_port = int(Path("/proc/sys/net/ipv4/ip_local_port_range").read_text().split()[0])
    ports = []
    for port in random.SystemRandom().sample(range(10_000, max(first_outgoing_port, 20_000)), 1000):
        with suppress(OSError), socket.socket() as probe:
            probe.bind(("127.0.0.1", port))
            ports.append(port)
        if len(ports) == count:
            break
    return ports


def run(command, folder=ROOT, seconds=TIME_LIMIT, **variables):
    """Run `command` with one thread per process, and return its exit code and output."""
    return finish(start(command, folder, OMP_NUM_THREADS="1", **variables), seconds)


def mpirun(ranks, *arguments, folder=ROOT, seconds=TIME_LIMIT, **variables):
    """Run Python with `arguments` on `ranks` ranks, and return the exit code and output."""
    command = mpirun_command(ranks, [sys.executable, *map(str, arguments)])
    return run(command, folder, seconds, **environment({}), **variables)


def torchrun_command(ranks, *arguments):
    """Return the command of a torchrun whose store listens on loopback only. `arguments` are torchrun's."""
    wrapper = Path(__file__).with_name("loopback_torchrun.py")
    return [sys.executable, str(wrapper), f"--nproc-per-node={ranks}", *map(str, arguments)]


def torchrun(ranks, *arguments, folder=ROOT, seconds=TIME_LIMIT, **variables):
    """Run a script, or `-m` and a module, on `ranks` ranks of torchrun. Return the exit code and output.

    Options of torchrun may come first. The store and all gloo groups listen on loopback only.
    """
    variables = {"GLOO_SOCKET_IFNAME": "lo"} | variables
    return run(torchrun_command(ranks, *arguments), folder, seconds, **variables)


def assert_tests_pass(ranks, *arguments, **options):
    """Run pytest with `arguments` on `ranks` ranks, and assert that every rank passes."""
    code, output = mpirun(ranks, *PYTEST, *arguments, **options)
    assert code == 0, output
    assert output.count(" passed") == ranks, output
