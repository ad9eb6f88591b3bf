"""The benchmarks of secure aggregation and differential privacy."""

from collections.abc import Mapping
from typing import Final

from benchmarks.catalog.common import SEEDS
from hpc_fl.bench.catalog.entry import HOSTS, RATE, ROUNDS, TIMES, Benchmark

# fmt: off
BENCHMARKS: Final[Mapping[str, Benchmark]] = {
    "secure": Benchmark("Secure aggregation, against a plain allreduce.", 2, "times=3", {
        "case": (
            "time,encryption,learning,ids",
            "Time on the virtual cluster (needs root); homomorphic encryption; accuracy of sparse secure "
            "aggregation; private set intersection.",
        ),
        "n": ("25e6", "time: buffer size in elements."),
        "hosts": HOSTS,
        "rate": RATE,
        "times": TIMES,
        "rounds": ("100", ROUNDS),
        "seeds": SEEDS,
        "ids": ("1e6", "ids: identifiers on each rank."),
    }),
    "dp_sgd": Benchmark(
        "Accuracy and speed of DP-SGD, against Opacus.",
        8, "epochs=10 batches=6 lr=2,4 tuning=2 seeds=10 times=5", {
        "case": ("accuracy,step", "Cases to measure."),
        "epsilon": ("1,3", "accuracy: privacy budgets."),
        "epochs": ("10,30", "Tuning grid: epochs."),
        "batches": ("3,6", "Tuning grid: batches per epoch."),
        "lr": ("0.5,1,2,4,8", "Tuning grid: learning rates."),
        "tuning": ("8", "Number of seeds for tuning."),
        "seeds": ("100", "Number of further seeds for the measurement."),
        "model": ("linear,mlp,cnn", "step: models to time."),
        "times": ("15", "step: timed repetitions."),
    }),
    "privacy_audit": Benchmark(
        "Empirical lower bounds on epsilon, against the reported one.",
        2, "case=dp_sgd/poisson/synchronous,party/central", {
        "case": (None, "Configurations to audit, such as party/central or dp_sgd/scaffold (default: all)."),
        "seed": ("0", "Seed that decides which canaries are present."),
    }),
}
# fmt: on
