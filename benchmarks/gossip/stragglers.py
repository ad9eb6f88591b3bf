"""The time to an accuracy of gossip and of allreduce, when the ranks' rounds take random times.

Each rank hosts one party, which trains the MLP of :mod:`benchmarks.gossip.defaults` and then sleeps. For a
seed, all methods have the same sleeps. A run ends at the first evaluation at which the parties' own models
are within :data:`MARGIN` of dense FedAvg's final accuracy. Times and bytes include the evaluations.

The learning rates are tuned on one rank and without sleeps, by the mean rounds to that accuracy.
"""

import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from itertools import product
from math import inf
from multiprocessing import get_context
from pathlib import Path
from statistics import fmean
from typing import Any, Final, NamedTuple

import numpy as np
from numpy.typing import NDArray
from torch import nn

from benchmarks.gossip.defaults import MODELS, Accuracy, pooled_fashion
from hpc_fl.bench.processes import run_worker, worker
from hpc_fl.bench.record import Record
from hpc_fl.cluster.netlab.lab import NetLab
from hpc_fl.cluster.prediction.simulate import Waits
from hpc_fl.comm.transport import Transport
from hpc_fl.config import Config, make_config
from hpc_fl.core.telemetry.track import track
from hpc_fl.engine.callbacks.base import Callback
from hpc_fl.engine.session import train
from hpc_fl.errors import HpcFlError
from hpc_fl.gossip import topology
from hpc_fl.gossip.blocks import edges_of
from hpc_fl.training.evaluation.scores import Scores

MEDIAN_SLEEP: Final = 0.2
SIGMA: Final = 0.5
EVALUATE_EVERY: Final = 10
MARGIN: Final = 2.0
"""The percentage points below dense FedAvg's accuracy at which a run ends."""
PARTITIONS: Final[Mapping[str, Any]] = {
    "iid": "shuffle",
    "dirichlet": {"name": "dirichlet", "alpha": 0.3, "min_samples": 10},
}
DENSE: Final = "fedavg"
ONE_BIT: Final = "fedavg-1bit"
MOMENTUM: Final = "fedavgm"
_OVERLAP: Final = {"strategy": {"name": "dpsgd", "overlap": True}}
METHODS: Final[Mapping[str, Mapping[str, Any]]] = {
    DENSE: {},
    ONE_BIT: {"exchange": {"codec": {"name": "onebit", "block": 64}}},
    "fedavg-overlap": {"exchange": {"overlap": True}},
    MOMENTUM: {"strategy": {"name": "fedavgm", "momentum": 0.8}},  # 0.9 needs more rounds.
    "ring": {"exchange": {"topology": "ring", "codec": "onebit"}},
    "one-peer": {"exchange": {"topology": "one_peer_exponential", "codec": "onebit"}},
    "exponential": {"exchange": {"topology": "exponential", "codec": "onebit"}},
    "ring-overlap": {"exchange": {"topology": "ring", "codec": "onebit"}, **_OVERLAP},
    # The default decay averages over ten rounds, which is half of such a run. Only 1-bit needs that.
    "quasi-global": {
        "exchange": {"topology": "exponential"},
        "strategy": {"name": "quasi_global", "decay": 0},
    },
    "quasi-global-1bit": {
        "exchange": {"topology": "exponential", "codec": "onebit"},
        "strategy": "quasi_global",
    },
}
_OF_LIMIT: Final = 1.1
_TIME_TARGET: Final = 0.85
_QUASI_GLOBAL_TARGET: Final = 0.75


class Run(NamedTuple):
    """One training. It ends early at the accuracy ``goal`` in per cent."""

    method: str
    partition: str
    seed: int
    rate: float
    goal: float


class Reached(NamedTuple):
    """The end of a run. ``accuracy`` is that of the own models, in per cent."""

    rounds: int
    accuracy: float
    seconds: float
    sent: int


@dataclass(frozen=True)
class Setting:
    """The settings of all runs. ``root`` holds Fashion-MNIST, and the tuning tries the ``rates``."""

    root: str
    parties: int
    rounds: int
    median_sleep: float = MEDIAN_SLEEP
    rates: Sequence[float] = (0.15,)

    def config(self, run: Run, ranks: int) -> Config:
        """Return the configuration of a run on this many ranks."""
        method = METHODS[run.method]
        exchange = dict(method.get("exchange", {}))
        if run.method == ONE_BIT and ranks == 1:  # On one rank, only allgather compresses.
            exchange["collective"] = "allgather"
        executor = "vmap" if ranks == 1 else "loop"
        settings = {
            "seed": run.seed,
            "parties": self.parties,
            "rounds": self.rounds,
            "partition": PARTITIONS[run.partition],
            "training": {**MODELS["mlp"].training, "executor": executor, "optimizer": {"lr": run.rate}},
            "evaluate": {"every": EVALUATE_EVERY, **({"estimate": True} if "topology" in exchange else {})},
            "checkpoint": {"every": None},
            "device": "cpu",
            "comm": {"threads": 1},
            "telemetry": {"progress": False, "report": False, "tensorboard": False},
        }
        return make_config({**settings, **method, "exchange": exchange})

    def sleeps(self, seed: int) -> NDArray[np.float64]:
        """Return the seconds (rounds, ranks) that follow local training."""
        rng = np.random.default_rng(seed)
        return self.median_sleep * rng.lognormal(0, SIGMA, (self.rounds, self.parties))

    def least_seconds(self, run: Run, rounds: int) -> float:
        """Return the time of the run's first ``rounds`` if only its sleeps took any, without overlap."""
        name = METHODS[run.method].get("exchange", {}).get("topology", "complete")
        schedule = topology.Schedule(getattr(topology, name)(self.parties))
        # ``waits.members`` has a row for each rank, with the ranks that it needs in a round.
        waits = Waits([edges_of(schedule, round_) for round_ in range(schedule.period or 1)])
        ends = np.zeros(self.parties)
        for round_, sleep in enumerate(self.sleeps(run.seed)[:rounds]):
            # A rank's round ends when the slowest of the ranks that it waits for has slept.
            ends = (ends + sleep)[waits.members(round_, self.parties)].max(1)
            if (round_ + 1) % EVALUATE_EVERY == 0:  # An evaluation makes all ranks wait for each other.
                ends[:] = ends.max()
        return float(ends.max())


class _Race(Callback):
    """Sleeps in the last step of each round's training, and ends the run at its goal."""

    def __init__(self, goal: float, sleeps: Sequence[float]) -> None:
        self._goal = goal
        self._sleeps = sleeps
        self._steps = 0
        self._has_begun = False
        self._accuracy = 0.0

    def model(self) -> nn.Module:
        """Build the MLP, with the sleeps if there are any."""
        module = MODELS["mlp"].build()
        if len(self._sleeps):
            module.register_forward_pre_hook(lambda called, _: self._step() if called.training else None)
        return module

    def _step(self) -> None:
        """Count a forward pass of training, and sleep if it is the last one of a round."""
        if self._has_begun:  # Trial passes before the first round do not count.
            self._steps += 1
        rounds, rest = divmod(self._steps, MODELS["mlp"].training["steps"])
        if not rest and 0 < rounds <= len(self._sleeps):
            time.sleep(self._sleeps[rounds - 1])

    def before_round(self, round_: int) -> None:
        self._has_begun = True

    def after_evaluation(self, scores: Scores) -> None:
        self._accuracy = Accuracy.of_scores(scores).own_models

    def stop_reason(self) -> str | None:
        return "accuracy reached" if self._accuracy >= self._goal else None


def _train(setting: Setting, run: Run, transport: Transport | None = None) -> Reached:
    """Train on one rank without sleeps, or on the ranks of ``transport`` with them."""
    sleeps = () if transport is None else setting.sleeps(run.seed)[:, transport.rank].tolist()
    race = _Race(run.goal, sleeps)
    config = setting.config(run, 1 if transport is None else transport.size)
    data = pooled_fashion(Path(setting.root))
    with tempfile.TemporaryDirectory() as folder:
        result = train(
            config,
            model=race.model,
            dataset=data,
            run_dir=Path(folder, "run"),
            transport=transport,
            callbacks=[race],
        )
    outcome = result.outcome
    return Reached(outcome.rounds_done, Accuracy.of(result).own_models, outcome.elapsed, outcome.bytes_sent)


def _train_unless_diverged(setting: Setting, run: Run) -> Reached:
    try:
        return _train(setting, run)
    except HpcFlError:
        return Reached(setting.rounds, 0.0, 0.0, 0)


def measure(setting: Mapping[str, Any], runs: Sequence[Sequence[Any]]) -> list[Reached]:
    """Time the runs one after another. Every rank must call this."""
    with worker(threads=1) as (transport, _):
        return [_train(Setting(**setting), Run(*run), transport.dup()) for run in runs]


def tuned_runs(
    setting: Setting, methods: Sequence[str], partition: str, seeds: Sequence[int], jobs: int
) -> list[Run]:
    """Return the run of each seed and method, with the method's best rate and the seed's goal."""
    with ProcessPoolExecutor(jobs, get_context("spawn")) as pool:

        def best(name: str, goals: Mapping[int, float]) -> dict[Run, Reached]:
            """Return the seeds' runs at the rate with the fewest rounds, and then the highest accuracy."""
            runs = [
                Run(name, partition, seed, rate, goals[seed]) for rate, seed in product(setting.rates, seeds)
            ]
            outcomes = pool.map(_train_unless_diverged, [setting] * len(runs), runs)
            results = dict(zip(runs, outcomes, strict=True))
            by_rate = [{run: results[run] for run in runs if run.rate == rate} for rate in setting.rates]
            return min(
                by_rate,
                key=lambda tried: np.mean(
                    [(end.rounds, -end.accuracy) for end in tried.values()], 0
                ).tolist(),
            )

        # With an infinite goal, dense FedAvg trains all rounds. Its final accuracy sets each seed's goal.
        finals = best(DENSE, dict.fromkeys(seeds, inf))
        goals = {run.seed: reached.accuracy - MARGIN for run, reached in finals.items()}
        tuned = [run for name in methods for run in best(name, goals)]
    return sorted(tuned, key=lambda run: run.seed)  # The methods take turns.


def records_of(
    setting: Setting,
    methods: Sequence[str],
    partitions: Sequence[str],
    seeds: Sequence[int],
    round_trip: float,
    jobs: int,
) -> Iterator[list[Record]]:
    """Yield the records of each partition. A ``round_trip`` in seconds puts each rank on a virtual host."""
    baselines = [DENSE, ONE_BIT] if any(map(_is_plain_gossip, methods)) else [DENSE]
    methods = list(dict.fromkeys([*baselines, *methods]))
    for partition in track({f"stragglers: {name}": name for name in partitions}):
        runs = tuned_runs(setting, methods, partition, seeds, jobs)
        if round_trip:
            with NetLab(setting.parties, "none", delay=round_trip / 2) as lab:
                answers = run_worker(measure, vars(setting), runs, where=lab)
        else:
            answers = run_worker(measure, vars(setting), runs, where=setting.parties)
        results = {run: Reached(*answer) for run, answer in zip(runs, answers, strict=True)}
        yield list(compare(setting, results, has_targets=partition == "iid" and not round_trip))


def _is_plain_gossip(name: str) -> bool:
    return "topology" in METHODS[name].get("exchange", {}) and "strategy" not in METHODS[name]


def compare(setting: Setting, results: Mapping[Run, Reached], *, has_targets: bool) -> Iterator[Record]:
    """Compare the times with the faster FedAvg's and FedAvgM's, and gossip's rounds with 1-bit FedAvg's."""
    by_method: dict[str, dict[Run, Reached]] = {}
    for run, reached in results.items():
        by_method.setdefault(run.method, {})[run] = reached
    seconds = {name: fmean(end.seconds for end in runs.values()) for name, runs in by_method.items()}
    baseline = min(seconds.keys() & {DENSE, ONE_BIT}, key=seconds.__getitem__)

    def per_round(name: str) -> NDArray[np.float64]:
        """Return the measured and the least seconds of a round."""
        runs = by_method[name]
        totals = np.sum(
            [(end.seconds, setting.least_seconds(run, end.rounds)) for run, end in runs.items()], 0
        )
        return np.asarray(totals / sum(end.rounds for end in runs.values()))

    for name, runs in by_method.items():
        # The time to the goal. A run that ended short of it fails the target, however fast it was.
        first = next(iter(runs))
        is_gossip = "topology" in METHODS[name].get("exchange", {})
        title = f"{first.partition}, {name} at rate {first.rate:g}"
        missed = [f"{run.goal - end.accuracy:.1f}" for run, end in runs.items() if end.accuracy < run.goal]
        ends = ", ".join(f"{end.rounds} rounds in {end.seconds:.1f} s" for end in runs.values())
        has_momentum = name.startswith("quasi-global")
        time_target = _QUASI_GLOBAL_TARGET if has_momentum else _TIME_TARGET
        shortfall = f", short by {', '.join(missed)} points" if missed else ""
        yield Record.of(
            f"{title}: to {fmean(run.goal for run in runs):.1f}% ({ends}){shortfall}",
            seconds[name],
            baseline,
            seconds[baseline],
            time_target if is_gossip and has_targets else None,
            ranks=setting.parties,
            bytes=round(fmean(end.sent for end in runs.values())),
            **({"holds": False} if missed and is_gossip and has_targets else {}),
        )
        if has_momentum and MOMENTUM in seconds:
            yield Record.of(title, seconds[name], MOMENTUM, seconds[MOMENTUM], None, ranks=setting.parties)
        if _is_plain_gossip(name):
            gossip, gossip_least = per_round(name).tolist()
            fedavg, fedavg_least = per_round(ONE_BIT).tolist()
            # The ratio that the sleeps alone would give, with free computation and communication.
            limit = gossip_least / fedavg_least
            target = _OF_LIMIT * limit if has_targets else None
            yield Record.of(
                f"{title}: a round (limit {limit:.2f})",
                gossip,
                ONE_BIT,
                fedavg,
                target,
                ranks=setting.parties,
            )
