"""An optimiser that is not fused takes torch's default step, which works on all tensors at once."""

import sys

import pytest
import torch
from torch import nn

from hpc_fl.training.optim import OptimizerSpec


@pytest.mark.every_case
@pytest.mark.parametrize("name", ["Adam", "SGD"])
@pytest.mark.parametrize("builder", [OptimizerSpec.make, OptimizerSpec.stepper], ids=["function", "loop"])
def test_fused_false_does_not_select_the_loop_over_single_tensors(builder, name, monkeypatch):
    weight = nn.Parameter(torch.ones(3, device="cuda"))
    weight.grad = torch.ones_like(weight)
    optimizer = builder(OptimizerSpec(name, {"fused": False}), [weight], 0.5)
    module = name.lower()
    for other_step in (f"_single_tensor_{module}", f"_fused_{module}"):
        monkeypatch.setattr(sys.modules[f"torch.optim.{module}"], other_step, None)
    optimizer.step()
    assert weight.tolist() == pytest.approx([0.5] * 3)
