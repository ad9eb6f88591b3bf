"""The jobs in pfl-research, with all samples in memory and the evaluation divided among the workers."""

import asyncio
import multiprocessing
from itertools import chain, cycle
from pathlib import Path
from typing import Any

import numpy as np
import torch
from pfl.aggregate.simulate import SimulatedBackend
from pfl.algorithm import FederatedAveraging, NNAlgorithmParams
from pfl.callback.base import TrainingProcessCallback
from pfl.data import federated_dataset
from pfl.data.dataset import Dataset
from pfl.data.federated_dataset import FederatedDataset
from pfl.hyperparam import NNTrainHyperParams
from pfl.internal.ops.pytorch_ops import distributed
from pfl.metrics import Metrics
from pfl.model.pytorch import PyTorchModel
from torch import Tensor, nn

from benchmarks.simulators.recipe import Run, correct


class Classifier(nn.Sequential):
    """A model with the methods that pfl calls."""

    def loss(self, x: Tensor, y: Tensor) -> Tensor:
        return nn.functional.cross_entropy(self(x), y)

    def metrics(self, *_: Tensor) -> dict[str, Any]:
        return {}


def share_one_gpu(store: Path, rank: int, size: int) -> None:
    """Join pfl's workers by gloo. pfl 0.6.0 would choose NCCL, which refuses two ranks on one GPU."""
    torch.distributed.init_process_group("gloo", init_method=store.as_uri(), rank=rank, world_size=size)
    distributed._global_rank = rank
    distributed._world_size = size


def main(run: Run) -> None:
    """Train in this worker."""
    # pfl 0.6.0 relies on these two defaults of Python before 3.14.
    asyncio.set_event_loop(asyncio.new_event_loop())
    multiprocessing.set_start_method("fork", force=True)
    module = Classifier(run.model())
    clock = TrainingProcessCallback()

    def evaluate(*_: Any, **__: Any) -> tuple[bool, Any]:
        run.trained()
        if run.is_mnist:
            accuracy_term = correct(module, run.data, distributed.global_rank, distributed.world_size)
            run.evaluated(float(distributed.all_reduce([accuracy_term[None]])[0]))
        return False, Metrics()

    clock.after_central_iteration = evaluate
    np.random.seed(0)  # noqa: NPY002 (pfl's workers sample from the global generator)
    model = PyTorchModel(module, torch.optim.SGD, torch.optim.SGD(module.parameters(), 1.0))
    # The scheduler would otherwise draw 10,000 parties ahead, and slow the few rounds that are timed.
    federated_dataset._INITIAL_USER_SAMPLES_CACHE_SIZE = 0
    # pfl asks for one party at a time, and so gets the cohorts that hpc_fl would draw, in order.
    drawn = cycle(chain(*run.cohorts()))
    job = run.job
    weights = dict(enumerate(job.pfl_weights()[run.weights].tolist())) if run.weights else None
    parties = FederatedDataset(lambda party: Dataset(run.party(party)), drawn.__next__, weights)

    FederatedAveraging().run(
        # The rounds, the interval between evaluations, the cohort's size, and no validation cohort.
        NNAlgorithmParams(run.rounds, run.rounds, job.cohort, None),
        SimulatedBackend(parties, None),
        model,
        NNTrainHyperParams(local_num_epochs=1, local_learning_rate=job.rate, local_batch_size=job.batch),
        callbacks=[clock],
        send_metrics_to_platform=False,
    )
    run.save(distributed.global_rank)


if __name__ == "__main__":
    for run in Run.from_arguments():
        main(run)
