"""``benchmarks.prox``: FedProx compared with FedAvg, on the non-IID synthetic data of its paper.

Li, Sahu, Zaheer, Sanjabi, Talwalkar, Smith: Federated Optimization in Heterogeneous Networks, MLSys 2020:
Synthetic(1, 1), 30 devices, logistic regression. Losses are those of the global model on all training data.
"""

from collections.abc import Iterator, Mapping, Sequence
from statistics import fmean, pstdev
from typing import Any, Final

import numpy as np

from benchmarks import BenchmarkOptions
from benchmarks.accuracy import Runs
from hpc_fl.bench.record import Record
from hpc_fl.config.load import DIGITS
from hpc_fl.core.telemetry.track import track
from hpc_fl.data import Dataset, from_arrays

FEATURES: Final = 60
CLASSES: Final = 10
SETTINGS: Final = (
    "data=benchmarks.prox:data", "partition=natural", "parties=30", "model=logistic",
    "training={epochs: 20, batch_size: 10, optimizer: {lr: 0.01}}",
)  # fmt: skip
LOSS_TARGET: Final = 0.65
"""The target: FedProx's mean loss over the last rounds, as a fraction of FedAvg's."""
SPREAD_TARGET: Final = 0.2
"""The target: the standard deviation of FedProx's loss, as a fraction of FedAvg's when it drops stragglers.
"""
LAST: Final = 50
"""The number of final rounds that are evaluated. The loss varies by 10% or more between rounds."""


def data(alpha: float = 1.0, beta: float = 1.0, devices: int = 30, seed: int = 0) -> Dataset:
    """Generate the paper's Synthetic(alpha, beta) data set, with log-normal sizes.

    Args:
        alpha: The standard deviation, over devices, of the mean of each device's linear model.
        beta: The standard deviation, over devices, of the mean of each device's features.
        devices: The number of parties.
        seed: The random seed.
    """
    rng = np.random.default_rng(seed)
    sizes = rng.lognormal(4, 2, devices).astype(np.int64) + 50
    feature_stds = np.arange(1, FEATURES + 1) ** -0.6
    x, y = [], []
    model_means = rng.normal(0, alpha, devices)
    centres = rng.normal(0, beta, devices)
    for size, model_mean, centre in zip(sizes, model_means, centres, strict=True):
        features = rng.normal(centre, 1, FEATURES) + rng.normal(0, 1, (size, FEATURES)) * feature_stds
        weights = rng.normal(model_mean, 1, (FEATURES, CLASSES))
        bias = rng.normal(model_mean, 1, CLASSES)
        x.append(features.astype(np.float32))
        y.append((features @ weights + bias).argmax(1))

    # The training data is the test data too, so that the evaluation gives the training loss.
    samples = np.concatenate(x), np.concatenate(y)
    groups = np.repeat(np.arange(devices), sizes)
    return from_arrays("Synthetic", *samples, *samples, groups=groups, classes=CLASSES)


def run(options: dict[str, str]) -> Iterator[list[Record]]:
    """Yield, for each seed, FedProx's final loss, and the loss's spread with 90% stragglers."""
    opts = BenchmarkOptions("prox", options)
    runs = Runs(DIGITS, opts.number("rounds"), opts.number("ranks"), opts.numbers("seeds", 0))
    prox = f"strategy={{name: fedprox, mu: {opts['mu']}}}"
    cohort_of_ten = "cohort={name: uniform, size: 10}"
    # With 9 stragglers of 10, FedAvg drops them and FedProx uses their partial work.
    cases = {
        "all in time": ((cohort_of_ten,), (cohort_of_ten, prox)),
        "90% late": (("cohort={name: uniform, size: 1}",), (cohort_of_ten, prox, "training.stragglers=0.9")),
    }
    for seed, case in track({f"{case}, seed {seed}": (seed, case) for seed in runs.seeds for case in cases}):
        fedavg, fedprox = (runs.run(seed, *SETTINGS, *settings) for settings in cases[case])
        fields = runs.facts([fedprox])
        if case == "all in time":
            title = f"loss of the last rounds, seed {seed}"
            loss = fmean(fedprox["losses"][-LAST:])
            fedavg_loss = fmean(fedavg["losses"][-LAST:])
            yield [Record.of(title, loss, "fedavg", fedavg_loss, LOSS_TARGET, unit="", **fields)]
        else:
            title = f"spread of the loss, 90% late, seed {seed}"
            baseline = "fedavg, stragglers dropped"
            spread = _spread(fedprox)
            fedavg_spread = _spread(fedavg)
            yield [Record.of(title, spread, baseline, fedavg_spread, SPREAD_TARGET, unit="", **fields)]


def _spread(results: Mapping[str, Any]) -> float:
    losses: Sequence[float] = results["losses"][-LAST:]
    return pstdev(losses)
