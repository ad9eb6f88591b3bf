"""A small model that is split without a trace by itself, for tests that need no run."""

import copy

import torch
from torch import nn

from hpc_fl.core.slots import named_tensors
from hpc_fl.parallel.options import PipelineOptions
from hpc_fl.parallel.untraced import UntracedSplit, make_untraced_plan

WIDTH = 6
FIRST = torch.device("cuda:0")
SECOND = torch.device("cuda:1")


def with_dropout():
    return nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.Dropout(0.3))


class Net(nn.Module):
    """Four blocks between two linear layers. ``body`` is the code that calls the blocks."""

    def __init__(self, body, block=with_dropout):
        super().__init__()
        self.body = body
        self.first = nn.Linear(5, WIDTH)
        self.blocks = nn.ModuleList(block() for _ in range(4))
        self.last = nn.Linear(WIDTH, 3)

    def forward(self, x):
        return self.last(self.body(self, self.first(x)))


def chain(net, x):
    for block in net.blocks:
        x = block(x)
    return x


def samples():
    return torch.randn(7, 5, generator=torch.Generator().manual_seed(1), device="cpu").to(FIRST)


def split_of(module):
    """Put the module on two GPUs, of which the second begins with the third block."""
    options = PipelineOptions(2, (FIRST, SECOND), cuts=("blocks.2",))
    split = UntracedSplit(module, make_untraced_plan(module, options, [1.0, 1.0]))
    split.place(named_tensors(module).items())
    split.pin(FIRST)
    return split


def whole_and_split(module, function):
    """Return what ``function(model)`` gives for the unsplit and for the split module, from the same seed."""
    whole = copy.deepcopy(module).to(FIRST)
    split = split_of(module)
    torch.manual_seed(3)
    expected = function(whole)
    torch.manual_seed(3)
    with split.running():
        return expected, function(module)
