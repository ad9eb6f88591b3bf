"""Grouping of runs for comparison. Runs whose configurations differ only by the seed form one group."""

import json
import re
import shlex
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property, partial
from heapq import merge
from itertools import groupby
from math import isfinite, nan
from pathlib import Path
from statistics import fmean, stdev
from typing import Any, Final, NamedTuple

from hpc_fl.compression.four_bits import FOUR_BITS, is_four_bits
from hpc_fl.config.values import write_value
from hpc_fl.core.telemetry.jsonl import EVENTS_FILE
from hpc_fl.core.telemetry.totals import METRICS, VALIDATION_SCORES
from hpc_fl.engine.report.best_scores import at_best_round
from hpc_fl.engine.report.folder import BestRound, RunRecords, read_run
from hpc_fl.engine.report.history import Cost, Series, with_costs
from hpc_fl.engine.report.resolved import differing_keys, resolved_values
from hpc_fl.engine.report.warned import describe_divergence, warnings_of
from hpc_fl.engine.rundir import RunDir
from hpc_fl.errors import ConfigError, escape_controls, few

_IGNORED_KEYS: Final = ("seed", "name", "runs", "telemetry", "trace", "checkpoint", "max_failed_rounds")
"""Keys that are ignored when grouping, because they concern only a run's seed, name or outputs."""
AUTOMATIC_KEYS: Final = ("comm.threads", "training.executor")
"""Keys that hpc_fl may choose automatically, differently from run to run. By default they split no group."""
ALLREDUCE: Final = ("exchange.topology", "null")
COMMON_NAMES: Final = {("exchange.codec", "identity"): "dense", ALLREDUCE: "allreduce"}
"""What tables and legends call the settings whose values do not explain themselves."""
IDLE: Final = "encodes nothing on one rank"
_FROM_PYTHON: Final = " from Python"
_MOST_WARNINGS: Final = 3


def _last(key: str, run: RunRecords) -> float:
    """Return the compared value of ``key``, or NaN if it is null or was never recorded."""
    value = run.compared.last_with.get(key, {}).get(key)
    return nan if value is None else float(value)


def _own_accuracy(run: RunRecords) -> float:
    """Return the last mean test accuracy of the parties' own models, or NaN if there is none."""
    score = run.compared.totals.last.get("model_accuracy")
    return nan if score is None else score.value


MEASURES: Final[Mapping[str, Callable[[RunRecords], float]]] = {
    **{key: partial(_last, key) for key in ("accuracy", "loss", "bits_per_byte", "auroc")},
    "rounds_done": lambda run: run.history.end.round,
    "bytes": lambda run: run.history.end.sent,
    "seconds": lambda run: run.history.end.elapsed,
    "model_accuracy": _own_accuracy,
    "training_bytes": lambda run: run.history.end.training,
    "evaluation_bytes": lambda run: run.totals.bytes_evaluation,
}
"""Functions that summarise a run: its final test scores (NaN if missing), rounds, bytes and time."""
SCORES_AT_BEST: Final = (*VALIDATION_SCORES, "own_accuracy", "own_loss")
"""The scores that can choose a round, and that only a comparison at the best rounds shows."""
AT_BEST_ROUND: Final[Mapping[str, Callable[[RunRecords], float]]] = {
    **{key: partial(_last, key) for key in SCORES_AT_BEST},
    "best_round": lambda run: run.compared.end.round,
}
"""The further measures of a comparison at the best rounds."""


def metrics_of(run: RunRecords) -> dict[str, float]:
    """Return the last values of the user's metrics, each under ``metrics/`` and its name."""
    metrics = run.compared.last_with.get("metrics", {}).get("metrics") or {}
    return {METRICS + name: nan if value is None else float(value) for name, value in metrics.items()}


def first_reaching(run: RunRecords, accuracy: float) -> Cost | None:
    """Return the cost up to the first round with at least this accuracy, or None."""
    return next(
        (cost for record, cost in with_costs(run.records) if (record.get("accuracy") or 0.0) >= accuracy),
        None,
    )


def _scores(run: RunRecords, key: str) -> Iterator[tuple[Cost, float]]:
    scored = ((cost, record.get(key)) for record, cost in with_costs(run.records))
    return ((cost, score) for cost, score in scored if score is not None)


class CurvePoint(NamedTuple):
    """A round, each run's score after it, and the runs' mean training bytes and seconds up to its end."""

    round: float
    scores: list[float]
    sent: float
    seconds: float


class ExchangeKind(NamedTuple):
    """The codec of a group's runs, and their topology, which is "null" for an allreduce."""

    codec: str
    topology: str


@dataclass(frozen=True)
class RunGroup:
    """Runs with the same configuration.

    Attributes:
        settings: The keys and values that distinguish this group from the others.
        runs: The runs.
        mixed: The keys of :data:`AUTOMATIC_KEYS` whose values differ among these runs.
        resolved: The values in effect of the keys that some runs leave at ``auto``, if the runs differ in
            them. A value lists several if this group's own runs differ.
    """

    settings: Mapping[str, str]
    runs: Sequence[RunRecords]
    mixed: Sequence[str] = ()
    resolved: Mapping[str, str] = field(default_factory=dict)

    @property
    def name(self) -> str:
        """The group's distinguishing settings as on a command line, for messages."""
        typed = " ".join(_as_typed(key, value) for key, value in self.settings.items())
        if names := [name for setting, name in COMMON_NAMES.items() if setting in self.settings.items()]:
            typed += f" ({' '.join(names)})"
        return typed or "all runs"

    @property
    def exchange_kind(self) -> ExchangeKind:
        """The runs' codec and topology, even if the other groups have the same."""
        settings = _settings(self.runs[0])
        return ExchangeKind(
            settings.get("exchange.codec", "identity"), settings.get("exchange.topology", "null")
        )

    @property
    def is_simulated(self) -> bool:
        """Whether the bytes of training are those that the parties of a single rank would have sent."""
        return any(run.totals.simulated for run in self.runs)

    @property
    def best_rounds(self) -> list[BestRound]:
        """The runs' best rounds, if the comparison takes their scores."""
        return [run.best for run in self.runs if run.best is not None]

    @property
    def warned_runs(self) -> int:
        """The number of runs that have warned."""
        return sum(bool(warnings_of(run.path)) for run in self.runs)

    @cached_property
    def diverged_runs(self) -> int:
        """The number of runs whose loss has ended far above its start."""
        return sum(bool(describe_divergence(RunDir(run.path).metrics)) for run in self.runs)

    @property
    def seeds(self) -> int:
        """The number of different seeds among the runs."""
        return len({run.configuration.get("seed") for run in self.runs})

    def has_score(self, score: str) -> bool:
        """Return whether any run has recorded the score, even as NaN."""
        return any(score in run.compared.last_with or score in metrics_of(run) for run in self.runs)

    def is_inexact(self, score: str) -> bool:
        """Return whether any run's last value of a score comes from a sample or an estimate."""
        totals = [run.compared.totals for run in self.runs]
        return any(score in run_totals.sampled | run_totals.estimated for run_totals in totals)

    def shown(self, key: str) -> str:
        """Return a setting's value, or "" if these runs have no such key."""
        return self.settings.get(key, "")

    def values(self, measure: str) -> list[float]:
        """Return each run's value of ``measure``, a key of :data:`MEASURES` or of :func:`metrics_of`."""
        if measure.startswith(METRICS):
            return [metrics_of(run).get(measure, nan) for run in self.runs]
        value_of = MEASURES.get(measure) or AT_BEST_ROUND[measure]
        return [value_of(run) for run in self.runs]

    @cached_property
    def curve(self) -> list[CurvePoint]:
        """The accuracies of the rounds that all runs have evaluated."""
        return self.curve_of("accuracy")

    def curve_of(self, key: str) -> list[CurvePoint]:
        """Return the score ``key`` of the rounds in which all runs have recorded it."""

        def round_of(point: tuple[Cost, float]) -> float:
            return point[0].round

        # Merge the runs' points by round. ``Series`` averages neighbouring rounds if there are very many, and
        # keeps each run's score under the run's number.
        series = Series()
        names = list(map(str, range(len(self.runs))))
        all_points = merge(*(_scores(run, key) for run in self.runs), key=round_of)
        for round_, points in groupby(all_points, round_of):
            costs, scores = zip(*points, strict=True)
            if len(costs) == len(self.runs):  # Every run has evaluated this round.
                mean = Cost(*map(fmean, zip(*costs, strict=True)))._replace(round=round_)
                series.add(mean._asdict() | dict(zip(names, scores, strict=True)))

        rows = zip(*map(series.column, ("round", "training", "elapsed", *names)), strict=True)
        return [CurvePoint(round_, by_run, sent, seconds) for round_, sent, seconds, *by_run in rows]


def _as_typed(key: str, value: str) -> str:
    if key == "ranks":
        return f"-n {value}"
    if _FROM_PYTHON in value:
        return f"({key}: {value})"
    if value.startswith(("[", "{")):
        return f"{key}={shlex.quote(value)}"
    return f"{key}={value}"


def setting_keys(groups: Sequence[RunGroup]) -> list[str]:
    """Return the keys of the settings in which the groups differ."""
    return list(dict.fromkeys(key for group in groups for key in group.settings))


def metric_names(groups: Sequence[RunGroup]) -> list[str]:
    """Return the keys of the user's metrics that any run has."""
    return list(dict.fromkeys(name for group in groups for run in group.runs for name in metrics_of(run)))


def mean_and_spread(values: Sequence[float]) -> tuple[float, float]:
    """Return the mean and the sample standard deviation (0 for one value); NaN unless all are finite."""
    if not all(map(isfinite, values)):
        return nan, nan
    return fmean(values), stdev(values) if len(values) > 1 else 0.0


def read_groups(folders: Sequence[Path], by: Sequence[str] = (), *, best: bool = False) -> list[RunGroup]:
    """Read runs and group them by configuration.

    Args:
        folders: Run folders, or sweep folders that contain run folders.
        by: Keys of :data:`AUTOMATIC_KEYS` that also split groups.
        best: Whether each run's scores are those of its best round, and not its last ones.

    Raises:
        ConfigError: If a folder contains no run, or ``by`` has another key.
        HpcFlError: If a run cannot be read.
    """
    if unknown := [key for key in by if key not in AUTOMATIC_KEYS]:
        raise ConfigError(
            f"--by: got {unknown[0]!r}, expected {' or '.join(AUTOMATIC_KEYS)}; rows differ by all others"
        )

    by_settings: dict[str, list[tuple[RunRecords, dict[str, str]]]] = {}
    for path in dict.fromkeys(path for folder in folders for path in _runs_in(folder)):
        run = at_best_round(read_run(path)) if best else read_run(path)
        settings = _settings(run)
        grouping_settings = {
            key: value for key, value in settings.items() if key not in AUTOMATIC_KEYS or key in by
        }
        by_settings.setdefault(json.dumps(grouping_settings, sort_keys=True), []).append((run, settings))

    # Each group is a list of runs, and a list of those runs' settings.
    groups = [
        ([run for run, _ in members], [run_settings for _, run_settings in members])
        for members in by_settings.values()
    ]
    all_settings = [run_settings for _, settings in groups for run_settings in settings]
    _name_sections(all_settings)
    resolved = {run.path: resolved_values(run) for runs, _ in groups for run in runs}
    auto_keys = [
        key
        for key in differing_keys(list(resolved.values()))
        if any(run_settings.get(key) == "auto" for run_settings in all_settings)
    ]
    # An option is not listed if all groups that have it agree: the component's name already differs.
    keys = _varying_keys([settings[0] for _, settings in groups])
    return [
        RunGroup(
            {
                key: settings[0][key]
                for key in keys
                if key in settings[0] and key not in _varying_keys(settings)
            },
            runs,
            _varying_keys(settings),
            {key: _values_of(key, [resolved[run.path] for run in runs]) for key in auto_keys},
        )
        for runs, settings in groups
    ]


def _values_of(key: str, by_run: Sequence[Mapping[str, str]]) -> str:
    return " or ".join(dict.fromkeys(values[key] for values in by_run if key in values))


def _name_sections(settings: Sequence[dict[str, str]]) -> None:
    """Give a section that is one value in some runs, such as a null ``training.dp``, one in the others."""
    keys = {key for run_settings in settings for key in run_settings}
    for run_settings in settings:
        for section in sorted(keys - run_settings.keys()):
            inner = [
                f"{key}: {value}" for key, value in run_settings.items() if key.startswith(f"{section}.")
            ]
            # The value lists the section's options that are set, such as "{norm: 1.0}".
            if options := ", ".join(text[len(section) + 1 :] for text in inner if not text.endswith("null")):
                run_settings.setdefault(section, f"{{{options}}}")


def _varying_keys(settings: Sequence[Mapping[str, str]]) -> list[str]:
    """Return the keys that have more than one value among ``settings``."""
    varying = []
    for key in dict.fromkeys(name for run_settings in settings for name in run_settings):
        values = {run_settings[key] for run_settings in settings if key in run_settings}
        if len(values) > 1:
            varying.append(key)
    return varying


def without_rounds(folders: Sequence[Path]) -> list[Path]:
    """Return the runs in sweep folders that have not finished a round, and so belong to no group."""
    return [path for folder in folders for path in _sweep_members(folder) if not _has_rounds(path)]


def unfinished(groups: Sequence[RunGroup]) -> list[str]:
    """Return a message for each run that has not finished."""
    runs = (run for group in groups for run in group.runs if not run.finished)
    return [f"not finished: {run.path}, round {run.history.end.round:.0f}, {run.state}" for run in runs]


def warned(groups: Sequence[RunGroup]) -> list[str]:
    """Return a message for each of the runs' first warnings, with the runs that have given it."""
    runs_by_text: dict[str, list[Path]] = {}
    for group in groups:
        for run in group.runs:
            texts = warnings_of(run.path)
            if len(texts) > _MOST_WARNINGS:
                texts = [*texts[:_MOST_WARNINGS], f"further warnings are in {EVENTS_FILE}"]
            for text in texts:
                runs_by_text.setdefault(text, []).append(run.path)
    return [escape_controls(f"warning: {text}\n  in {few(runs, 20)}") for text, runs in runs_by_text.items()]


def _runs_in(folder: Path) -> list[Path]:
    """Return the runs in a run or sweep folder that finished a round, or raise :class:`ConfigError`."""
    if not folder.is_dir():
        raise ConfigError(f"{folder}: expected the folder of a run or of a sweep, there is none")
    runs = [path for path in (folder, *_sweep_members(folder)) if _has_rounds(path)]
    if not runs:
        raise ConfigError(f"{folder}: expected a run or a sweep, it holds no run that has finished a round")
    return runs


def _sweep_members(folder: Path) -> list[Path]:
    """Return the run folders inside a sweep folder, or an empty list if ``folder`` is itself a run."""
    if _has_rounds(folder):
        return []
    return sorted(path for path in folder.iterdir() if path.is_dir() and RunDir(path).holds_run())


def _has_rounds(path: Path) -> bool:
    metrics = RunDir(path).metrics
    return metrics.is_file() and metrics.stat().st_size > 0


def _settings(run: RunRecords) -> dict[str, str]:
    """Return a run's configuration by dotted key, plus ``ranks``, the number of ranks that it began with.

    An unfinished run gets ``rounds`` such as "3 of 8", so that it is not averaged with finished runs.
    """
    flat = {**dict(_flatten(run.configuration)), "ranks": str(run.history.first.get("world_size", ""))}
    if not run.finished:
        flat["rounds"] = f"{run.history.end.round:.0f} of {flat.get('rounds')}"

    for key in run.given:  # the configuration does not say what these were
        description = f"{run.started.get('facts', {}).get(key)}{_FROM_PYTHON}"
        if samples := (run.facts.get("data") or {}).get("training samples"):  # A party's depend on the seed.
            description = re.sub(r"\d+ to \d+ samples a party", f"{samples} samples", description)
        if key == "model":
            description += f", {run.started.get('parameters', 0):,} parameters"
        flat = {name: value for name, value in flat.items() if name.partition(".")[0] != key}
        flat[key] = description

    if run.started.get("facts", {}).get("partition") == "as given":  # No configured partition has applied.
        flat = {name: value for name, value in flat.items() if name.partition(".")[0] != "partition"}
        flat["partition"] = "natural"

    codec = str(run.started.get("facts", {}).get("codec"))
    if "encodes nothing" in codec:  # Otherwise the table would say that compression costs no accuracy.
        flat["exchange.codec"] = codec
    compressed_gossip = flat.get("exchange.topology", "null") != "null" and codec != "identity"
    if flat.get("evaluate.every") == "1" and not compressed_gossip:
        flat["evaluate.every"] = "null"  # Earlier releases stored this default, which means the same here.
    # The built-in models, whose names have no colon, are float32 by default.
    if flat.get("training.dtype") == "float32" and ":" not in flat.get("model", ":"):
        flat["training.dtype"] = "null"
    return {key: value for key, value in flat.items() if key.partition(".")[0] not in _IGNORED_KEYS}


def _format_value(value: Any) -> str:
    try:
        return json.dumps(value)
    except TypeError:  # Only YAML has dates, sets and bytes.
        return write_value(value)


def _flatten(tree: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, str]]:
    for key, value in tree.items():
        if isinstance(value, dict) and is_four_bits(value):
            yield f"{prefix}{key}", FOUR_BITS
        elif isinstance(value, dict):
            yield from _flatten(value, f"{prefix}{key}.")
        else:
            # A component is identified by its name: exchange.codec=topk, as on the command line.
            named = prefix.removesuffix(".") if key == "name" and prefix else f"{prefix}{key}"
            yield named, value if isinstance(value, str) else _format_value(value)
