"""``benchmarks.simulators``: the MNIST recipe and the standard jobs in hpc_fl, Flower and pfl-research.

Every run is alone in a network namespace without a way out. The runs alternate.
"""

import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from statistics import median
from typing import Final

from benchmarks import BenchmarkOptions
from benchmarks.netlab.workers import run_on_host
from benchmarks.simulators.launch import PEERS, Setting, launch
from hpc_fl.bench.record import Record
from hpc_fl.cluster.netlab.lab import NetLab
from hpc_fl.comm.launch.allocation import available_cores
from hpc_fl.core.telemetry.track import track
from hpc_fl.errors import ConfigError

TARGET: Final = 0.3
_UNITS: Final = {"training": "s", "round": "s", "memory": "GB", "accuracy": "%"}


def run(options: dict[str, str]) -> Iterator[list[Record]]:
    """Yield the measurements and the targets of each chosen job."""
    # The other frameworks import this package, and must not pay for the engine's modules.
    from benchmarks.simulators.jobs import JOBS
    from benchmarks.simulators.standard import race, scale

    opts = BenchmarkOptions("simulators", options, None, **{name: f"{sys.prefix}/{name}" for name in PEERS})
    names = opts.names("jobs", {"mnist": None, **JOBS})
    turns = opts.number("turns")
    ranks = opts.numbers("ranks")
    rounds = {
        name: opts.number("rounds", 2) if opts["rounds"] else JOBS[name].rounds
        for name in JOBS
        if name in names
    }
    computing = {name: count for name, count in rounds.items() if not JOBS[name].sleeps}

    needed: Sequence[str] = ()
    if computing or "mnist" in names:
        needed = PEERS
    elif "device" in names:
        needed = ["pfl"]
    peers = [name for name in opts.names("peers", dict.fromkeys(PEERS)) if name in needed]
    pythons = {"hpc_fl": sys.executable} | {name: f"{opts[name]}/bin/python" for name in peers}
    for name, python in pythons.items():
        if not Path(python).exists():
            raise ConfigError(f"{name}: {python} is missing; run bash scripts/install_baseline.sh {name}")

    with NetLab(1) as lab:
        if "mnist" in names:
            yield _time_recipe(lab, pythons, opts)
        if computing:
            yield list(race(lab, pythons, computing, workers=2, turns=turns))
        if "device" in names:
            pythons.pop("flwr", None)
            yield list(race(lab, pythons, {"device": rounds["device"]}, workers=8, turns=turns))
        if "scaling" in names:
            yield from scale(lab, ranks, rounds["scaling"])


def _time_recipe(lab: NetLab, pythons: Mapping[str, str], opts: BenchmarkOptions) -> list[Record]:
    """Return the time, the memory and the accuracy of the MNIST recipe in every setting."""
    from benchmarks.simulators.recipe import MNIST

    cores = available_cores()
    data = str(Path(opts["data"]).absolute())
    rounds = opts.number("rounds", 5) if opts["rounds"] else MNIST.rounds
    # A layout is (worker processes, threads of each).
    layouts = {"one": (1, 1), "threads": (1, cores), "workers": (cores, 1)}
    results: dict[Setting, list[Mapping[str, float]]] = {
        Setting(name, *layouts[layout]): [] for name in pythons for layout in opts.names("layouts", layouts)
    }
    turns: dict[str, Setting] = {}
    for turn in range(opts.number("turns")):
        for setting in results:
            turns[f"{_label(setting)}, turn {turn + 1}"] = setting

    for setting in track(turns):
        results[setting].append(
            run_on_host(measure, pythons[setting.framework], setting, data, rounds, lab=lab, host=1)
        )
    return list(compare(results))


def compare(results: Mapping[Setting, Sequence[Mapping[str, float]]]) -> Iterator[Record]:
    """Set the medians of hpc_fl's fastest setting against every other. The best peers are the targets."""
    medians = {
        key: {setting: median(run[key] for run in runs) for setting, runs in results.items()}
        for key in _UNITS
    }
    ours = min(
        (setting for setting in results if setting.framework == "hpc_fl"), key=medians["round"].__getitem__
    )
    # For each quantity: the frameworks whose best setting carries the target, and that target.
    targets = {"training": (PEERS, TARGET), "round": (PEERS, TARGET), "memory": (("flwr",), 1.0)}
    for key, values in medians.items():
        peers, target = targets.get(key, ((), None))
        best = min(
            (setting for setting in results if setting.framework in peers),
            key=values.__getitem__,
            default=None,
        )
        for other in (setting for setting in results if setting != ours):
            yield Record.of(
                key, values[ours], _label(other), values[other], target if other == best else None,
                unit=_UNITS[key], ranks=ours.workers, threads=ours.threads,
            )  # fmt: skip


def _label(setting: Setting) -> str:
    return "{}, {} x {} threads".format(*setting)


def measure(python: str, setting: Setting, data: str, rounds: int) -> dict[str, float]:
    """Run the MNIST recipe in one setting, and return rank 0's results. See :func:`launch`."""
    return launch(python, setting, [{"data": data, "rounds": rounds, "name": "mnist"}])[0][0]
