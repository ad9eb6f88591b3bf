"""``hpc-fl bench prox``: what FedProx gains where parties differ much, on the data of its paper.

Li, Sahu, Zaheer, Sanjabi, Talwalkar, Smith: Federated Optimization in Heterogeneous Networks, MLSys 2020:
Synthetic(1, 1), 30 devices, logistic regression. Losses are those of the agreed model on all training data.
"""

from collections.abc import Iterator, Mapping, Sequence
from statistics import fmean, pstdev
from typing import Any, Final

import numpy as np

from hpc_fl.bench import BenchmarkOptions
from hpc_fl.bench.accuracy import Runs
from hpc_fl.bench.record import Record
from hpc_fl.config.load import DIGITS
from hpc_fl.data import Dataset, from_arrays
from hpc_fl.telemetry.track import track

FEATURES: Final = 60
CLASSES: Final = 10
SETTINGS: Final = (
    "data=hpc_fl.bench.prox:data", "partition=natural", "parties=30", "model=logistic",
    "training={epochs: 20, batch_size: 10, optimizer: {lr: 0.01}}",
)  # fmt: skip
END: Final = 0.65
"""Bar: of FedAvg's mean loss over the last rounds."""
SPREAD: Final = 0.2
"""Bar: of the deviation of FedAvg's loss where late parties are dropped."""
LAST: Final = 50
"""Rounds whose losses are looked at: from one to the next they change by a tenth and more."""


def data(alpha: float = 1.0, beta: float = 1.0, devices: int = 30, seed: int = 0) -> Dataset:
    """Synthetic(alpha, beta): each device has a linear model of its own, around a mean whose deviation over
    devices is ``alpha``, and features around one whose deviation is ``beta``; sizes are log-normal.
    """
    rng = np.random.default_rng(seed)
    sizes = rng.lognormal(4, 2, devices).astype(np.int64) + 50
    deviations = np.arange(1, FEATURES + 1) ** -0.6
    x, y = [], []
    models, places = rng.normal(0, alpha, devices), rng.normal(0, beta, devices)
    for size, model, place in zip(sizes, models, places, strict=True):
        features = rng.normal(place, 1, FEATURES) + rng.normal(0, 1, (size, FEATURES)) * deviations
        weights, bias = rng.normal(model, 1, (FEATURES, CLASSES)), rng.normal(model, 1, CLASSES)
        x.append(features.astype(np.float32))
        y.append((features @ weights + bias).argmax(1))
    everything = np.concatenate(x), np.concatenate(y)
    groups = np.repeat(np.arange(devices), sizes)
    return from_arrays("Synthetic", *everything, *everything, groups=groups, classes=CLASSES)


def run(options: dict[str, str]) -> Iterator[list[Record]]:
    got = BenchmarkOptions("prox", options)
    runs = Runs(DIGITS, got.number("rounds"), got.number("ranks"), got.numbers("seeds", 0))
    prox, ten = f"strategy={{name: fedprox, mu: {got['mu']}}}", "cohort={name: uniform, size: 10}"
    # Of 10 parties 9 are late: they are dropped, or what they have done counts.
    cases = {
        "all in time": ((ten,), (ten, prox)),
        "90% late": (("cohort={name: uniform, size: 1}",), (ten, prox, "training.stragglers=0.9")),
    }
    for seed, case in track({f"{case}, seed {seed}": (seed, case) for seed in runs.seeds for case in cases}):
        plain, held = (runs.run(seed, *SETTINGS, *settings) for settings in cases[case])
        facts = runs.facts([held])
        if case == "all in time":
            pair = fmean(held["losses"][-LAST:]), "fedavg", fmean(plain["losses"][-LAST:])
            yield [Record.of(f"loss of the last rounds, seed {seed}", *pair, END, unit="", **facts)]
        else:
            pair = _spread(held), "fedavg, late ones dropped", _spread(plain)
            yield [Record.of(f"spread of the loss, 90% late, seed {seed}", *pair, SPREAD, unit="", **facts)]


def _spread(found: Mapping[str, Any]) -> float:
    losses: Sequence[float] = found["losses"][-LAST:]
    return pstdev(losses)
