"""The jobs in hpc_fl, with the default executor, checkpoints and telemetry."""

from dataclasses import dataclass
from typing import Any, Final

from benchmarks.simulators.jobs import settings
from benchmarks.simulators.recipe import BATCH, COHORT, HIDDEN, PARTIES, RATE, Run
from hpc_fl.comm import runtime
from hpc_fl.config import make_config
from hpc_fl.engine.callbacks.base import Callback
from hpc_fl.engine.session import train

SETTINGS: Final[dict[str, Any]] = {
    "parties": PARTIES,
    "cohort": {"name": "uniform", "size": COHORT},
    "partition": "shuffle",
    "model": {"name": "mlp", "hidden": HIDDEN},
    "training": {"epochs": 1, "batch_size": BATCH, "optimizer": {"name": "SGD", "lr": RATE}},
    "evaluate": {"parties": False},
}


@dataclass
class _Clock(Callback):
    run: Run

    def after_round(self, *_: Any, **__: Any) -> None:
        self.run.trained()

    def after_evaluation(self, scores: Any) -> None:
        if self.run.is_mnist:
            self.run.evaluated(scores.accuracy)


def main(run: Run) -> None:
    """Train on this rank."""
    mnist_keys = {"rounds": run.rounds, "data": {"name": "mnist", "root": run.data, "verify": False}}
    config = make_config(SETTINGS | mnist_keys if run.is_mnist else settings(run.name, run.rounds))
    train(config, run_dir=run.folder / "run", callbacks=[_Clock(run)])
    launch = runtime.launched()
    run.save(0 if launch is None else launch.rank)


if __name__ == "__main__":
    for run in Run.from_arguments():
        main(run)
