"""``benchmarks.accuracy``: test accuracy of the example configurations, trained with ``hpc-fl train``."""

import tempfile
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import mean
from typing import Any, Final, TypeAlias

from benchmarks import BenchmarkOptions
from hpc_fl.bench.processes import run_command
from hpc_fl.bench.record import Record
from hpc_fl.comm.launch.python import module_command
from hpc_fl.core.telemetry.jsonl import read_jsonl
from hpc_fl.core.telemetry.track import track
from hpc_fl.errors import ConfigError

CONFIGS: Final = Path(__file__).parents[1] / "configs"

TARGETS: Final = {"digits": (30, 97.0), "breast_cancer": (30, 95.0)}
"""The number of rounds and the target accuracy in per cent, by configuration."""

RunResults: TypeAlias = Sequence[Mapping[str, Any]]
"""The results of :meth:`Runs.run` for runs that differ only in their seed."""


def run(options: dict[str, str]) -> Iterator[list[Record]]:
    """Yield each configuration's test accuracy after the last round, averaged over the seeds."""
    opts = BenchmarkOptions("accuracy", options, configs=str(CONFIGS))
    for name in track({name: name for name in opts.names("case", TARGETS)}):
        rounds, percent = TARGETS[name]
        if opts["rounds"]:
            rounds = opts.number("rounds")
        config = Path(opts["configs"]) / f"{name}.yaml"
        if not config.exists():
            raise ConfigError(f"{config}: not found; give the examples' folder with configs=FOLDER")
        runs = Runs(config, rounds, opts.number("ranks"), opts.numbers("seeds", 0))
        results = runs.each()
        yield [
            Record.at_least(
                f"{name}, {rounds} rounds",
                _mean_accuracy_percent(results),
                percent,
                "%",
                **runs.facts(results),
            )
        ]


def _mean_accuracy_percent(runs: RunResults) -> float:
    return 100 * float(mean(run["accuracy"] for run in runs))


@dataclass(frozen=True)
class Runs:
    """Launches ``hpc-fl train`` for one configuration with several seeds, and compares the results."""

    config: Path
    rounds: int
    ranks: int
    seeds: tuple[int, ...]

    def each(self, *settings: str) -> list[dict[str, Any]]:
        """Train once per seed with the given overrides, and return the results of :meth:`run`."""
        return [self.run(seed, *settings) for seed in self.seeds]

    def run(self, seed: int, *settings: str) -> dict[str, Any]:
        """Run ``hpc-fl train`` once with the given seed and overrides.

        Returns:
            The final ``accuracy`` (0 to 1) and ``bits`` per byte; per-round ``accuracies``, ``losses`` and
            elapsed ``seconds``; the ``parameters`` and ``threads``; and the ``bytes`` that the busiest rank
            sent in the second-to-last round, as the last round may flush exchanges in flight.

        Raises:
            ConfigError: If the configuration file does not exist.
            HpcFlError: If the run fails.
        """
        if not self.config.exists():
            raise ConfigError(f"{self.config}: not found; check the path")

        with tempfile.TemporaryDirectory() as temporary:
            folder = Path(temporary) / "run"
            quiet = [f"telemetry.{key}=false" for key in ("progress", "tensorboard", "report")]
            fixed = [f"seed={seed}", f"rounds={self.rounds}", "evaluate.parties=false", *quiet]
            command = [*module_command(), "train", str(self.config), *fixed, *settings]
            run_command([*command, "-n", str(self.ranks), "--run-dir", str(folder)])
            first_event = read_jsonl(folder / "events.jsonl")[0]
            rounds = read_jsonl(folder / "metrics.jsonl")

        second_to_last = rounds[-2:][0]  # or the only round
        # For each kind of message, the bytes that each rank sent. Their sum by rank is taken below.
        exchanged = [sent for kind, sent in second_to_last["bytes_sent"].items() if kind != "control"]
        return {
            "accuracy": rounds[-1].get("accuracy"),
            "accuracies": [record["accuracy"] for record in rounds if "accuracy" in record],
            "seconds": [record.get("virtual_seconds", record["elapsed"]) for record in rounds],
            "bits": rounds[-1].get("bits_per_byte"),
            "losses": [record["loss"] for record in rounds if "loss" in record],
            "parameters": first_event["parameters"],
            "threads": int(first_event["facts"]["threads"]),
            "bytes": max(map(sum, zip(*exchanged, strict=True))),
        }

    def facts(self, results: RunResults) -> dict[str, Any]:
        """Return the record fields ``n``, ``ranks``, ``threads`` and ``bytes`` of these results."""
        first_run = results[0]
        return {
            "n": first_run["parameters"],
            "ranks": self.ranks,
            "threads": first_run["threads"],
            "bytes": first_run["bytes"],
        }

    def compared(
        self, title: str, results: RunResults, reference: tuple[str, RunResults], margin: float | None
    ) -> Record:
        """Build a record that compares the mean accuracy of some runs with that of baseline runs.

        Args:
            title: The record's case name.
            results: The results of the measured runs.
            reference: The baseline's name and results.
            margin: The percentage points by which the runs may trail the baseline. A negative margin requires
                a lead, and None sets no target.
        """
        baseline, baseline_results = reference
        accuracy = _mean_accuracy_percent(results)
        baseline_accuracy = _mean_accuracy_percent(baseline_results)
        return Record.accuracy(title, accuracy, baseline, baseline_accuracy, margin, **self.facts(results))
