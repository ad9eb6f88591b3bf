"""``hpc-fl bench accuracy``: held-out accuracy of the shipped configurations, by runs of the real command."""

import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import mean
from typing import Any, Final, TypeAlias

from hpc_fl.bench import BenchmarkOptions
from hpc_fl.bench.processes import run_command
from hpc_fl.bench.record import Record
from hpc_fl.errors import ConfigError
from hpc_fl.telemetry.jsonl import read_jsonl
from hpc_fl.telemetry.track import track

CONFIGS: Final = Path(__file__).parents[2] / "configs"
"""The folder of a source checkout; an installed package does not have it."""

BARS: Final = {"digits": (30, 97.0), "breast_cancer": (30, 95.0)}
"""By configuration: within how many rounds it is to reach which accuracy in per cent."""

Found: TypeAlias = Sequence[Mapping[str, Any]]
"""Of runs that differ in their seeds only, what :meth:`Runs.run` says."""


def run(options: dict[str, str]) -> Iterator[list[Record]]:
    """The accuracy is that after the last round, not the best on the way, as a mean over the seeds."""
    got = BenchmarkOptions("accuracy", options, configs=str(CONFIGS))
    for name in track({name: name for name in got.names("case", BARS)}):
        rounds, percent = BARS[name]
        rounds = got.number("rounds") if got["rounds"] else rounds
        config = Path(got["configs"]) / f"{name}.yaml"
        runs = Runs(config, rounds, got.number("ranks"), got.numbers("seeds", 0))
        found = runs.each()
        yield [
            Record.at_least(f"{name}, {rounds} rounds", _percent(found), percent, "%", **runs.facts(found))
        ]


def _percent(runs: Found) -> float:
    return 100 * float(mean(run["accuracy"] for run in runs))


@dataclass(frozen=True)
class Runs:
    """Runs of one configuration, one for each seed: what those of a comparison have in common."""

    config: Path
    rounds: int
    ranks: int
    seeds: tuple[int, ...]

    def each(self, *settings: str) -> list[dict[str, Any]]:
        """What :meth:`run` found for each seed."""
        return [self.run(seed, *settings) for seed in self.seeds]

    def run(self, seed: int, *settings: str) -> dict[str, Any]:
        """One run of ``hpc-fl train``: the accuracy at its end (0 to 1) and after each round, the losses
        there, the seconds until the end of each, parameters, threads of a rank, and bytes of the exchange, of
        the rank that sent most, in the last round but one: the last may end what was under way.

        Raises :class:`ConfigError` where the configuration is not found, :class:`HpcFlError` when the run
        fails.
        """
        if not self.config.exists():
            advice = "bench accuracy configs=FOLDER says where the examples are"
            raise ConfigError(f"{self.config}: not found; {advice}")
        with tempfile.TemporaryDirectory() as temporary:
            folder = Path(temporary) / "run"
            quiet = [f"telemetry.{key}=false" for key in ("progress", "tensorboard", "report")]
            fixed = [f"seed={seed}", f"rounds={self.rounds}", "evaluate.parties=false", *quiet]
            command = [sys.executable, "-m", "hpc_fl", "train", str(self.config), *fixed, *settings]
            run_command([*command, "-n", str(self.ranks), "--run-dir", str(folder)])
            first, rounds = read_jsonl(folder / "events.jsonl")[0], read_jsonl(folder / "metrics.jsonl")
        exchanged = [sent for kind, sent in rounds[-2:][0]["bytes_sent"].items() if kind != "control"]
        return {
            "accuracy": rounds[-1].get("accuracy"),
            "accuracies": [record["accuracy"] for record in rounds if "accuracy" in record],
            "seconds": [record.get("virtual_seconds", record["elapsed"]) for record in rounds],
            "bits": rounds[-1].get("bits_per_byte"),
            "losses": [record["loss"] for record in rounds if "loss" in record],
            "parameters": first["parameters"],
            "threads": int(first["facts"]["threads"]),
            "bytes": max(map(sum, zip(*exchanged, strict=True))),
        }

    def facts(self, found: Found) -> dict[str, Any]:
        """What a record of these runs says besides their accuracy."""
        one = found[0]
        return {"n": one["parameters"], "ranks": self.ranks, "threads": one["threads"], "bytes": one["bytes"]}

    def compared(self, title: str, found: Found, beside: tuple[str, Found], behind: float | None) -> Record:
        """Mean accuracies in per cent, those of ``found`` beside those of others with their name. ``behind``:
        so many points below are good enough (below 0: so many above are wanted); None: no bar.
        """
        yardstick, others = beside
        reached, wanted = _percent(found), _percent(others)
        facts = {**self.facts(found), "unit": "%", "better": "higher"}
        if behind is None:
            return Record.of(title, reached, yardstick, wanted, None, **facts)
        bar, holds = (wanted - behind) / wanted, reached >= wanted - behind
        return Record.of(title, reached, yardstick, wanted, bar, holds=holds, **facts)
