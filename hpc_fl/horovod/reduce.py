"""Allreduce of single tensors and of groups, blocking and asynchronous.

Arguments, defaults and results are Horovod 0.28's; ``docs/scripts/horovod.md`` lists the differences.
Every rank of the process set must call these functions. An unsupported tensor or a name that is in use raises
ValueError on that rank. Differing shapes, dtypes, operations or factors raise :class:`HorovodInternalError`
on all ranks.
"""

from collections.abc import Sequence
from functools import lru_cache, partial
from math import prod
from typing import Any

import torch
from torch import Tensor

from hpc_fl.horovod.combine import SMALL, Adasum, Average, Op, ReduceOptions, Sum, adasum, allreduce_into
from hpc_fl.horovod.compressors import Compression, Compressor, refuse_name
from hpc_fl.horovod.engine import JOINED_HANDLERS, Engine
from hpc_fl.horovod.request import CollectiveRequest, Facts, HorovodInternalError, digest
from hpc_fl.horovod.tensors import (
    Kinds,
    detached,
    differentiable,
    is_plain_host_tensor,
    kinds_of,
    require_tensors,
    sendable,
    shape_facts,
    zeros_for,
)
from hpc_fl.horovod.world import ProcessSet, engine_of, global_process_set


@lru_cache(4096)
def _facts_and_digest(options: ReduceOptions, kinds: Kinds) -> tuple[Facts, int]:
    """Return the metadata that must match on all ranks, and its digest."""
    facts: Facts = (("operation", "allreduce"), *options.facts, *shape_facts(kinds))
    return facts, digest(facts)


def _allreduce(
    sources: Sequence[Tensor], targets: Sequence[Tensor], name: str | None, options: ReduceOptions
) -> CollectiveRequest:
    """Build an allreduce request that writes into ``targets``, which may be ``sources``."""
    if not sources:
        raise ValueError("grouped_allreduce: give at least one tensor")
    engine = engine_of(options.members)
    op = options.op
    for tensor in sources:
        sendable(tensor)
        if op is Average and tensor.dtype is torch.bool:
            raise ValueError("allreduce: there is no average of torch.bool; take Sum, Min or Max")
    if op is Adasum:
        check_adasum(sources, options.members, engine.transport.size)
    facts, facts_digest = _facts_and_digest(options, kinds_of(sources))

    def communicate() -> Sequence[Tensor]:
        inputs = [detached(tensor) for tensor in sources]
        outputs = [detached(tensor) for tensor in targets]
        if op is Adasum:
            for source, target in zip(inputs, outputs, strict=True):
                adasum(engine.transport, target.copy_(source))
        elif len(inputs) == 1:
            allreduce_into(engine, inputs, outputs, options)
        else:
            # One fused allreduce for each dtype. Unlike a set, a dict has the same order on all ranks.
            for dtype in dict.fromkeys(tensor.dtype for tensor in inputs):
                indices = [index for index, tensor in enumerate(inputs) if tensor.dtype == dtype]
                allreduce_into(engine, [inputs[i] for i in indices], [outputs[i] for i in indices], options)
        return targets

    return CollectiveRequest(engine.named("allreduce", name), facts, communicate, facts_digest)


@lru_cache(4096)
def _short_sum_plan(
    ranks: int, dtype: torch.dtype, shape: torch.Size, *arguments: Any
) -> tuple[Tensor, Facts, int] | None:
    """Return the factor, facts and digest of a short floating-point sum or average, and None for other calls.

    ``arguments`` are those of :func:`_options`. The factor is a tensor, because torch would convert a number
    in every call.
    """
    options = _options(*arguments)
    if options.op not in (Sum, Average) or dtype not in (torch.float32, torch.float64) or prod(shape) > SMALL:
        return None
    factor = torch.tensor(options.factor(ranks), dtype=dtype, device="cpu")
    return factor, *_facts_and_digest(options, ((dtype, shape),))


def check_adasum(tensors: Sequence[Tensor], members: ProcessSet, ranks: int) -> None:
    """Raise Horovod's errors unless Adasum gets floats, the global set and a power-of-two number of ranks."""
    if members is not global_process_set:
        raise NotImplementedError("Adasum works on all ranks only, not on a process set")
    if ranks & (ranks - 1):  # This is 0 only for a power of two.
        raise NotImplementedError(f"Adasum needs a power of two ranks, not {ranks}")
    if not all(tensor.is_floating_point() for tensor in tensors):
        raise HorovodInternalError("Adasum adds floating-point tensors only")


def allreduce_zeros_after_join(facts: Sequence[Sequence[Any]]) -> None:
    """Contribute zeros to the other ranks' allreduce, described by ``facts``, after this rank has joined."""
    by_label = {str(label): value for label, value in facts}
    prescale, postscale = by_label["factors"]
    zeros = zeros_for(facts)
    options = ReduceOptions(Op[by_label["op"]], prescale, postscale, global_process_set)
    _allreduce(zeros, zeros, name="", options=options).communicate()


JOINED_HANDLERS["allreduce"] = allreduce_zeros_after_join


def _differentiable_allreduce(
    tensors: Sequence[Tensor], name: str | None, options: ReduceOptions
) -> list[Tensor]:
    """Allreduce into new tensors. The backward pass applies the same reduction to the output gradients."""

    def call(given: Sequence[Tensor]) -> Sequence[Tensor]:
        targets = [torch.empty_like(tensor) for tensor in given]
        results: Sequence[Tensor] = engine_of(options.members).run(_allreduce(given, targets, name, options))
        return results

    def gradient(grads: Sequence[Tensor]) -> Sequence[Tensor]:
        if options.op not in (Sum, Average):
            raise NotImplementedError(f"allreduce: there is no gradient of {options.op.name}")
        return _differentiable_allreduce(grads, None, options)

    return differentiable(call, gradient, tensors)


def _options(
    average: bool | None, op: int | None, before: float, after: float, members: ProcessSet
) -> ReduceOptions:
    """Resolve Horovod's ``average`` and ``op``. ``before`` and ``after`` are the pre- and postscale."""
    if average is not None and op is not None:
        raise ValueError("The op parameter supersedes average. Please provide only one of them.")
    if average is not None:
        op = Average if average else Sum
    return ReduceOptions(Average if op is None else Op(op), before, after, members)


def _build_request(
    sources: Sequence[Tensor],
    targets: Sequence[Tensor],
    average: bool | None = None,
    name: str | None = None,
    op: int | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    process_set: ProcessSet = global_process_set,
) -> tuple[Engine, CollectiveRequest]:
    """Return the engine and the allreduce request for Horovod's arguments."""
    options = _options(average, op, prescale_factor, postscale_factor, process_set)
    return engine_of(process_set), _allreduce(sources, targets, name, options)


def grouped_allreduce_async_(tensors: Sequence[Tensor], *args: Any, **more: Any) -> CollectiveRequest:
    """Start a :func:`grouped_allreduce_`, with its arguments, and return a handle for :func:`synchronize`."""
    require_tensors(tensors)
    engine, request = _build_request(tensors, tensors, *args, **more)
    return engine.start(request)


def grouped_allreduce_async(tensors: Sequence[Tensor], *args: Any, **more: Any) -> CollectiveRequest:
    """Start an allreduce into new tensors and return a handle. See :func:`grouped_allreduce_`."""
    require_tensors(tensors)
    engine, request = _build_request(tensors, [torch.empty_like(tensor) for tensor in tensors], *args, **more)
    return engine.start(request)


def grouped_allreduce_(tensors: Sequence[Tensor], *args: Any, **more: Any) -> tuple[Tensor, ...]:
    """Allreduce ``tensors`` in place, averaging by default, and return them.

    The further arguments are ``average``, ``name``, ``op``, ``prescale_factor``, ``postscale_factor`` and
    ``process_set``, as in :func:`allreduce`.
    """
    require_tensors(tensors)
    engine, request = _build_request(tensors, tensors, *args, **more)
    return tuple(engine.run(request))


def grouped_allreduce(
    tensors: Sequence[Tensor],
    average: bool | None = None,
    name: str | None = None,
    compression: type[Compressor] = Compression.none,
    op: int | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    process_set: ProcessSet = global_process_set,
) -> list[Tensor]:
    """Run :func:`allreduce` on several tensors as one request. Every rank of the set must call this.

    Args:
        tensors: This rank's tensors, whose shapes and dtypes may differ from each other.
        average: Horovod's older way to choose Average (True) or Sum (False).
        name: The name that matches the ranks' calls. None matches them by order.
        compression: ``Compression.none``, ``Compression.fp16`` or a compressor class.
        op: The reduction, by default Average.
        prescale_factor: A factor applied before the reduction.
        postscale_factor: A factor applied after the reduction.
        process_set: The ranks that take part.

    Returns:
        One new tensor for each input.
    """
    require_tensors(tensors)
    options = _options(average, op, prescale_factor, postscale_factor, process_set)
    refuse_name(compression)
    if compression is Compression.none:
        return _differentiable_allreduce(tensors, name, options)
    compressed = [compression.compress(tensor) for tensor in tensors]
    results = _differentiable_allreduce([tensor for tensor, _ in compressed], name, options)
    return [
        compression.decompress(tensor, context)
        for tensor, (_, context) in zip(results, compressed, strict=True)
    ]


def allreduce_async_(tensor: Tensor, *args: Any, **more: Any) -> CollectiveRequest:
    """Start an :func:`allreduce_`, with its arguments, and return a handle for :func:`synchronize`."""
    return grouped_allreduce_async_([tensor], *args, **more).returning_one_tensor()


def allreduce_async(tensor: Tensor, *args: Any, **more: Any) -> CollectiveRequest:
    """Start an allreduce into a new tensor and return a handle. The arguments are :func:`allreduce_`'s."""
    return grouped_allreduce_async([tensor], *args, **more).returning_one_tensor()


def allreduce_(tensor: Tensor, *args: Any, **more: Any) -> Tensor:
    """Run :func:`allreduce` in place and return ``tensor``. It takes no ``compression``."""
    return grouped_allreduce_([tensor], *args, **more)[0]


def allreduce(
    tensor: Tensor,
    average: bool | None = None,
    name: str | None = None,
    compression: type[Compressor] = Compression.none,
    op: int | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    process_set: ProcessSet = global_process_set,
) -> Tensor:
    """Average, or otherwise reduce, a tensor over all ranks. Every rank of the set must call this.

    Sum and Average are differentiable.

    Args:
        tensor: This rank's tensor. It is not modified.
        average: Horovod's older way to choose Average (True) or Sum (False).
        name: The name that matches the ranks' calls. None matches them by order.
        compression: ``Compression.none``, ``Compression.fp16`` or a compressor class.
        op: Average (the default), Sum, Min, Max, Product or Adasum.
        prescale_factor: A factor applied before the reduction.
        postscale_factor: A factor applied after the reduction.
        process_set: The ranks that take part.

    Returns:
        A new tensor, identical on all ranks.

    Raises:
        ValueError: If the tensor is unsupported, or both ``average`` and ``op`` are given.
        HorovodInternalError: If the ranks' calls differ, or a rank is gone.
    """
    if compression is Compression.none and is_plain_host_tensor(tensor):
        # Python's overhead dominates a short sum, so everything that repeats is looked up. The messages are
        # those of the general path, which other ranks may take.
        engine = engine_of(process_set)
        transport = engine.transport
        arguments = average, op, float(prescale_factor), float(postscale_factor), process_set
        if plan := _short_sum_plan(transport.size, tensor.dtype, tensor.shape, *arguments):
            factor, facts, facts_digest = plan
            result = torch.mul(tensor, factor)
            communicate = partial(transport.allreduce, result)
            engine.run(CollectiveRequest(engine.named("allreduce", name), facts, communicate, facts_digest))
            return result
    return grouped_allreduce(
        [tensor], average, name, compression, op, prescale_factor, postscale_factor, process_set
    )[0]
