"""DP-SGD on models whose parameters are not float32 matrices."""

import pytest
import torch
from torch import nn

from hpc_fl.core.flat import FlatModel
from hpc_fl.privacy.dp_sgd import PrivateBackward
from hpc_fl.training.objectives.losses import LOSSES


class Scaled(nn.Linear):
    def __init__(self, dtype):
        super().__init__(4, 2, dtype=dtype)
        self.scale = nn.Parameter(torch.ones((), dtype=dtype))

    def forward(self, x):
        return super().forward(x) * self.scale


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16], ids=str)
def test_gradient_of_a_sample_is_clipped_to_the_bound(dtype):
    module = Scaled(dtype)
    backward = PrivateBackward(FlatModel(module), LOSSES["mse"], norm=0.01, multiplier=1e-6)
    backward(torch.ones(1, 4), torch.full((1, 2), 9.0))
    gradient = torch.cat([parameter.grad.flatten() for parameter in module.parameters()])
    assert gradient.dtype == dtype
    assert gradient.double().norm().item() == pytest.approx(0.01, rel=1e-2)
