"""A model is traced even if its annotations name what only a type checker imports."""

from typing import TYPE_CHECKING

import torch
from torch import nn

from hpc_fl.parallel.traced.capture import capture

if TYPE_CHECKING:
    from torch import Tensor


class Block(nn.Linear):
    def forward(self, x: Tensor) -> Tensor:
        return super().forward(x).tanh()


class Annotated(nn.Module):
    def __init__(self):
        super().__init__()
        self.block = Block(4, 2)

    def forward(self, x: Tensor, scale: float = 2.0) -> Tensor:
        return scale * self.block(x)


def test_an_undefined_annotation_does_not_stop_the_trace():
    module = Annotated()
    traced = capture(module, (torch.ones(3, 4),))
    assert set(traced.tensors.values()) == {"block.weight", "block.bias"}
    assert "forward" not in vars(module)
