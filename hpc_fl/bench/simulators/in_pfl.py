"""The recipe in pfl-research, with all samples in memory and the evaluation divided among the workers."""

from typing import Any

import numpy as np
import torch
from pfl.aggregate.simulate import SimulatedBackend
from pfl.algorithm import FederatedAveraging, NNAlgorithmParams
from pfl.callback.base import TrainingProcessCallback
from pfl.data.dataset import Dataset
from pfl.data.federated_dataset import FederatedDataset
from pfl.data.sampling import get_user_sampler
from pfl.hyperparam import NNTrainHyperParams
from pfl.internal.ops.pytorch_ops import distributed
from pfl.metrics import Metrics
from pfl.model.pytorch import PyTorchModel
from torch import Tensor, nn

from hpc_fl.bench.simulators.recipe import BATCH, COHORT, PARTIES, RATE, Run, correct, make_model, shuffled


class _Module(nn.Sequential):
    def loss(self, x: Tensor, y: Tensor) -> Tensor:
        return nn.functional.cross_entropy(self(x), y)

    def metrics(self, *_: Tensor) -> dict[str, Any]:
        return {}


def main(run: Run) -> None:
    """Train in this worker."""
    module, clock = _Module(make_model()), TrainingProcessCallback()

    def evaluate(*_: Any, **__: Any) -> tuple[bool, Any]:
        run.trained()
        own = correct(module, run.data, distributed.global_rank, distributed.world_size)
        run.evaluated(float(distributed.all_reduce([own[None]])[0]))
        return False, Metrics()

    clock.after_central_iteration = evaluate
    np.random.seed(0)  # noqa: NPY002 (pfl's workers sample from the global generator)
    model = PyTorchModel(module, torch.optim.SGD, torch.optim.SGD(module.parameters(), 1.0))
    sampler = get_user_sampler("random", [*range(PARTIES)])
    parties = FederatedDataset(lambda party: Dataset(shuffled(run.data, party)), sampler)
    FederatedAveraging().run(
        NNAlgorithmParams(run.rounds, run.rounds, COHORT, None),
        SimulatedBackend(parties, None),
        model,
        NNTrainHyperParams(local_num_epochs=1, local_learning_rate=RATE, local_batch_size=BATCH),
        callbacks=[clock],
        send_metrics_to_platform=False,
    )
    if distributed.global_rank == 0:
        run.save()


if __name__ == "__main__":
    main(Run.from_arguments())
