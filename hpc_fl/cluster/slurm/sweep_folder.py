"""Finds a sweep's runs in its folder by their settings, and says which of them have work left."""

import logging
import re
from collections.abc import Hashable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any, Final, NamedTuple

from hpc_fl.cluster.slurm import commands as slurm
from hpc_fl.cluster.slurm.script import SETTINGS
from hpc_fl.cluster.slurm.submission import Submission
from hpc_fl.cluster.slurm.submit import check_run, in_use
from hpc_fl.cluster.slurm.sweep import Sweep, SweepTask
from hpc_fl.config import Config, load_config, make_config
from hpc_fl.config.data import DIVISION, Files, Npz, unset_division
from hpc_fl.config.load import apply_overrides, dump_settings, parse_override, parse_yaml, yaml_text
from hpc_fl.config.overrides import is_bare_name, overridden
from hpc_fl.config.scopes import leaves
from hpc_fl.config.values import as_stored_through_json, same_value, through_json, write_value, write_yaml
from hpc_fl.core.own_files import is_run_folder
from hpc_fl.engine.resumed_config import changeable_on_resume, settings_for_job
from hpc_fl.engine.rundir import SWEEP_RUNS, RunDir
from hpc_fl.errors import ConfigError

_BOOKKEEPING: Final = ("name", "runs", "telemetry", "checkpoint", "trace", "accept")
"""Keys that do not change a result, and so tell two runs apart only if the sweep varies them."""
_CHOSEN_BY_RUN: Final = ("training.executor", "training.speeds", "training.batches", "training.dp.multiplier")
"""Keys that a resume may leave open, whatever the run has stored."""
_RATE: Final = "training.optimizer.lr"
_LIMIT: Final = "limit_lr"

logger = logging.getLogger(__name__)


@dataclass(frozen=True)
class SweepRun:
    """A run that a command asks for.

    Attributes:
        name: The name of its folder.
        config: Its configuration.
        settings: The text of its settings file.
        finished: Whether it has nothing left to train.
        job: The Slurm job that already trains it, or waits to.
    """

    name: str
    config: Config
    settings: str
    finished: bool = False
    job: slurm.SlurmJob | None = None

    @property
    def is_missing(self) -> bool:
        """Whether the command has to train it."""
        return not self.finished and self.job is None


class _StoredRun:
    """A run in a sweep's folder, which may not have begun."""

    def __init__(self, path: Path) -> None:
        self.path = path
        run = RunDir(path)
        self.resolved = run.kept_config() if run.config.exists() else None
        if self.resolved is not None and not (path / SETTINGS).exists():  # slurm/sweep.sbatch writes none.
            self.text = dump_settings(self.resolved)
        else:
            self.text = yaml_text(path / SETTINGS)
        self.tree = parse_yaml(self.text, path / SETTINGS)
        latest = self.resolved and (run.edited_config() or self.resolved)
        if latest is not None and latest.rounds > self.tree.get("rounds", 0):
            self.tree["rounds"] = latest.rounds  # The user has extended this run by itself.
            self.text = write_yaml(self.tree)
        submitted = make_config(self.tree)
        self.values = _values(submitted)
        self.default_keys = self._default_keys(submitted)
        lacks_format_16 = "reset_attributes" not in submitted.training.model_fields_set
        self._is_from_json = run.began_through_json() if run.versions.exists() else lacks_format_16
        if _RATE in self.default_keys and self.resolved is not None:
            self.values[_RATE] = self.resolved.training.optimizer.lr

    def _default_keys(self, submitted: Config) -> list[str]:
        """Return the keys for which the run has the default of an earlier release."""
        keys = [] if "lr" in submitted.training.optimizer.model_fields_set else [_RATE]
        run = RunDir(self.path)
        if _LIMIT not in self.tree or (run.versions.exists() and run.began_through_json()):
            keys.append(_LIMIT)
        is_older = run.facts().get("format", 0) < 15 if run.versions.exists() else "accept" not in self.tree
        if is_older and isinstance(submitted.data, Files | Npz):  # Those releases wrote these keys out.
            defaults = make_config({})
            keys += [key for key in DIVISION if getattr(submitted, key) == getattr(defaults, key)]
        return keys

    @cached_property
    def _resolved_values(self) -> dict[str, Any]:
        return {} if self.resolved is None else leaves(self.resolved.tree())

    def differences(self, config: Config, values: Mapping[str, Any] | None = None) -> list[str]:
        """Return the keys whose value is neither the submitted one, nor what the run has chosen for it.

        A key that both leave to its default is equal, also if the default has changed since. ``values`` are
        those of ``config``, if the caller has them already.
        """
        values = values or _values(config)
        defaults = [key for key in _left_to_default(config) if key in self.default_keys]
        # An argument of the user's function that is None differs from one that is left out.
        keys = [key for key in {**values, **self.values} if not self._has(key, values.get(key, ...))]
        return [
            key for key in keys if not _is_under(key, defaults) and not self._has_chosen(key, values.get(key))
        ]

    def accepted_values(self) -> list[tuple[str, Any]]:
        """Return the keys with each value in which :meth:`differences` finds none."""
        chosen = [
            (key, value) for key, value in self._resolved_values.items() if self._has_chosen(key, value)
        ]
        return [*self.values.items(), *chosen]

    def _has(self, key: str, value: Any) -> bool:
        submitted = self.values.get(key, ...)
        if same_value(value, submitted):
            return True
        return self._is_from_json and same_value(as_stored_through_json(value, submitted), submitted)

    def _has_chosen(self, key: str, value: Any) -> bool:
        was_open = self.values.get(key) in (None, "auto")
        return was_open and value is not None and self._resolved_values.get(key) == value

    def has_finished(self, config: Config) -> bool:
        """Return whether the run has completed, with at least these rounds and the same rule for its end."""
        if self.resolved is None or self.resolved.rounds < config.rounds or self.resolved.stop != config.stop:
            return False
        return RunDir(self.path).has_completed()


class _RunIndex:
    """A sweep's stored runs, indexed so that no task has to be compared with all of them."""

    def __init__(self, runs: Sequence[_StoredRun], axes: Sequence[str]) -> None:
        self._runs = runs
        self._axes = axes
        self._groups: dict[Hashable, dict[_StoredRun, set[_StoredRun]]] = {}
        self._positions: dict[tuple[str, Hashable], set[int]] = {}
        for position, run in enumerate(runs):
            for key, value in run.accepted_values():
                self._positions.setdefault((key, _fingerprint(value)), set()).add(position)

    def must_match(self, key: str, value: Any) -> bool:
        """Return whether only a run with this value can be the task's, because no resume changes it."""
        return _is_under(key, self._axes) or not _may_change(key, value)

    def candidates(self, config: Config, values: Mapping[str, Any]) -> list[_StoredRun]:
        """Return runs among which are all that have the ``values`` of ``config`` which must match."""
        defaults = _left_to_default(config)
        matches = [
            self._positions.get((key, _fingerprint(value)), set())
            for key, value in values.items()
            if self.must_match(key, value) and not _is_under(key, defaults)
        ]
        smallest, *others = sorted(matches, key=len)
        return [self._runs[position] for position in sorted(smallest.intersection(*others))]

    def alike_under(self, settings: Sequence[str]) -> dict[_StoredRun, set[_StoredRun]]:
        """Return the groups of runs that a task's ``settings`` make equal, each under its first run."""
        parsed = list(map(parse_override, settings))
        # Of the values, only a component's name affects the groups, because it may drop other keys.
        names = tuple(
            (key, repr(value)) for key, value in parsed if is_bare_name(key, value) or key.endswith(".name")
        )
        if names not in self._groups:
            by_tree: dict[str, list[_StoredRun]] = {}
            for run in self._runs:
                tree, _ = overridden(run.tree, parsed, validate=lambda _: None)
                by_tree.setdefault(repr(tree), []).append(run)
            self._groups[names] = {alike[0]: set(alike) for alike in by_tree.values()}
        return self._groups[names]


def _fingerprint(value: Any) -> Hashable:
    """Return a hashable summary that equal values share. A mapping's keys are left out."""
    if isinstance(value, dict):
        return frozenset(map(_fingerprint, value.values()))
    if isinstance(value, list | tuple | set):
        return frozenset(map(_fingerprint, value))
    scalar = through_json(value)  # Older runs have stored this form, and it makes NaN equal itself.
    return scalar if isinstance(scalar, int | float) else str(scalar)


def _left_to_default(config: Config) -> list[str]:
    """Return the unset keys whose default has changed between releases."""
    keys = list(unset_division(config))
    if "lr" not in config.training.optimizer.model_fields_set:
        keys.append(_RATE)
    if _LIMIT not in config.model_fields_set:
        keys.append(_LIMIT)
    return keys


class _Wanted(NamedTuple):
    """A configuration, its folder's name without a number, and its stored run if that is already known."""

    config: Config
    label: str = ""
    stored: _StoredRun | None = None


def is_sweep(folder: Path) -> bool:
    """Return whether the folder holds the runs of a sweep, and is no run itself."""
    has_runs = any(folder.glob(SWEEP_RUNS)) or any(map(_is_template_task, folder.glob("[0-9]*")))
    return has_runs and not RunDir(folder).holds_run()


def _is_template_task(path: Path) -> bool:
    return path.name.isdecimal() and is_run_folder(path) and RunDir(path).config.exists()


def plan_sweep(
    sweep: Sweep | None, file: Path | None, overrides: Sequence[str], folder: Path | None, *, resume: bool
) -> list[SweepRun]:
    """Return the runs that a command asks for, each in the folder that has its settings or in a new one.

    Args:
        sweep: The grid of runs, or None for all runs in ``folder``.
        file: The configuration file. Without one, a resumed sweep starts from its stored settings.
        overrides: The settings that apply to all runs.
        folder: The sweep's folder, or None for a new one.
        resume: Whether stored runs may take other values for the keys that a resumed run may change.

    Raises:
        ConfigError: If a configuration is invalid, or a stored run would have to change in a way it cannot.
    """
    stored = [] if folder is None else _stored_runs(folder)
    if resume and not stored:
        raise ConfigError(f"--resume: no run in {folder or 'a new folder'}; give the sweep's with --run-dir")
    if sweep is None and file is not None:
        raise ConfigError(
            f"{file}: {folder} holds a sweep, whose runs have their own settings; repeat its --array, or "
            "leave the file out to resume all its runs"
        )

    axes = [] if sweep is None else [setting.partition("=")[0] for setting in sweep.tasks[0].settings]
    index = _RunIndex(stored, axes)
    if sweep is None:
        wanted = [_Wanted(apply_overrides(run.tree, overrides), stored=run) for run in stored]
    elif resume and file is None and not _repeats_command(sweep, overrides, index):
        wanted = [run for task in sweep.tasks for run in _from_stored(task, overrides, index)]
    else:
        wanted = [
            _Wanted(load_config(file, [*overrides, *task.settings]), task.label) for task in sweep.tasks
        ]

    writers = {} if folder is None else _writers(folder, stored)
    number = _next_number(folder)
    runs: dict[str, SweepRun] = {}
    new_settings = set()
    for config, label, known in wanted:
        if run := known or _find(config, index, resume=resume):
            runs.setdefault(run.path.name, _continued(run, config, writers.get(run.path.name)))
        elif (settings := dump_settings(config)) not in new_settings:  # Two spellings give one run.
            new_settings.add(settings)
            name = f"{number}-{label}"
            runs[name] = SweepRun(name, config, settings)
            number += 1
    return list(runs.values())


def describe_skipped(runs: Sequence[SweepRun]) -> str:
    """Return how many of the runs are done, and which jobs already have some of the others."""
    text = f"{sum(run.finished for run in runs)} are done"
    if jobs := [run.job.submitted_as for run in runs if run.job is not None and not run.finished]:
        text += f" and {len(jobs)} belong to job {', '.join(dict.fromkeys(jobs))}"
    return text


def _stored_runs(folder: Path) -> list[_StoredRun]:
    is_single = RunDir(folder).holds_run() or (folder / SETTINGS).exists()
    if is_single and not any(folder.glob(SWEEP_RUNS)):
        raise ConfigError(f"--run-dir: {folder} holds a single run, not a sweep; choose another folder")
    paths = [path for path in folder.glob("*") if (path / SETTINGS).is_file() or _is_template_task(path)]
    return [_StoredRun(path) for path in sorted(paths, key=lambda path: (_number_of(path), path.name))]


def _number_of(path: Path) -> int:
    """Return the number with which a folder's name starts, or -1."""
    match = re.match(r"(\d{1,6})(-|$)", path.name)
    return int(match[1]) if match else -1


def _next_number(folder: Path | None) -> int:
    return 0 if folder is None else 1 + max(map(_number_of, folder.glob("*")), default=-1)


def _writers(folder: Path, stored: Iterable[_StoredRun]) -> dict[str, slurm.SlurmJob]:
    """Return the active job of each run that has one, from the sweep's script or from the run's own."""
    own = [Submission(run.path) for run in stored if Submission(run.path).script.exists()]
    if not slurm.installed() or not (own or Submission(folder).script.exists()):
        return {}
    jobs = slurm.jobs()
    writers = Submission(folder).task_writers(jobs)
    for submission in own:
        for job in submission.writers(jobs):
            writers.setdefault(submission.folder.name, job)
    return writers


def _values(config: Config) -> dict[str, Any]:
    """Return a configuration's values by dotted key, without those that the data may decide."""
    return leaves(parse_yaml(dump_settings(config), "settings"))


def _is_under(key: str, sections: Iterable[str]) -> bool:
    return any(key == section or key.startswith(f"{section}.") for section in sections)


def _may_change(key: str, value: Any) -> bool:
    """Return whether a resumed run may get this value in place of its stored one."""
    if key in _CHOSEN_BY_RUN:
        return value in (None, "auto")
    return changeable_on_resume(key)


def _repeats_command(sweep: Sweep, overrides: Sequence[str], index: _RunIndex) -> bool:
    """Return whether the command line alone gives the settings of a stored run, as a repeated one does."""
    with suppress(ConfigError):  # The overrides may be valid only on top of the stored settings.
        for task in sweep.tasks:
            config = load_config(None, [*overrides, *task.settings])
            values = _values(config)
            if any(not run.differences(config, values) for run in index.candidates(config, values)):
                return True
    return False


def _from_stored(task: SweepTask, overrides: Sequence[str], index: _RunIndex) -> list[_Wanted]:
    """Return the stored runs that have the task's values, or a new run with the settings that all share."""
    matching = []
    derived = {}
    errors = []
    for first, alike in index.alike_under(task.settings).items():
        try:
            config = apply_overrides(first.tree, [*overrides, *task.settings])
            of_task = apply_overrides(first.tree, task.settings)
        except ConfigError as error:  # The task's values may suit only some of the runs.
            errors.append(error)
            continue
        derived[dump_settings(config)] = config
        values = _values(of_task)
        candidates = alike.intersection(index.candidates(of_task, values))
        if any(not run.differences(of_task, values) for run in candidates):
            matching.append(_Wanted(config, task.label))
    if not derived:
        raise errors[0]
    if not matching and len(derived) > 1:
        raise ConfigError(
            f"--resume: the sweep has no run with {' '.join(task.settings)}, and its runs differ in other "
            "keys as well; give the configuration file, or add those keys to --array"
        )
    return matching or [_Wanted(config, task.label) for config in derived.values()]


def _find(config: Config, index: _RunIndex, *, resume: bool) -> _StoredRun | None:
    """Return the stored run with these settings or, under ``resume``, the only one that can take them."""
    values = _values(config)
    equal = []
    similar = []
    for run in index.candidates(config, values):
        keys = run.differences(config, values)
        if any(index.must_match(key, values.get(key)) for key in keys):
            continue
        if changes := [key for key in keys if not _is_under(key, _BOOKKEEPING)]:
            similar.append((run, changes[0]))
        else:
            equal.append(run)
    if equal:
        return min(equal, key=lambda run: (run.values != values, run.resolved is None))
    if not similar:
        return None

    run, key = similar[0]
    if resume and len(similar) == 1:
        return run
    way_to_continue = "add --resume" if len(similar) == 1 else "--resume its own folder"
    raise ConfigError(
        f"{key}: got {values.get(key)!r}, but the run in {run.path} has {run.values.get(key)!r} and "
        f"otherwise the same settings; to keep that run, give {key}={write_value(run.values.get(key))}, to "
        f"change it, {way_to_continue}, and for a second run, put {key} into --array"
    )


def _continued(run: _StoredRun, config: Config, job: slurm.SlurmJob | None) -> SweepRun:
    """Return a stored run with the values of ``config`` for the keys that a resume may change."""
    values = _values(config)
    differences = run.differences(config, values)
    for key in differences:
        if not _may_change(key, values.get(key)):
            raise ConfigError(
                f"{key}: got {values.get(key)!r}, but the run in {run.path} has {run.values.get(key)!r}; to "
                f"add runs with that value, put {key} into --array"
            )

    # All other keys stay as they were submitted, so that the same command finds the run again.
    folder = RunDir(run.path)
    tree = run.tree
    if differences:
        requested = parse_yaml(settings_for_job(folder, config), SETTINGS)
        tree = tree | {key: value for key, value in requested.items() if changeable_on_resume(key)}
        if "encoding" in requested["data"]:
            tree["data"] = tree["data"] | {"encoding": requested["data"]["encoding"]}
    continued = make_config(tree)
    finished = run.has_finished(continued)
    changes = [key for key in run.differences(continued) if not _is_under(key, _BOOKKEEPING)]
    if job is not None and changes:
        raise in_use(run.path, job)
    if finished and changes:
        key = changes[0]
        logger.warning("the run in %s has finished, and keeps %s=%s", run.path, key, run.values.get(key))
    if values[_RATE] != run.values[_RATE]:
        logger.warning("the run in %s keeps its release's default, %s=%s", run.path, _RATE, run.values[_RATE])
    if job is None and not finished:
        check_run(folder, continued, resume=True)
    text = run.text if tree == run.tree else write_yaml(tree)
    return SweepRun(run.path.name, continued, text, finished, job)
