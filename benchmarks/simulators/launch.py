"""Starts one framework's processes, with its telemetry off, and collects the results of their runs."""

import json
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

from hpc_fl.bench.processes import read_sizes
from hpc_fl.comm.launch.mpirun import environment, mpirun_command

PEERS: Final = "flwr", "pfl"
NO_TELEMETRY: Final = {
    "FLWR_TELEMETRY_ENABLED": "0",
    "FLWR_DISABLE_UPDATE_CHECK": "1",
    "RAY_USAGE_STATS_ENABLED": "0",
}


class Setting(NamedTuple):
    """A framework, its worker processes, and the threads of each."""

    framework: str
    workers: int
    threads: int


def launch(python: str, setting: Setting, runs: Sequence[Mapping[str, Any]]) -> list[list[dict[str, Any]]]:
    """Make the runs, each given by the arguments of a ``Run``, and return their results by run and rank.

    Call this in a network namespace, and in a PID namespace, whose other processes all count as the runs'.
    """
    name, workers, threads = setting
    peak = 0
    with tempfile.TemporaryDirectory() as folder:
        command = [python, "-m", f"{__package__}.in_{name}", json.dumps(runs), folder]
        # Flower starts its own workers, and reads their number from WORKERS.
        if workers > 1 and name == "hpc_fl":
            command = mpirun_command(workers, command)
        elif workers > 1 and name == "pfl":
            command[1:1] = ["-m", "torch.distributed.run", f"--nproc-per-node={workers}"]
        layout = {"OMP_NUM_THREADS": str(threads), "WORKERS": str(workers), "FLWR_HOME": folder}
        variables = environment() | NO_TELEMETRY | layout | {"GLOO_SOCKET_IFNAME": "lo"}
        if name in PEERS:
            variables["GOMP_SPINCOUNT"] = "300000"  # OpenMP's default, which importing hpc_fl would lower

        with subprocess.Popen(command, env=variables, stdout=sys.stderr) as process:
            # Sampling takes time from the workers, and only the recipe reports its memory.
            while runs[0]["name"] == "mnist" and process.poll() is None:
                # Every second, sum the memory of all processes in the namespace except this one.
                pids = {path.name for path in Path("/proc").glob("[0-9]*")}
                pids = pids - {Path("/proc/self").resolve().name}
                peak = max(peak, sum(map(_memory_share_of, pids)))
                with suppress(subprocess.TimeoutExpired):
                    process.wait(1)
        if process.returncode:
            sys.exit(process.returncode)

        files = [sorted(Path(folder).glob(f"{index}/rank*.json")) for index in range(len(runs))]
        return [
            [json.loads(file.read_text()) | {"memory": peak / 1e9} for file in by_rank] for by_rank in files
        ]


def _memory_share_of(pid: str) -> int:
    """Return a process's memory in bytes, with shared pages divided among their users, or 0 if it is gone."""
    try:
        return read_sizes(f"/proc/{pid}/smaps_rollup", ("Pss",))["Pss"]
    except ProcessLookupError, FileNotFoundError:
        return 0
