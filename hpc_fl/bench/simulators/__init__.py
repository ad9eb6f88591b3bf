"""``hpc-fl bench simulators``: FedAvg's MNIST recipe in hpc_fl, Flower's simulation and pfl-research.

Every run is alone in a network namespace without a way out. The runs alternate.
"""

import json
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from statistics import median
from typing import Final

from hpc_fl.bench import BenchmarkOptions
from hpc_fl.bench.processes import memory_share_of, run_on_host
from hpc_fl.bench.record import Record
from hpc_fl.cluster.netlab.lab import NetLab
from hpc_fl.comm.launch.mpirun import available_cores, environment, mpirun_command
from hpc_fl.core.telemetry.track import track
from hpc_fl.errors import ConfigError

TARGET: Final = 0.3
_PEERS: Final = "flwr", "pfl"
_NO_TELEMETRY: Final = {
    "FLWR_TELEMETRY_ENABLED": "0",
    "FLWR_DISABLE_UPDATE_CHECK": "1",
    "RAY_USAGE_STATS_ENABLED": "0",
}
_UNITS: Final = {"training": "s", "round": "s", "memory": "GB", "accuracy": "%"}

Setting = tuple[str, int, int]
"""A framework, its worker processes, and the threads of each."""


def run(options: dict[str, str]) -> Iterator[list[Record]]:
    """Yield the time, the memory and the accuracy of every setting, and then the targets."""
    opts = BenchmarkOptions("simulators", options, None, **{name: f"{sys.prefix}/{name}" for name in _PEERS})
    pythons = {"hpc_fl": sys.executable} | {name: f"{opts[name]}/bin/python" for name in _PEERS}
    for name, python in pythons.items():
        if not Path(python).exists():
            raise ConfigError(f"{name}: {python} is missing; run bash scripts/install_baseline.sh {name}")
    cores, data, rounds = available_cores(), str(Path(opts["data"]).absolute()), opts.number("rounds", 5)
    layouts = {"one": (1, 1), "threads": (1, cores), "workers": (cores, 1)}
    found: dict[Setting, list[Mapping[str, float]]] = {
        (name, *layouts[layout]): [] for name in pythons for layout in opts.names("layouts", layouts)
    }
    turns = {f"{_label(one)}, turn {turn + 1}": one for turn in range(opts.number("turns")) for one in found}
    with NetLab(1) as lab:
        for setting in track(turns):
            found[setting].append(
                run_on_host(measure, pythons[setting[0]], setting, data, rounds, lab=lab, host=1)
            )
    yield list(compare(found))


def compare(found: Mapping[Setting, Sequence[Mapping[str, float]]]) -> Iterator[Record]:
    """Set the medians of hpc_fl's fastest setting against every other. The best peers are the targets."""
    medians = {key: {one: median(run[key] for run in runs) for one, runs in found.items()} for key in _UNITS}
    ours = min((one for one in found if one[0] == "hpc_fl"), key=medians["round"].__getitem__)
    targets = {"training": (_PEERS, TARGET), "round": (_PEERS, TARGET), "memory": (("flwr",), 1.0)}
    for key, values in medians.items():
        peers, target = targets.get(key, ((), None))
        best = min((one for one in found if one[0] in peers), key=values.__getitem__, default=None)
        for other in (one for one in found if one != ours):
            yield Record.of(
                key, values[ours], _label(other), values[other], target if other == best else None,
                unit=_UNITS[key], ranks=ours[1], threads=ours[2],
            )  # fmt: skip


def _label(setting: Setting) -> str:
    return "{}, {} x {} threads".format(*setting)


def measure(python: str, setting: Setting, data: str, rounds: int) -> dict[str, float]:
    """Run one setting. Call this in a PID namespace, whose other processes all count as the run's."""
    (name, workers, threads), peak = setting, 0
    with tempfile.TemporaryDirectory() as folder:
        command = [python, "-m", f"{__name__}.in_{name}", data, str(rounds), folder]
        if workers > 1 and name == "hpc_fl":
            command = mpirun_command(workers, command)
        elif workers > 1 and name == "pfl":
            command[1:1] = ["-m", "torch.distributed.run", f"--nproc-per-node={workers}"]
        own = {"OMP_NUM_THREADS": str(threads), "WORKERS": str(workers), "FLWR_HOME": folder}
        variables = environment() | _NO_TELEMETRY | own | {"GLOO_SOCKET_IFNAME": "lo"}
        if name in _PEERS:
            variables["GOMP_SPINCOUNT"] = "300000"  # OpenMP's default, which importing hpc_fl would lower
        with subprocess.Popen(command, env=variables, stdout=sys.stderr) as process:
            while process.poll() is None:
                pids = {path.name for path in Path("/proc").glob("[0-9]*")} - {
                    Path("/proc/self").resolve().name
                }
                peak = max(peak, sum(map(memory_share_of, pids)))
                with suppress(subprocess.TimeoutExpired):
                    process.wait(1)
        if process.returncode:
            sys.exit(process.returncode)
        return {**json.loads(Path(folder, "result.json").read_text()), "memory": peak / 1e9}
