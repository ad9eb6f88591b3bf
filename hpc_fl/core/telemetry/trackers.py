"""Sinks that send each round's metrics to the experiment trackers MLflow and Weights & Biases.

The trackers read their server address and login from their own environment variables and files. A resumed run
continues its tracker run. If a tracker fails, training continues without it.
"""

import hashlib
import logging
import re
import sys
from abc import abstractmethod
from collections.abc import Iterator, Mapping
from importlib.util import find_spec
from pathlib import Path
from typing import Any, ClassVar, Final

from hpc_fl.core.telemetry.background import BackgroundSink, Timed
from hpc_fl.core.telemetry.events import Event, RunFinished, RunStarted
from hpc_fl.core.telemetry.log import print_and_log
from hpc_fl.core.telemetry.tensorboard import scalars
from hpc_fl.errors import HpcFlError

_MLFLOW_NAME_LENGTH: Final = 250
_FILE_NAME_BYTES: Final = 255
"""MLflow's file store makes a file or folder of each part of a name."""


class _Tracker(BackgroundSink):
    """Base class of tracker sinks. The tracker's run id is stored in the run folder, for resuming."""

    package: ClassVar[str]
    patience = 60.0  # a server that is down must not hold the nodes

    def __init__(self, folder: Path) -> None:
        if find_spec(self.package) is None:
            raise HpcFlError(
                f'telemetry.{self.package}: it is not installed: pip install "hpc_fl[{self.package}]"'
            )
        super().__init__()
        self._id_file = folder / f"{self.package}.txt"
        self._has_crashed = False

    def failed(self, why: Exception) -> None:
        print_and_log(
            __name__,
            logging.WARNING,
            f"warning: {self.package} has failed, and gets nothing more of this run: {why}",
        )

    def handle(self, event: Event) -> None:
        if isinstance(event, RunFinished) and event.reason == "failed":
            self.crashed()
        super().handle(event)

    def crashed(self) -> None:
        """Make the tracker's run end as failed."""
        self._has_crashed = True

    def write(self, events: Iterator[Timed]) -> None:
        has_begun = False
        is_complete = False
        try:
            for _, event in events:
                if isinstance(event, RunStarted):
                    stored_id = self._id_file.read_text() if self._id_file.exists() else None
                    run_id = self.begin(event, stored_id)
                    has_begun = True
                    self._id_file.write_text(run_id)
                else:
                    self.log(scalars(event.metrics), event.round)
            is_complete = True
        finally:
            if has_begun:
                self.end(failed=self._has_crashed or not is_complete)

    @abstractmethod
    def begin(self, run: RunStarted, run_id: str | None) -> str:
        """Start a tracker run, or resume ``run_id``, and return its id."""

    @abstractmethod
    def log(self, numbers: Mapping[str, float], round_: int) -> None:
        """Send one round's scalar metrics to the tracker."""

    @abstractmethod
    def end(self, *, failed: bool) -> None:
        """End the tracker run, unless the user's script has begun it."""


class MLflowSink(_Tracker):
    """A sink for MLflow, configured by MLFLOW_TRACKING_URI and MLFLOW_EXPERIMENT_NAME."""

    package = "mlflow"

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        # Each thread has an active run of its own, so the writer thread would not see the script's.
        mlflow = sys.modules.get("mlflow")
        active = mlflow and mlflow.active_run()
        self._script_run_id = active.info.run_id if active else None

    def begin(self, run: RunStarted, run_id: str | None) -> str:
        import mlflow

        if run_id is None:
            run_id = str(mlflow.start_run(run_name=run.name).info.run_id)
            mlflow.log_params(_run_parameters(run))
        elif run_id != self._script_run_id:
            mlflow.start_run(run_id=run_id)
        self._run_id = run_id
        return run_id

    def log(self, numbers: Mapping[str, float], round_: int) -> None:
        import mlflow

        metrics = {mlflow_name(tag): number for tag, number in numbers.items()}
        mlflow.log_metrics(metrics, step=round_, run_id=self._run_id)

    def end(self, *, failed: bool) -> None:
        import mlflow

        if self._run_id != self._script_run_id:
            mlflow.end_run("FAILED" if failed else "FINISHED")


class MLflowCrashSink(MLflowSink):
    """The sink of the ranks other than 0, whose exception ends the job before rank 0 can close its sink."""

    patience = 10.0

    def write(self, events: Iterator[Timed]) -> None:
        for _ in events:  # Wait for the end.
            pass
        if self._has_crashed and self._id_file.exists():
            import mlflow

            mlflow.MlflowClient().set_terminated(self._id_file.read_text(), "FAILED")


def mlflow_name(tag: str) -> str:
    """Return ``tag`` if MLflow accepts it, and otherwise a likeness that ends in a hash of ``tag``."""
    # MLflow takes a name for a normalised path, whose parts are neither empty nor only dots.
    parts = [re.sub(r"[^\w.\- :]|^\.{0,2}\Z", "_", part) for part in tag.split("/")]
    name = "/".join(parts)
    fits = len(name) <= _MLFLOW_NAME_LENGTH and all(len(part.encode()) <= _FILE_NAME_BYTES for part in parts)
    if name == tag and fits:
        return tag
    suffix = "-" + hashlib.sha256(tag.encode(errors="surrogatepass")).hexdigest()[:8]
    return name.encode()[: _MLFLOW_NAME_LENGTH - len(suffix)].decode(errors="ignore") + suffix


class WandbSink(_Tracker):
    """A sink for Weights & Biases, configured by WANDB_PROJECT and WANDB_MODE."""

    package = "wandb"

    def begin(self, run: RunStarted, run_id: str | None) -> str:
        import wandb

        self._is_scripts = wandb.run is not None
        if wandb.run is not None:
            self._tracked = wandb.run
        else:
            options: dict[str, Any] = {"id": run_id, "resume": "allow", "dir": str(self._id_file.parent)}
            options["settings"] = {"login_timeout": self.patience}  # nobody may be there to type a key
            self._tracked = wandb.init(name=run.name, config=_run_parameters(run), **options)
        return str(self._tracked.id)

    def log(self, numbers: Mapping[str, float], round_: int) -> None:
        if self._is_scripts:
            # wandb drops a step below the run's own, which the script or an earlier training has advanced.
            step = max(round_, self._tracked.step)
            self._tracked.log({**numbers, "round": round_}, step=step, commit=True)
        else:
            self._tracked.log(dict(numbers), step=round_)

    def end(self, *, failed: bool) -> None:
        if not self._is_scripts:
            self._tracked.finish(exit_code=1 if failed else 0)


def _run_parameters(run: RunStarted) -> dict[str, str | int]:
    return {**run.facts, "ranks": run.world_size, "parties": run.parties, "parameters": run.parameters}


TRACKERS: Final[dict[str, type[_Tracker]]] = {sink.package: sink for sink in (MLflowSink, WandbSink)}
"""The tracker sinks by their key in the ``telemetry`` section."""
