"""The reduction operations (sum, average, min, max, product and Adasum) and their implementation."""

from collections.abc import Sequence
from enum import IntEnum
from typing import Final, NamedTuple

import numpy as np
import torch
from torch import Tensor

from hpc_fl.comm.transport import ReduceOp, Transport
from hpc_fl.horovod.engine import Engine
from hpc_fl.horovod.request import Facts
from hpc_fl.horovod.world import ProcessSet


class Op(IntEnum):
    """The reduction operation of an allreduce."""

    Average = 0
    Sum = 1
    Adasum = 2
    Min = 3
    Max = 4
    Product = 5


Average: Final = Op.Average
"""The ``op`` that averages over the ranks."""
Sum: Final = Op.Sum
"""The ``op`` that sums over the ranks."""
Adasum: Final = Op.Adasum
"""The ``op`` of adaptive summation, which adds orthogonal tensors and averages parallel ones."""
Min: Final = Op.Min
Max: Final = Op.Max
Product: Final = Op.Product
_OTHERS: Final[dict[Op, ReduceOp]] = {Min: "min", Max: "max", Product: "prod"}
WIDER: Final = {torch.float16: torch.float32, torch.bfloat16: torch.float32, torch.bool: torch.uint8}
"""The dtypes that are reduced in a wider dtype and converted back once."""

SMALL: Final = 1 << 14
"""The element count up to which latency dominates, so that MPI's own allreduce is used without tuning."""


class ReduceOptions(NamedTuple):
    """The operation, the prescale (`before`) and postscale (`after`) factors, and the process set."""

    op: Op
    before: float
    after: float
    members: ProcessSet

    def factor(self, ranks: int) -> float:
        """Return one factor that combines prescaling, postscaling and, for Average, division by `ranks`."""
        return self.before * self.after / (ranks if self.op is Average else 1)

    @property
    def facts(self) -> Facts:
        """The options that must match on all ranks, as (label, value) pairs."""
        return ("op", self.op.name), ("factors", (self.before, self.after))


def scaled(tensor: Tensor, factor: float) -> Tensor:
    """Multiply ``tensor`` by ``factor`` in place and return it. Integers are truncated towards zero."""
    if factor != 1.0:
        if tensor.is_floating_point():
            tensor.mul_(factor)
        else:
            tensor.copy_(tensor.double().mul_(factor).trunc_())
    return tensor


def allreduce_into(
    engine: Engine, sources: Sequence[Tensor], targets: Sequence[Tensor], options: ReduceOptions
) -> None:
    """Reduce ``sources``, which have one dtype, over all ranks into ``targets``. The two may be identical."""
    dtype = sources[0].dtype
    op = options.op
    ranks = engine.transport.size
    prescale = options.before
    postscale = options.after / ranks if op is Average else options.after
    if dtype.is_floating_point and op in (Sum, Average):
        prescale, postscale = options.factor(ranks), 1.0  # one pass in place of two

    # Put the prescaled values into one buffer. A single target that needs no wider dtype is that buffer.
    if len(sources) == 1 and dtype not in WIDER:
        flat = targets[0]
        if prescale != 1.0 and dtype == torch.float32 and flat.is_cpu and flat.numel() <= SMALL:
            np.multiply(sources[0].numpy(), prescale, out=flat.numpy())  # torch takes 5 us more
        elif dtype.is_floating_point and prescale != 1.0:
            torch.mul(sources[0], prescale, out=flat)
        elif flat is not sources[0]:
            flat.copy_(sources[0])
    else:
        rows = [source.reshape(-1) for source in sources]
        if not all(row.is_cpu for row in rows):  # A group may span the devices of a model-parallel module.
            rows = [row.to(rows[0].device) for row in rows]
        flat = torch.cat(rows).to(WIDER.get(dtype, dtype))
    # A single floating-point target was prescaled during the copy. All other buffers are prescaled here.
    if flat is not targets[0] or not dtype.is_floating_point:
        scaled(flat, prescale)

    # Only long float32 sums use the engine's tuned allreduce.
    if ranks > 1 and flat.dtype == torch.float32 and op in (Sum, Average) and flat.numel() > SMALL:
        engine.dense.allreduce(flat if flat.dim() == 1 else flat.view(-1))
    elif ranks > 1:
        engine.transport.allreduce(flat, _OTHERS.get(op, "sum"))

    scaled(flat, postscale)
    if flat is not targets[0]:
        sizes = [target.numel() for target in targets]
        for target, part in zip(targets, torch.split(flat, sizes), strict=True):
            target.copy_(part.view(target.shape))


def adasum(transport: Transport, tensor: Tensor) -> None:
    """Replace ``tensor`` by the Adasum of all ranks' tensors. The number of ranks must be a power of two.

    Pairs of ranks combine a and b to (1 - ab / 2aa) a + (1 - ab / 2bb) b, then pairs of pairs. That is the
    sum of orthogonal vectors and the mean of parallel ones. Maleki et al.: Scaling Distributed Training with
    Adaptive Summation, MLSys 2021.
    """
    received = torch.empty_like(tensor)
    distance = 1
    while distance < transport.size:
        # Recursive doubling: the partner's rank differs from this one in the bit `distance`.
        partner = transport.rank ^ distance
        incoming = transport.irecv(received, partner, shorter="no")
        transport.send(tensor, partner)
        incoming.wait()

        # Both partners order the operands by rank, so that their results are bitwise identical.
        low, high = (tensor, received) if transport.rank < partner else (received, tensor)
        a = low.double().reshape(-1)
        b = high.double().reshape(-1)
        dot = float(a @ b)
        a_squared = float(a @ a)
        b_squared = float(b @ b)
        share_a = 1 - dot / (2 * a_squared) if a_squared else 1.0
        share_b = 1 - dot / (2 * b_squared) if b_squared else 1.0
        tensor.copy_((share_a * a + share_b * b).view(tensor.shape))
        distance *= 2
