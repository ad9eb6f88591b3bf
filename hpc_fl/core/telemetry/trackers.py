"""Sinks that send each round's metrics to the experiment trackers MLflow and Weights & Biases.

The trackers read their server address and login from their own environment variables and files. A resumed run
continues its tracker run. If a tracker fails, training continues without it.
"""

import logging
from abc import abstractmethod
from collections.abc import Callable, Iterator, Mapping
from importlib.util import find_spec
from pathlib import Path
from typing import Any, ClassVar, Final

from hpc_fl.core.telemetry.background import BackgroundSink, Timed
from hpc_fl.core.telemetry.events import RunStarted
from hpc_fl.core.telemetry.log import print_and_log
from hpc_fl.core.telemetry.tensorboard import scalars
from hpc_fl.errors import HpcFlError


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

    def failed(self, why: Exception) -> None:
        print_and_log(
            __name__,
            logging.WARNING,
            f"warning: {self.package} has failed, and gets nothing more of this run: {why}",
        )

    def write(self, events: Iterator[Timed]) -> None:
        close: Callable[[], object] | None = None
        try:
            for _, event in events:
                if isinstance(event, RunStarted):
                    run_id = self._id_file.read_text() if self._id_file.exists() else None
                    name, close = self.begin(event, run_id)
                    self._id_file.write_text(name)
                else:
                    self.log(scalars(event.metrics), event.round)
        finally:
            if close is not None:
                close()

    @abstractmethod
    def begin(self, run: RunStarted, run_id: str | None) -> tuple[str, Callable[[], object]]:
        """Start a tracker run, or resume ``run_id``. Return its id and a function that ends it."""

    @abstractmethod
    def log(self, numbers: Mapping[str, float], round_: int) -> None:
        """Send one round's scalar metrics to the tracker."""


class MLflowSink(_Tracker):
    """A sink for MLflow, configured by MLFLOW_TRACKING_URI and MLFLOW_EXPERIMENT_NAME."""

    package = "mlflow"

    def begin(self, run: RunStarted, run_id: str | None) -> tuple[str, Callable[[], object]]:
        import mlflow

        active = mlflow.start_run(run_id=run_id, run_name=None if run_id else run.name)
        if run_id is None:
            mlflow.log_params(_run_parameters(run))
        return active.info.run_id, mlflow.end_run

    def log(self, numbers: Mapping[str, float], round_: int) -> None:
        import mlflow

        mlflow.log_metrics(dict(numbers), step=round_)


class WandbSink(_Tracker):
    """A sink for Weights & Biases, configured by WANDB_PROJECT and WANDB_MODE."""

    package = "wandb"

    def begin(self, run: RunStarted, run_id: str | None) -> tuple[str, Callable[[], object]]:
        import wandb

        options: dict[str, Any] = {"id": run_id, "resume": "allow", "dir": str(self._id_file.parent)}
        options["settings"] = {"login_timeout": self.patience}  # nobody may be there to type a key
        self._tracked = wandb.init(name=run.name, config=_run_parameters(run), **options)
        return self._tracked.id, self._tracked.finish

    def log(self, numbers: Mapping[str, float], round_: int) -> None:
        self._tracked.log(dict(numbers), step=round_)


def _run_parameters(run: RunStarted) -> dict[str, str | int]:
    return {**run.facts, "ranks": run.world_size, "parties": run.parties, "parameters": run.parameters}


TRACKERS: Final[dict[str, type[_Tracker]]] = {sink.package: sink for sink in (MLflowSink, WandbSink)}
"""The tracker sinks by their key in the ``telemetry`` section."""
