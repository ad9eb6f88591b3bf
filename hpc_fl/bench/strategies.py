"""``hpc-fl bench strategies``: the rounds in which each strategy reaches an accuracy on the digits, beside
FedAvg's.

Parties take many local steps on data that are skewed more or less (Dirichlet), without local momentum, which
does not go with corrections of the gradient. A run ends at the accuracy; one that does not reach it counts as
all of its rounds.
"""

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from statistics import mean
from typing import Any, Final

from hpc_fl.bench import BenchmarkOptions
from hpc_fl.bench.accuracy import Runs
from hpc_fl.bench.record import Record
from hpc_fl.config.load import DIGITS
from hpc_fl.telemetry.track import track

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
"""By name: the key ``strategy``."""
CORRECTED: Final = ("scaffold", "feddyn")
BAR: Final = 0.6
"""Of FedAvg's rounds, for those two at the strongest skew."""
TRAINING: Final = ("training.epochs=10", "training.optimizer.momentum=0", "training.optimizer.lr=0.1")


def run(options: dict[str, str]) -> Iterator[list[Record]]:
    got = BenchmarkOptions("strategies", options)
    names = dict.fromkeys(("fedavg", *got.names("strategy", STRATEGIES)))
    runs = Runs(DIGITS, got.number("rounds"), got.number("ranks"), got.numbers("seeds", 0))
    goal, skews = f"stop.accuracy={float(got['accuracy']) / 100}", got["skew"].split(",")
    found: dict[str, dict[str, list[dict[str, Any]]]] = {skew: {} for skew in skews}
    for skew, name in track({f"{name}, Dirichlet({skew})": (skew, name) for skew in skews for name in names}):
        settings = (*TRAINING, goal, f"partition.alpha={skew}", f"strategy={STRATEGIES[name]}")
        found[skew][name] = runs.each(*settings)
        needed, plain = (mean(len(one["accuracies"]) for one in found[skew][n]) for n in (name, "fedavg"))
        bar = BAR if name in CORRECTED and float(skew) <= min(map(float, skews)) else None
        facts = runs.facts(found[skew][name])
        title = f"{name}, Dirichlet({skew}), {got['accuracy']}%"
        yield [Record.of(title, needed, "fedavg", plain, bar, unit="rounds", **facts)]
        if got["figure"]:
            draw(found, Path(got["figure"]))


def draw(found: Mapping[str, Mapping[str, Sequence[Mapping[str, Any]]]], path: Path) -> None:
    """A panel for each skew: the rounds that each strategy needed, as a mean over the seeds."""
    from hpc_fl.report.canvas import STACK, grid, plotting, write_picture

    with plotting():
        figure, places = grid(1, len(found), height=4.0)
        for axis, (skew, by_name) in zip(places[0], found.items(), strict=True):
            needed = [mean(len(run["accuracies"]) for run in runs) for runs in by_name.values()]
            axis.barh(list(by_name), needed, color=STACK[0])
            for place, rounds in enumerate(needed):
                axis.annotate(f" {rounds:g}", (rounds, place), va="center")
            axis.invert_yaxis()
            axis.set(xlabel="rounds", title=f"Dirichlet({skew})")
            axis.margins(x=0.12)
        write_picture(figure, path)
