"""Reducescatter, which gives each rank its rows of the sum or mean. See hpc_fl.horovod.reduce for errors."""

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from hpc_fl.horovod.combine import WIDER, Average, Op, ReduceOptions, Sum, scaled
from hpc_fl.horovod.compressors import Compression, Compressor, refuse_name
from hpc_fl.horovod.gather import grouped_allgather
from hpc_fl.horovod.request import CollectiveRequest, Facts, HorovodInternalError
from hpc_fl.horovod.tensors import (
    differentiable,
    kinds_of,
    require_tensors,
    sendable,
    shape_facts,
)
from hpc_fl.horovod.world import ProcessSet, engine_of, global_process_set


def _reducescatter(tensors: Sequence[Tensor], name: str | None, options: ReduceOptions) -> CollectiveRequest:
    """Build a request for this rank's rows of each tensor's sum or mean."""
    if not tensors:
        raise ValueError("grouped_reducescatter: give at least one tensor")
    if any(sendable(tensor).dim() == 0 for tensor in tensors):
        raise ValueError("Reducescatter does not support scalar inputs")
    if options.op not in (Sum, Average):
        raise HorovodInternalError("Reducescatter currently only supports AVERAGE and SUM.")
    engine = engine_of(options.members)
    transport = engine.transport

    def part(tensor: Tensor) -> Tensor:
        sum_dtype = WIDER.get(tensor.dtype, tensor.dtype)
        prescaled = scaled(tensor.detach().to(sum_dtype, copy=True), options.before)
        parts = torch.tensor_split(prescaled, transport.size)  # the first ranks get the remainder
        counts = [part.numel() for part in parts]

        # Every rank sends its part r to rank r, which sums the parts that it receives.
        local_part = parts[transport.rank]
        received = prescaled.new_empty((transport.size, *local_part.shape))
        transport.alltoallv(prescaled, counts, received, [local_part.numel()] * transport.size)

        total = received.sum(0, dtype=prescaled.dtype)
        postscale = options.after / transport.size if options.op is Average else options.after
        return scaled(total, postscale).to(tensor.dtype)

    facts: Facts = (("operation", "reducescatter"), *options.facts, *shape_facts(kinds_of(tensors)))
    return CollectiveRequest(
        engine.named("reducescatter", name), facts, lambda: [part(tensor) for tensor in tensors]
    )


def grouped_reducescatter_async(
    tensors: Sequence[Tensor],
    name: str | None = None,
    op: int = Average,
    process_set: ProcessSet = global_process_set,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
) -> CollectiveRequest:
    """Start a :func:`grouped_reducescatter` and return a handle for :func:`synchronize`."""
    require_tensors(tensors)
    options = ReduceOptions(Op(op), prescale_factor, postscale_factor, process_set)
    return engine_of(process_set).start(_reducescatter(tensors, name, options))


def grouped_reducescatter(
    tensors: Sequence[Tensor],
    name: str | None = None,
    compression: type[Compressor] = Compression.none,
    op: int = Average,
    process_set: ProcessSet = global_process_set,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
) -> list[Tensor]:
    """Reduce tensors over all ranks and return this rank's rows. Every rank of the set must call this.

    It is differentiable: the backward pass gathers the output gradients, scaled as in Horovod.

    Args:
        tensors: This rank's tensors. Each is split along dimension 0, and the first ranks get any extra rows.
        name: The name that matches the ranks' calls. None matches them by order.
        compression: ``Compression.none``, ``Compression.fp16`` or a compressor class.
        op: Average or Sum.
        process_set: The ranks that take part.
        prescale_factor: A factor applied before the reduction.
        postscale_factor: A factor applied after the reduction.

    Returns:
        This rank's rows of each reduced tensor.
    """
    require_tensors(tensors)
    engine = engine_of(process_set)
    options = ReduceOptions(Op(op), prescale_factor, postscale_factor, process_set)

    def gradient(grads: Sequence[Tensor]) -> list[Tensor]:
        factor = prescale_factor * postscale_factor * (engine.transport.size if op == Sum else 1)
        return grouped_allgather([grad * factor for grad in grads], process_set=process_set)

    refuse_name(compression)
    compressed = [compression.compress(tensor) for tensor in tensors]
    inputs = [tensor for tensor, _ in compressed]
    results = differentiable(lambda x: engine.run(_reducescatter(x, name, options)), gradient, inputs)
    return [
        compression.decompress(tensor, context)
        for tensor, (_, context) in zip(results, compressed, strict=True)
    ]


def reducescatter_async(tensor: Tensor, *args: Any, **more: Any) -> CollectiveRequest:
    """Start a :func:`reducescatter` and return a handle. See :func:`grouped_reducescatter_async`."""
    return grouped_reducescatter_async([tensor], *args, **more).returning_one_tensor()


def reducescatter(tensor: Tensor, *args: Any, **more: Any) -> Tensor:
    """Return this rank's rows of the ranks' mean or sum. Arguments: see :func:`grouped_reducescatter`."""
    return grouped_reducescatter([tensor], *args, **more)[0]
