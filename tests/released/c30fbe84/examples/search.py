"""A random search for the learning rate that prunes poor trials: mpirun -n 2 python search.py."""

import random
from collections import defaultdict
from collections.abc import Callable
from statistics import median

from mpi4py import MPI

import hpc_fl
from hpc_fl.training.evaluation.scores import Scores

world = MPI.COMM_WORLD
losses: dict[int, list[float]] = defaultdict(list)


def is_poor(loss: float, round_: int) -> bool:
    """Return whether a loss is above the median of all trials in that round."""
    losses[round_].append(loss)
    return loss > median(losses[round_])


class Prune(hpc_fl.Callback):
    """Ends a run on all ranks when rank 0 decides so."""

    def __init__(self, decide: Callable[[float, int], bool]) -> None:
        self.decide, self.round, self.pruned = decide, 0, False

    def before_round(self, round_: int) -> None:
        self.round = round_

    def after_evaluation(self, scores: Scores) -> None:
        self.pruned = world.bcast(world.rank == 0 and self.decide(scores.loss, self.round))

    def stop_reason(self) -> str | None:
        return "pruned" if self.pruned else None


random.seed(0)
for trial in range(3):
    lr = world.bcast(10 ** random.uniform(-3, -1) if world.rank == 0 else None)
    training = {"optimizer": {"name": "SGD", "lr": lr}, "executor": "loop"}
    quiet = {"progress": False, "report": False}
    config = hpc_fl.make_config({"rounds": 4, "parties": 4, "training": training, "telemetry": quiet})
    result = hpc_fl.train(config, callbacks=[Prune(is_poor)])
    if result.rank == 0:
        end = f"round {result.outcome.rounds_done}, {result.outcome.reason}"
        print(f"trial {trial}: lr {lr:.4f}, loss {result.loss:.3f}, {end}")
