"""``benchmarks.time_to_loss``: wall time to a held-out loss when two hosts train a model.

Loss curves do not depend on the link, so they are taken in shared memory and combined with step times from
the virtual cluster. One whole run on the virtual cluster checks that combination.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, replace
from importlib import import_module
from pathlib import Path
from typing import Any, Final

from benchmarks import BenchmarkOptions
from benchmarks.time_to_loss.experiment import Experiment, Timing
from benchmarks.time_to_loss.methods import DEFAULT_AND_PEERS, METHODS, NO_TIME_LIMIT
from benchmarks.time_to_loss.protocol import RANKS, TUNING_SEED, Outcome, crossing
from benchmarks.time_to_loss.ranks import TURNS, measure, train_curve
from benchmarks.time_to_loss.results import Link, curve_record, table, trial_lines
from benchmarks.time_to_loss.workloads import WORKLOADS
from hpc_fl.bench.collectives.cases import HOROVOD, installed
from hpc_fl.bench.collectives.ranks import SETTINGS
from hpc_fl.bench.processes import TIME_LIMIT, run_worker
from hpc_fl.bench.record import Record
from hpc_fl.cluster.netlab import namespaces as netns
from hpc_fl.cluster.netlab.lab import NetLab
from hpc_fl.core.telemetry.track import say, track
from hpc_fl.errors import ConfigError

_STAGES: Final = dict.fromkeys(("curves", "times"))
_CASES: Final = ("search", "default")
_LEAST: Final = {"steps": 1, "batch": 1, "tokens": 3, "tuning": RANKS, "held_out": RANKS}
_PREDICTION_ERROR: Final = 1.15
"""The largest acceptable ratio of a whole run's time to its prediction."""


def run(options: dict[str, str]) -> Iterator[list[Record]]:
    """Yield the records of the selected stages, measuring only what the results folder lacks."""
    opts = BenchmarkOptions("time_to_loss", options)
    stages = opts.names("stage", _STAGES)
    rates = [rate for rate in opts["rates"].split(",") if rate]
    if len(opts.names("task", WORKLOADS)) != 1:
        raise ConfigError(f"task: got {opts['task']!r}, expected one of {', '.join(WORKLOADS)}")
    [workload] = opts.names("task", WORKLOADS)
    seeds = opts.numbers("seeds", 0)
    given: dict[str, Any] = {key: opts.number(key, least) for key, least in _LEAST.items() if opts[key]}
    if opts["case"] not in _CASES:
        raise ConfigError(f"case: got {opts['case']!r}, expected one of {', '.join(_CASES)}")
    _check(stages, rates, seeds, opts["figure"])

    experiment = Experiment.open(workload, replace(WORKLOADS[workload].default, **given), seeds, opts)
    experiment = replace(experiment, searches=opts["case"] == "search")
    outcomes = {}
    for name in track({f"curve {name}": name for name in experiment.curve_names}):
        outcomes[name] = _outcome(experiment, name, train="curves" in stages)
        for line in trial_lines(name, outcomes[name]):
            say(line)
        yield [curve_record(name, outcomes[name])]
    if "times" not in stages:
        return

    links = []
    for rate in track({f"step times at {rate}": rate for rate in rates}):
        links.append(_link(experiment, outcomes, rate))
        yield links[-1].records()
    yield _confirm(experiment, links[-1])
    print(f"\n{table(links)}", flush=True)
    if opts["figure"]:
        size = next(iter(links[0].timings.values())).parameters / 1e6
        title = f"{WORKLOADS[workload].title} ({size:.1f} million parameters) to a target loss"
        import_module(f"{__name__}.figure").draw(links, title, Path(opts["figure"]))


def _check(stages: Sequence[str], rates: Sequence[str], seeds: Sequence[int], figure: str) -> None:
    """Raise :class:`ConfigError` now for options that would otherwise fail after the training."""
    if not stages:
        raise ConfigError(f"stage: got none, expected any of {', '.join(_STAGES)}")
    # The set is larger than the list only if no seed repeats and none is the tuning seed.
    if not seeds or len({*seeds, TUNING_SEED}) <= len(seeds):
        raise ConfigError(
            f"seeds: got {list(seeds)}, expected distinct seeds but not {TUNING_SEED}, which tunes"
        )
    if "times" not in stages:
        if figure:
            raise ConfigError("figure: the plot needs step times. Add times to stage, or leave figure out.")
        return
    if not rates:
        raise ConfigError("rates: got none, expected link rates such as 1gbit,100mbit")
    for rate in rates:
        netns.bits_per_second(rate)
    if figure:
        if not Path(figure).parent.is_dir():
            raise ConfigError(f"figure: the folder of {figure} does not exist. Create it first.")
        import_module(f"{__name__}.figure")  # This fails without matplotlib.


def _outcome(experiment: Experiment, name: str, *, train: bool) -> Outcome:
    if train and experiment.outcome(name) is None:
        run_worker(train_curve, asdict(experiment), name, where=RANKS, timeout=NO_TIME_LIMIT.total_seconds())
    if (outcome := experiment.outcome(name)) is None:
        raise ConfigError(
            f"stage: {experiment.results} lacks the curve {name} for these settings. Run stage=curves first."
        )
    return outcome


def _measured(experiment: Experiment, rate: str, keys: Sequence[dict[str, Any]]) -> list[Any]:
    """Return the stored result of each key, after measuring all of them together if any is missing."""
    if any(experiment.times.get(key) is None for key in keys):
        if reason := netns.unavailable_reason(rate):
            raise ConfigError(f"stage: times needs a virtual cluster: {reason}. The curves are stored.")
        with NetLab(RANKS, rate) as lab:
            limit = TURNS * TIME_LIMIT
            variables = dict(SETTINGS["ring"])
            run_worker(measure, asdict(experiment), keys, where=lab, timeout=limit, variables=variables)
    return [experiment.times.get(key) for key in keys]


def _link(experiment: Experiment, outcomes: Mapping[str, Outcome], rate: str) -> Link:
    methods = tuple(METHODS) if experiment.searches else DEFAULT_AND_PEERS
    names = [name for name in methods if not name.startswith("Horovod") or installed(HOROVOD)]
    keys = [experiment.key(rate, name, outcomes[METHODS[name].curve].setting) for name in names]
    timings = (Timing(*fields) for fields in _measured(experiment, rate, keys))
    return Link(experiment.workload, rate, outcomes, dict(zip(names, timings, strict=True)), methods)


def _confirm(experiment: Experiment, link: Link) -> list[Record]:
    """Train hpc_fl's fastest method to the target on the link, and compare that run with its prediction."""
    if (fastest := link.fastest()) is None:
        return []
    method = fastest[0]
    outcome = link.outcome(method)
    point = crossing(outcome.curves[0], outcome.target)
    assert point is not None
    # Repeat the first seed's run on the link, up to the step at which its curve reached the target.
    key = experiment.key(link.rate, method, outcome.setting, seed=experiment.seeds[0], steps=point.step)
    [(seconds, loss)] = _measured(experiment, link.rate, [key])
    case = f"{link.rate}, {method}, {point.step} steps end to end"
    predicted = link.timings[method].until(point.step)
    return [
        Record.of(f"{case}: time", seconds, "predicted", predicted, _PREDICTION_ERROR, ranks=RANKS),
        Record.of(f"{case}: loss", loss, "shared memory", point.loss, 1.01, ranks=RANKS, unit="nats"),
    ]
