"""The description of one benchmark that the main process and the ranks share, and its stored results."""

import os
import platform
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, Final, NamedTuple, Self

from benchmarks.time_to_loss.protocol import (
    CURVES,
    DENSE,
    Curve,
    Outcome,
    Point,
    Run,
    Setting,
    Task,
    Train,
    outcome_at,
    outcome_of,
)
from benchmarks.time_to_loss.store import Store, code_digest, digest_of
from benchmarks.time_to_loss.workloads import WORKLOADS
from hpc_fl.bench.record import header
from hpc_fl.core.versions import version_of

_TRAINING_VERSION: Final = 3
"""Part of every key. Raise it when a change to this benchmark's code alters curves or timings."""
_TIMED_PACKAGES: Final = ("collectives", "comm", "compression", "ddp", "exchange", "horovod", "optimizers")
"""The packages whose code is timed, so that a change in them invalidates stored timings."""


class Timing(NamedTuple):
    """The measured cost of a method on a link.

    Attributes:
        first_steps: The number of warm-up steps.
        first_seconds: Their total time.
        step_seconds: The mean time of a later step, over whole periods.
        step_bytes: The mean bytes that the busier host's interface sent in such a step.
        parameters: The number of trained parameters.
    """

    first_steps: int
    first_seconds: float
    step_seconds: float
    step_bytes: int
    parameters: int

    def until(self, steps: int) -> float:
        """Return the seconds that ``steps`` steps take, the warm-up included."""
        first = min(steps, self.first_steps)
        return self.first_seconds * first / self.first_steps + (steps - first) * self.step_seconds


class _NotStoredError(Exception):
    """A run that an outcome needs has not been trained yet."""


@dataclass(frozen=True)
class Experiment:
    """The inputs of the benchmark, as JSON types.

    Attributes:
        workload: A key of ``WORKLOADS``.
        task: The settings that all runs share.
        seeds: The seeds of the held-out runs.
        sources: The paths of the workload's model and data.
        results: The results folder.
        inputs: Everything besides a run's own settings that its curve depends on.
        system: Everything else that a timing depends on.
        searches: Whether all curves are tuned, instead of training only the workload's known settings.
    """

    workload: str
    task: Task
    seeds: Sequence[int]
    sources: Sequence[str]
    results: str
    inputs: Mapping[str, Any]
    system: Mapping[str, Any]
    searches: bool = True

    @classmethod
    def open(cls, workload: str, task: Task, seeds: Sequence[int], paths: Mapping[str, str]) -> Self:
        """Check the data, fetch the model and create the results folder, which the options ``paths`` name.

        Raises:
            HpcFlError: If the data, the model or a library is missing, or the folder cannot be created.
        """
        sources = WORKLOADS[workload].locate(task, paths)
        inputs = {
            **asdict(task),
            "version": _TRAINING_VERSION,
            "workload": workload,
            "files": digest_of(WORKLOADS[workload].files(sources)),
            **{name: version_of(name) for name in ("torch", "transformers", "numpy")},
        }
        system = {
            "processor": [
                header("time_to_loss")["processor"],
                platform.machine(),
                len(os.sched_getaffinity(0)),
            ],
            "horovod": version_of("horovod"),
            "code": code_digest(_TIMED_PACKAGES),
        }
        experiment = cls(
            workload, task, seeds, sources, str(Path(paths["results"]).resolve()), inputs, system
        )
        experiment.curves.create()
        experiment.times.create()
        return experiment

    @classmethod
    def from_dict(cls, fields: Mapping[str, Any]) -> Self:
        """Invert ``dataclasses.asdict``."""
        return cls(**{**fields, "task": Task(**fields["task"])})

    @property
    def curves(self) -> Store:
        """The stored training runs."""
        return Store(Path(self.results, "curves"), self.inputs)

    @property
    def times(self) -> Store:
        """The stored measurements on the virtual cluster."""
        return Store(Path(self.results, "times"), {**self.inputs, **self.system})

    @property
    def curve_names(self) -> Sequence[str]:
        """The curves that are compared."""
        return CURVES if self.searches else [setting.curve for setting in WORKLOADS[self.workload].known]

    @staticmethod
    def key(rate: str, method: str, setting: Setting, **run: int) -> dict[str, Any]:
        """Return the key of a method's timing, or with ``seed`` and ``steps`` that of a whole run."""
        return {"rate": rate, "method": method, "setting": asdict(setting), **run}

    def tune(self, name: str, train: Train) -> Outcome:
        """Return the outcome of the curve ``name``, whose runs ``train`` carries out."""
        workload = WORKLOADS[self.workload]
        if not self.searches:
            known = {setting.curve: setting for setting in workload.known}
            return outcome_at(known[name], known[DENSE], self.task, self.seeds, train)
        return outcome_of(name, workload.starts.get(name, {}), workload.lr, self.task, self.seeds, train)

    def curve(self, run: Run) -> Curve | None:
        """Return the stored curve of a run, or None."""
        points = self.curves.get(asdict(run))
        return None if points is None else [Point(*point) for point in points]

    def outcome(self, name: str) -> Outcome | None:
        """Return the outcome of the curve ``name``, or None unless all of its runs are stored."""

        # Replay the tuning, which is deterministic, with stored curves in place of training.
        def stored(run: Run) -> Curve:
            if (curve := self.curve(run)) is None:
                raise _NotStoredError
            return curve

        try:
            return self.tune(name, stored)
        except _NotStoredError:
            return None
