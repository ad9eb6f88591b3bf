"""Runs side by side: those that differ by nothing but their seed are one group."""

import json
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property, partial
from math import isfinite, nan
from pathlib import Path
from statistics import fmean, stdev
from typing import Any, Final

import yaml

from hpc_fl.errors import ConfigError
from hpc_fl.migrations import config_of_today, unsaid_format
from hpc_fl.report.folder import RunRecords, read_run
from hpc_fl.rundir import RunDir

_APART: Final = ("seed", "name", "runs", "telemetry", "trace", "checkpoint", "max_failed_rounds")
"""Keys that make no other group: what a run is called, and what it leaves behind."""
CHOSEN: Final = ("comm.threads", "training.executor")
"""Keys that hpc_fl chooses where they are left open, perhaps otherwise for another seed: they make none."""


def _last(key: str, run: RunRecords) -> float:
    """Of the last round that has it: NaN where it was not finite, which is null in files, or none has it."""
    values = [record[key] for record in run.records if key in record]
    return nan if not values or values[-1] is None else float(values[-1])


MEASURES: Final[Mapping[str, Callable[[RunRecords], float]]] = {
    **{key: partial(_last, key) for key in ("accuracy", "loss", "bits_per_byte", "auroc")},
    "rounds_done": lambda run: run.rounds[-1],
    "bytes": lambda run: run.sent[-1],
    "seconds": lambda run: run.elapsed[-1],
}
"""Of a whole run: scores on held-out samples at the end (NaN where it has none), and what it cost.
``bytes``: by all ranks together.
"""


def first_reaching(run: RunRecords, accuracy: float) -> int | None:
    """The place of the first record with at least this accuracy; None where there is none."""
    found = (place for place, record in enumerate(run.records) if (record.get("accuracy") or 0.0) >= accuracy)
    return next(found, None)


@dataclass(frozen=True)
class Group:
    """Runs with the same configuration. ``settings``: by key, what other groups have otherwise; ``mixed``:
    those of ``CHOSEN`` that its runs do not have alike.
    """

    settings: Mapping[str, str]
    runs: Sequence[RunRecords]
    mixed: Sequence[str] = ()

    @property
    def name(self) -> str:
        """For a legend or an error."""
        named = (f"{short(key, self.settings)}={value}" for key, value in self.settings.items())
        return ", ".join(named) or "all runs"

    def values(self, measure: str) -> list[float]:
        """Of each run."""
        return [MEASURES[measure](run) for run in self.runs]

    @cached_property
    def curve(self) -> list[tuple[float, list[float], float, float]]:
        """At each round after which every run was evaluated: the round, the runs' accuracies, and the mean of
        their bytes and seconds until then.
        """
        by_round = [
            {
                record["round"]: (record["accuracy"], sent, seconds)
                for record, sent, seconds in zip(run.records, run.sent, run.elapsed, strict=True)
                if record.get("accuracy") is not None
            }
            for run in self.runs
        ]
        common = sorted(set.intersection(*map(set, by_round)))
        columns = (zip(*(run[round_] for run in by_round), strict=True) for round_ in common)
        return [
            (float(round_), list(accuracy), fmean(sent), fmean(seconds))
            for round_, (accuracy, sent, seconds) in zip(common, columns, strict=True)
        ]


def short(key: str, keys: Iterable[str]) -> str:
    """The last part of a dotted key, or all of it where another one of ``keys`` ends like it."""
    last = key.rpartition(".")[2]
    return last if sum(other.rpartition(".")[2] == last for other in keys) == 1 else key


def mean_and_spread(values: Sequence[float]) -> tuple[float, float]:
    """The mean, and the standard deviation of a sample: 0 for a single value. NaN where one is not finite."""
    if not all(map(isfinite, values)):
        return nan, nan
    return fmean(values), stdev(values) if len(values) > 1 else 0.0


def read_groups(folders: Sequence[Path], by: Sequence[str] = ()) -> list[Group]:
    """The runs in ``folders``, each that of a run, or of a sweep with a folder for each run, in groups.

    ``by``: those of ``CHOSEN`` that make other groups, too. Raises :class:`ConfigError` for a folder without
    runs, :class:`HpcFlError` for a run that cannot be read.
    """
    if unknown := [key for key in by if key not in CHOSEN]:
        raise ConfigError(
            f"--by: got {unknown[0]!r}, expected {' or '.join(CHOSEN)}; rows differ by all others"
        )
    found: dict[str, list[tuple[RunRecords, dict[str, str]]]] = {}
    for path in dict.fromkeys(path for folder in folders for path in _runs_in(folder)):
        run = read_run(path)
        settings = _settings(run)
        told = {key: value for key, value in settings.items() if key not in CHOSEN or key in by}
        found.setdefault(json.dumps(told, sort_keys=True), []).append((run, settings))
    groups = [([run for run, _ in members], [one for _, one in members]) for members in found.values()]
    # An option that only some components have, and all of these alike, says nothing beside their names.
    keys = _several([settings[0] for _, settings in groups])
    return [
        Group(
            {key: settings[0][key] for key in keys if key in settings[0] and key not in _several(settings)},
            runs,
            _several(settings),
        )
        for runs, settings in groups
    ]


def _several(settings: Sequence[Mapping[str, str]]) -> list[str]:
    """The keys that have several values."""
    keys = dict.fromkeys(key for one in settings for key in one)
    return [key for key in keys if len({one[key] for one in settings if key in one}) > 1]


def without_rounds(folders: Sequence[Path]) -> list[Path]:
    """The runs of sweeps that have not finished a round: they are in no group."""
    return [path for folder in folders for path in _members(folder) if not _has_rounds(path)]


def unfinished(groups: Sequence[Group]) -> list[str]:
    """A line for each run that is not finished."""
    runs = (run for group in groups for run in group.runs if not run.finished)
    return [f"not finished: {run.path}, round {run.rounds[-1]:.0f}, {run.state}" for run in runs]


def _runs_in(folder: Path) -> list[Path]:
    """Raises :class:`ConfigError` for a folder without runs that have finished a round."""
    if not folder.is_dir():
        raise ConfigError(f"{folder}: expected the folder of a run or of a sweep, there is none")
    found = [path for path in (folder, *_members(folder)) if _has_rounds(path)]
    if not found:
        raise ConfigError(f"{folder}: expected a run or a sweep, it holds no run that has finished a round")
    return found


def _members(folder: Path) -> list[Path]:
    """The runs of a sweep, none for a run."""
    if _has_rounds(folder):
        return []
    return sorted(path for path in folder.iterdir() if path.is_dir() and RunDir(path).holds_run())


def _has_rounds(path: Path) -> bool:
    metrics = RunDir(path).metrics
    return metrics.is_file() and metrics.stat().st_size > 0


def _settings(run: RunRecords) -> dict[str, str]:
    """By dotted key; ``ranks`` among them, though no key of the configuration: those that it began on.

    A run that is not finished has other ``rounds`` ("3 of 8"), and so is in no mean over those that are.
    """
    try:
        tree = yaml.safe_load(run.config or "")
    except yaml.YAMLError:
        tree = None
    if not isinstance(tree, dict):
        raise ConfigError(f"{run.path}: its config.yaml is missing or damaged, by which runs are compared")
    tree = config_of_today(tree, run.path, unsaid_format(run.facts))
    flat = {**dict(_flat(tree)), "ranks": str(run.records[0].get("world_size", ""))}
    if not run.finished:
        flat["rounds"] = f"{run.rounds[-1]:.0f} of {flat.get('rounds')}"
    for key in run.given:  # the configuration does not say what these were
        told = f"{run.started.get('facts', {}).get(key)} from Python"
        if key == "model":
            told += f", {run.started.get('parameters', 0):,} parameters"
        flat = {name: value for name, value in flat.items() if name.partition(".")[0] != key} | {key: told}
    codec = str(run.started.get("facts", {}).get("codec"))
    if "encodes nothing" in codec:  # else the table would say that compression costs no accuracy
        flat["exchange.codec"] = codec
    if flat.get("training.dtype") == "float32" and ":" not in flat.get("model", ":"):
        flat["training.dtype"] = "null"  # hpc_fl's own models are made so
    return {key: value for key, value in flat.items() if key.partition(".")[0] not in _APART}


def _flat(tree: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, str]]:
    for key, value in tree.items():
        if isinstance(value, dict):
            yield from _flat(value, f"{prefix}{key}.")
        else:
            # A component is told by its name: exchange.codec=topk, as on the command line.
            named = prefix.removesuffix(".") if key == "name" and prefix else f"{prefix}{key}"
            yield named, value if isinstance(value, str) else json.dumps(value, default=str)
