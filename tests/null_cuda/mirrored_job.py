"""The first rank of a job whose peers mirror it, and a model that has GPT-2's parameters but no kernels.

Without values no kernel runs, so the few numbers that the host reads back from a GPU are supplied here.
"""

import ctypes
import itertools
import math

import numpy as np
import torch
import torch.distributed as dist

from hpc_fl.collectives import nodes as node_groups
from hpc_fl.collectives.agreement import RECORD_BYTES
from hpc_fl.comm.group import transport
from null_cuda import runtime
from null_cuda.replay import PER_NODE, WHOLE
from null_cuda.trace import mark

SIZES = {"gpt2": (768, 12), "gpt2xl": (1600, 48)}
_WORDS, _POSITIONS = 50257, 1024


def start(nodes):
    """Become rank 0 of ``nodes`` nodes."""
    ranks = np.arange(nodes * PER_NODE)[:, None]
    colours = itertools.cycle([ranks // PER_NODE, ranks % PER_NODE])
    transport.allgather_integers = lambda *_: next(colours)
    node_groups.allgather_integers = lambda *_: ranks // PER_NODE * PER_NODE
    runtime().null_mirror(1)
    torch.cuda.set_device(0)
    dist.init_process_group("nccl", store=dist.HashStore(), rank=0, world_size=len(ranks))
    dist.group.WORLD.bound_device_id = None  # Subgroups would be splits, whose size a mirror cannot give.
    transport._MEMBERS[dist.group.WORLD] = transport.Members((ranks // PER_NODE)[:, 0].tolist(), "mirrored")
    torch.autograd.set_multithreading_enabled(False)  # One thread's clock then covers the step.
    torch.cat = _with_the_handshake(torch.cat)


def _with_the_handshake(cat):
    """Wrap ``torch.cat`` so that a step's last message has its record, and flags of zero."""

    def joined(tensors, *arguments, **options):
        out = cat(tensors, *arguments, **options)
        if (
            len(tensors) == 2
            and out.is_cuda
            and out.dtype is torch.uint8
            and tensors[0].numel() == RECORD_BYTES
        ):
            ctypes.memset(out.data_ptr(), 0, out.numel())
            ctypes.memmove(out.data_ptr(), tensors[0].data_ptr(), RECORD_BYTES)
        return out

    return joined


class _Layer(torch.autograd.Function):
    @staticmethod
    def forward(context, x, share, *parameters):
        context.share = share
        context.parameters = parameters
        mark("forward", share)
        return x.view_as(x)

    @staticmethod
    def backward(context, gradient):
        mark("backward", context.share)
        return gradient, None, *map(torch.empty_like, context.parameters)


class Decoder(torch.nn.Module):
    """Each layer only marks its share of the computation in the trace."""

    def __init__(self, name, dtype=torch.float32):
        super().__init__()
        width, depth = SIZES[name]

        def linear(outputs, inputs):
            return [(outputs * width, inputs * width), (outputs * width,)]

        norm = [(width,)] * 2
        block = [norm, linear(3, 1), linear(1, 1), norm, linear(4, 1), linear(1, 4)]
        shapes = [[(_WORDS, width), (_POSITIONS, width)], *block * depth, norm]
        work = [0, *(math.prod(one[0]) for one in shapes[1:-1]), _WORDS * width]  # The output layer is tied.
        self.shares = [WHOLE * one / sum(work) for one in work]
        self.layers = [
            [torch.nn.Parameter(torch.empty(one, device="cuda", dtype=dtype)) for one in layer]
            for layer in shapes
        ]
        self.all = torch.nn.ParameterList(itertools.chain(*self.layers))

    def forward(self, x):
        for share, parameters in zip(self.shares, self.layers, strict=True):
            x = _Layer.apply(x, share, *parameters)
        return x
