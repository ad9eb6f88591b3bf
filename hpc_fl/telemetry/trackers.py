"""Experiment trackers: the numbers of each round for MLflow and for Weights & Biases.

Where their server is, and who logs in, they take from their own environment variables and files. A resumed
run goes on with the tracker's run that it has begun. When a tracker fails, training goes on without it.
"""

import logging
from abc import abstractmethod
from collections.abc import Callable, Iterator, Mapping
from importlib.util import find_spec
from pathlib import Path
from typing import Any, ClassVar, Final

from hpc_fl.errors import HpcFlError
from hpc_fl.telemetry.background import BackgroundSink, Timed
from hpc_fl.telemetry.events import RunStarted
from hpc_fl.telemetry.log import print_and_log
from hpc_fl.telemetry.tensorboard import scalars


class _Tracker(BackgroundSink):
    """`folder`: of the run; the tracker's name for it is kept there."""

    package: ClassVar[str]
    patience = 60.0  # a server that is down must not hold the nodes

    def __init__(self, folder: Path) -> None:
        if find_spec(self.package) is None:
            raise HpcFlError(
                f'telemetry.{self.package}: it is not installed: pip install "hpc_fl[{self.package}]"'
            )
        super().__init__()
        self._kept = folder / f"{self.package}.txt"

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
                    known = self._kept.read_text() if self._kept.exists() else None
                    name, close = self.begin(event, known)
                    self._kept.write_text(name)
                else:
                    self.log(scalars(event.metrics), event.round)
        finally:
            if close is not None:
                close()

    @abstractmethod
    def begin(self, run: RunStarted, known: str | None) -> tuple[str, Callable[[], object]]:
        """Begin a run, or go on with the `known` one: its name there, and what ends it."""

    @abstractmethod
    def log(self, numbers: Mapping[str, float], round_: int) -> None:
        """Send the numbers of a round."""


class MLflowSink(_Tracker):
    """MLFLOW_TRACKING_URI says where to; the experiment is MLFLOW_EXPERIMENT_NAME."""

    package = "mlflow"

    def begin(self, run: RunStarted, known: str | None) -> tuple[str, Callable[[], object]]:
        import mlflow

        active = mlflow.start_run(run_id=known, run_name=None if known else run.name)
        if known is None:
            mlflow.log_params(_facts(run))
        return active.info.run_id, mlflow.end_run

    def log(self, numbers: Mapping[str, float], round_: int) -> None:
        import mlflow

        mlflow.log_metrics(dict(numbers), step=round_)


class WandbSink(_Tracker):
    """WANDB_PROJECT and WANDB_MODE (offline, say) are heeded."""

    package = "wandb"

    def begin(self, run: RunStarted, known: str | None) -> tuple[str, Callable[[], object]]:
        import wandb

        options: dict[str, Any] = {"id": known, "resume": "allow", "dir": str(self._kept.parent)}
        options["settings"] = {"login_timeout": self.patience}  # nobody may be there to type a key
        self._tracked = wandb.init(name=run.name, config=_facts(run), **options)
        return self._tracked.id, self._tracked.finish

    def log(self, numbers: Mapping[str, float], round_: int) -> None:
        self._tracked.log(dict(numbers), step=round_)


def _facts(run: RunStarted) -> dict[str, str | int]:
    return {**run.facts, "ranks": run.world_size, "parties": run.parties, "parameters": run.parameters}


TRACKERS: Final[dict[str, type[_Tracker]]] = {one.package: one for one in (MLflowSink, WandbSink)}
"""By their key in the section `telemetry`."""
