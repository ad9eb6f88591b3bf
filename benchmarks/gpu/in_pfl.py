"""The baseline ``pfl``: FedAvg in pfl-research, with all samples on the GPU, which its processes share."""

import logging
from itertools import chain, cycle
from pathlib import Path
from typing import Any

import torch
from pfl.aggregate.simulate import SimulatedBackend
from pfl.aggregate.weighting import WeightByDatapoints
from pfl.algorithm import FederatedAveraging, NNAlgorithmParams
from pfl.callback.base import TrainingProcessCallback
from pfl.data.dataset import Dataset
from pfl.data.federated_dataset import FederatedDataset
from pfl.hyperparam import NNTrainHyperParams
from pfl.metrics import Metrics
from pfl.model.pytorch import PyTorchModel

from benchmarks.gpu import device
from benchmarks.gpu.tasks import Data
from benchmarks.gpu.workers import Run
from benchmarks.simulators.in_pfl import Classifier, share_one_gpu
from hpc_fl.comm import runtime


def train(run: Run, data: Data, folder: Path) -> list[float]:
    """Train in this process, and return the start of the first round and the end of every round."""
    logging.getLogger("pfl").setLevel(logging.ERROR)
    launch = runtime.launched()
    if launch is not None and launch.size > 1 and not torch.distributed.is_initialized():
        torch.set_num_threads(1)
        share_one_gpu(folder.parent / "store", launch.rank, launch.size)

    task = data.task
    module = Classifier(task.make_model()).to(device.NAME)
    model = PyTorchModel(module, torch.optim.SGD, torch.optim.SGD(module.parameters(), 1.0))
    drawn = list(chain(*data.cohorts(run.seed, run.rounds)))
    parties = {}
    for party in set(drawn):
        rows = data.rows(party)
        parties[party] = Dataset(
            [array[rows.start : rows.stop].to(device.NAME) for array in (data.x, data.y)]
        )
    # Weighting costs a pass over each update, so it is omitted where it changes nothing.
    weighting = [WeightByDatapoints()] if task.spread else []

    def mark(*_: Any, **__: Any) -> tuple[bool, Any]:
        marks.append(device.now())
        return False, Metrics()

    clock = TrainingProcessCallback()
    clock.after_central_iteration = mark
    marks = [device.now()]
    FederatedAveraging().run(
        # The rounds, the interval between evaluations, the cohort's size, and no validation cohort.
        NNAlgorithmParams(run.rounds, run.rounds, task.cohort, None),
        SimulatedBackend(FederatedDataset(parties.__getitem__, cycle(drawn).__next__), None, weighting),
        model,
        NNTrainHyperParams(local_num_epochs=1, local_learning_rate=task.lr, local_batch_size=task.batch),
        callbacks=[clock],
        send_metrics_to_platform=False,
    )
    return marks
