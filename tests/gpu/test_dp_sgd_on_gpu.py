"""DP-SGD on a GPU gives the updates that it gives on the CPU, with each method for per-sample gradients."""

import copy

import pytest
import torch
from torch import nn

from hpc_fl import models
from hpc_fl.core.flat import FlatModel
from hpc_fl.data import PartyStore
from hpc_fl.privacy.dp_sgd import DpSgd, PrivateExecutor
from hpc_fl.privacy.record import PrivacyRecord
from hpc_fl.training.batching.batches import LocalSteps
from hpc_fl.training.executor import LocalBuffers, LocalWork
from hpc_fl.training.objectives.losses import LOSSES
from hpc_fl.training.optim import OptimizerSpec

pytestmark = pytest.mark.standin

SHAPE = (1, 4, 4)


class Branch(nn.Linear):
    def forward(self, x):
        return super().forward(x.flatten(1)) * (1 if x.sum() > 0 else 2)


MODELS = {
    "layer-by-layer": lambda: models.cnn(SHAPE, 2, channels=(2,), hidden=3),
    "vmap": lambda: nn.Sequential(nn.Flatten(), nn.LayerNorm(16), nn.Linear(16, 2)),
    "one-by-one": lambda: Branch(16, 2),
}


def update(module, device, sampling, batch_size, optimizer):
    x = torch.randn(6, *SHAPE, generator=torch.Generator().manual_seed(0))
    store = PartyStore(x.to(device), (torch.arange(6) % 2).to(device), [0], [6])
    model = FlatModel(copy.deepcopy(module).to(device))
    work = LocalWork(LocalSteps(batch_size), optimizer, LOSSES["cross_entropy"], seed=0)
    settings = DpSgd(0.5, 1e-8, sampling)
    executor = PrivateExecutor(model, store, work, LocalBuffers(model), settings, PrivacyRecord())
    (trained,) = executor.train([0], model.values.clone(), 0)
    assert trained.update.device == trained.loss.device == model.device
    return trained.update.cpu()


@pytest.mark.parametrize("name", MODELS)
def test_updates_equal_those_on_the_cpu(name):
    torch.manual_seed(0)
    module = MODELS[name]()
    for options in (
        ("shuffle", 3, OptimizerSpec()),
        ("poisson", None, OptimizerSpec("LBFGS", {"lr": 0.1, "max_iter": 2})),
    ):
        expected = update(module, "cpu", *options)
        torch.testing.assert_close(update(module, "cuda:0", *options), expected, atol=1e-4, rtol=1e-2)
    assert update(module, "cuda:0", "poisson", 1, OptimizerSpec()).isfinite().all()
