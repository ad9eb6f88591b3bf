"""``benchmarks.strategies``: the rounds that each strategy needs to reach an accuracy on the digits.

FedAvg is the baseline. Parties take many local steps on Dirichlet partitions, without local momentum, which
conflicts with gradient corrections. A run that never reaches the accuracy counts with all its rounds.
"""

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from statistics import mean
from typing import Any, Final

from benchmarks import BenchmarkOptions
from benchmarks.accuracy import Runs
from hpc_fl.bench.record import Record
from hpc_fl.config.load import DIGITS
from hpc_fl.core.telemetry.track import track

STRATEGIES: Final[Mapping[str, str]] = {
    "fedavg": "fedavg",
    "fedprox": "{name: fedprox, mu: 0.1}",
    "scaffold": "scaffold",
    "fednova": "fednova",
    "feddyn": "{name: feddyn, alpha: 0.05}",
    "admm": "{name: admm, rho: 0.05}",
    "easgd": "easgd",
    "fedavgm": "{name: fedavgm, momentum: 0.5}",
    "fedadam": "fedadam",
    "distil": "{name: distil, steps: 50, temperature: 2.0}",
    "ensemble": "ensemble",
}
"""The value of the key ``strategy`` for each case."""
CORRECTED: Final = ("scaffold", "feddyn")
TARGET: Final = 0.6
"""The target of the ``CORRECTED`` strategies at the strongest skew, as a fraction of FedAvg's rounds."""
TRAINING: Final = ("training.epochs=10", "training.optimizer.momentum=0", "training.optimizer.lr=0.1")


def run(options: dict[str, str]) -> Iterator[list[Record]]:
    """Yield each strategy's mean number of rounds to the accuracy, at each skew."""
    opts = BenchmarkOptions("strategies", options)
    names = dict.fromkeys(("fedavg", *opts.names("strategy", STRATEGIES)))
    runs = Runs(DIGITS, opts.number("rounds"), opts.number("ranks"), opts.numbers("seeds", 0))
    goal = f"stop.accuracy={float(opts['accuracy']) / 100}"
    skews = opts["skew"].split(",")
    results: dict[str, dict[str, list[dict[str, Any]]]] = {skew: {} for skew in skews}
    for skew, name in track({f"{name}, Dirichlet({skew})": (skew, name) for skew in skews for name in names}):
        settings = (*TRAINING, goal, f"partition.alpha={skew}", f"strategy={STRATEGIES[name]}")
        results[skew][name] = runs.each(*settings)

        # A run stops at the accuracy, so its number of evaluations is the rounds that it needed.
        rounds = mean(len(result["accuracies"]) for result in results[skew][name])
        fedavg_rounds = mean(len(result["accuracies"]) for result in results[skew]["fedavg"])
        has_target = name in CORRECTED and float(skew) <= min(map(float, skews))
        target = TARGET if has_target else None
        fields = runs.facts(results[skew][name])
        title = f"{name}, Dirichlet({skew}), {opts['accuracy']}%"
        yield [Record.of(title, rounds, "fedavg", fedavg_rounds, target, unit="rounds", **fields)]
        if opts["figure"]:
            draw(results, Path(opts["figure"]))


def draw(results: Mapping[str, Mapping[str, Sequence[Mapping[str, Any]]]], path: Path) -> None:
    """Plot each strategy's mean number of rounds, with one panel per skew."""
    from hpc_fl.engine.report.canvas import STACK, grid, plotting, save_figure

    with plotting():
        figure, axes = grid(1, len(results), height=4.0)
        for axis, (skew, by_name) in zip(axes[0], results.items(), strict=True):
            mean_rounds = [mean(len(run["accuracies"]) for run in runs) for runs in by_name.values()]
            axis.barh(list(by_name), mean_rounds, color=STACK[0])
            for row, rounds in enumerate(mean_rounds):
                axis.annotate(f" {rounds:g}", (rounds, row), va="center")
            axis.invert_yaxis()
            axis.set(xlabel="rounds", title=f"Dirichlet({skew})")
            axis.margins(x=0.12)
        save_figure(figure, path)
