"""Measures the standard jobs against the other simulators, and on more ranks."""

import sys
from collections.abc import Iterator, Mapping, Sequence
from itertools import product
from statistics import median
from typing import Any, Final

import numpy as np

from benchmarks.netlab.workers import run_on_host
from benchmarks.simulators.jobs import JOBS, SLEEP, settings
from benchmarks.simulators.launch import launch
from benchmarks.simulators.recipe import Run
from hpc_fl.bench.processes import run_worker, worker
from hpc_fl.bench.record import Record, format_value
from hpc_fl.cluster.netlab.lab import NetLab
from hpc_fl.cluster.prediction import forecast
from hpc_fl.cluster.prediction.job import workload_of
from hpc_fl.cluster.prediction.machine import ASSUMED, Machine
from hpc_fl.cluster.prediction.probe import measure_links, measure_step
from hpc_fl.config import make_config
from hpc_fl.core.telemetry.track import say

_CPU_TARGET = 0.85
_DEVICE_TARGET = 0.9
_BALANCE_TARGET = 1.05
_EFFICIENCY_RANKS = 16
_EFFICIENCY_TARGET = 0.85
_ERROR_TARGET = 0.15
_SLEEPS: Final = f"device (steps are sleeps of {1e3 * SLEEP:g} ms)"


def race(
    lab: NetLab, pythons: Mapping[str, str], rounds: Mapping[str, int], workers: int, turns: int
) -> Iterator[Record]:
    """Time the jobs that ``rounds`` names. The frameworks take turns, and run all jobs with one start-up."""
    seconds: dict[str, dict[str, list[float]]] = {name: {} for name in rounds}
    for turn, (framework, python) in product(range(turns), pythons.items()):
        # pfl runs each job once for each estimate of a party's cost that its scheduler can use.
        runs: list[dict[str, Any]] = [
            {"name": name, "rounds": count, "weights": weights}
            for name, count in rounds.items()
            for weights in (list(JOBS[name].pfl_weights()) if framework == "pfl" else [""])
        ]
        results = run_on_host(launch, python, (framework, workers, 1), runs, lab=lab, host=1)
        for arguments, by_rank in zip(runs, results, strict=True):
            run = Run(**arguments)
            mean = by_rank[0]["training"]
            label = f"pfl, scheduled by {run.weights}" if run.weights else framework
            seconds[run.name].setdefault(label, []).append(mean)
            say(f"turn {turn + 1}, {_case(run.name)}, {label}: {format_value(mean, 's')}")
            if framework == "hpc_fl" and run.job.sleeps and not turn:
                yield balance(run, [result["samples"] for result in by_rank])

    for name, by_label in seconds.items():
        yield from against_peers(name, {label: median(times) for label, times in by_label.items()}, workers)


def against_peers(name: str, seconds: Mapping[str, float], workers: int) -> Iterator[Record]:
    """Set hpc_fl's round against every other. The target applies to pfl's fastest setting."""
    best = min((label for label in seconds if label.startswith("pfl")), key=seconds.__getitem__, default=None)
    wanted = _DEVICE_TARGET if JOBS[name].sleeps else _CPU_TARGET
    for label in (label for label in seconds if label != "hpc_fl"):
        target = wanted if label == best else None
        yield Record.of(_case(name), seconds["hpc_fl"], label, seconds[label], target, ranks=workers)


def balance(run: Run, samples: Sequence[Sequence[int]]) -> Record:
    """Set the busiest rank against largest-first, given the counted samples (ranks, timed rounds)."""
    # The baseline does not call the engine's division, whose faults it would share.
    loads = np.zeros((run.rounds - 1, len(samples)))
    # Give each party, largest first, to the least loaded rank. The first round is the warm-up.
    for round_loads, cohort in zip(loads, run.cohorts()[1:], strict=True):
        for size in sorted(run.job.sizes[list(cohort)], reverse=True):
            round_loads[round_loads.argmin()] += size
    busiest = float(np.max(samples, axis=0).mean())
    baseline = float(loads.max(axis=1).mean())
    fields = {"unit": "samples", "ranks": len(samples)}
    return Record.of(
        f"{_SLEEPS}, busiest rank", busiest, "largest first", baseline, _BALANCE_TARGET, **fields
    )


def scale(lab: NetLab, counts: Sequence[int], rounds: int) -> Iterator[list[Record]]:
    """Time the job ``scaling`` on each number of ranks, and predict it from an earlier probe on two."""
    machine = Machine.model_validate(run_worker(probe, where=2))
    workload = workload_of(make_config(settings("scaling", rounds)))
    seconds = {}
    for ranks in sorted(counts):
        predicted = next(forecast.rounds(machine, workload, ranks, 1)).seconds
        runs = [{"name": "scaling", "rounds": rounds}]
        [by_rank] = run_on_host(launch, sys.executable, ("hpc_fl", ranks, 1), runs, lab=lab, host=1)
        seconds[ranks] = by_rank[0]["training"]
        yield list(scaling_point(seconds, ranks, predicted))


def scaling_point(seconds: Mapping[int, float], ranks: int, predicted: float) -> Iterator[Record]:
    """Yield the efficiency and the prediction on ``ranks``, given the measured rounds by number of ranks."""
    case = f"{_SLEEPS}, cohort of {JOBS['scaling'].cohort}"
    fewest = min(seconds)
    efficiency = fewest * seconds[fewest] / (ranks * seconds[ranks])
    # Only one point has a target. Record.accuracy serves for any percentage with a margin.
    margin = 100 * (1 - _EFFICIENCY_TARGET) if (fewest, ranks) == (1, _EFFICIENCY_RANKS) else None
    yield Record.of(case, seconds[ranks], "predicted", predicted, None, ranks=ranks)
    error = 100 * abs(predicted / seconds[ranks] - 1)
    yield Record.at_most(f"{case}, error of predict", error, 100 * _ERROR_TARGET, "%", ranks=ranks)
    yield Record.accuracy(
        f"{case}, efficiency", 100 * efficiency, f"ranks={fewest}", 100, margin, ranks=ranks
    )


def probe() -> dict[str, Any]:
    """Measure the links and the step as ``hpc-fl probe`` does, and return the machine (collective)."""
    with worker(1) as (transport, _):
        step, _ = measure_step(transport, make_config(settings("scaling", 1)), crowding=1.0)
        # Sleeping ranks need no core each, and the model is too small for the kernels' speed to matter.
        known = {"step": step, "places": None, "kernels": ASSUMED.kernels}
        return measure_links(transport).model_copy(update=known).model_dump(mode="json")


def _case(name: str) -> str:
    return _SLEEPS if JOBS[name].sleeps else name
