"""Allreduce, alone and in groups.

Arguments, defaults and results are those of Horovod 0.28: ``docs/guide/horovod.md`` lists the differences.
All functions are to be called by every rank of the process set. They raise ValueError, on the rank that finds
it, for tensors that cannot be sent and names that are in use; :class:`HorovodInternalError`, on all ranks,
where these call a name with different shapes, dtypes, operations or factors.
"""

from collections.abc import Sequence
from functools import lru_cache
from typing import Any

import torch
from torch import Tensor

from hpc_fl.horovod.combine import Adasum, Average, Op, ReduceOptions, Sum, adasum, sum_up
from hpc_fl.horovod.compressors import Compression, Compressor
from hpc_fl.horovod.engine import FOR_ABSENT, Engine
from hpc_fl.horovod.request import CollectiveRequest, Facts, HorovodInternalError, digest
from hpc_fl.horovod.tensors import Kinds, described, differentiable, kinds_of, plain, sendable
from hpc_fl.horovod.world import ProcessSet, engine_of, global_process_set


@lru_cache(4096)
def _described(options: ReduceOptions, kinds: Kinds) -> tuple[Facts, int]:
    """What ranks must have alike, and its digest."""
    facts: Facts = (("operation", "allreduce"), *options.facts, *described(kinds))
    return facts, digest(facts)


def _allreduce(
    sources: Sequence[Tensor], targets: Sequence[Tensor], name: str | None, options: ReduceOptions
) -> CollectiveRequest:
    """A request that writes into ``targets``, which may be the same as ``sources``; dtypes may differ."""
    if not sources:
        raise ValueError("grouped_allreduce: give at least one tensor")
    engine, op = engine_of(options.members), options.op
    for tensor in sources:
        sendable(tensor)
        if op is Average and tensor.dtype is torch.bool:
            raise ValueError("allreduce: there is no average of torch.bool; take Sum, Min or Max")
    if op is Adasum:
        check_adasum(sources, options.members, engine.transport.size)
    facts, of_facts = _described(options, kinds_of(sources))

    def carry() -> Sequence[Tensor]:
        given, wanted = [plain(one) for one in sources], [plain(one) for one in targets]
        if op is Adasum:
            for source, target in zip(given, wanted, strict=True):
                adasum(engine.transport, target.copy_(source))
        elif len(given) == 1:
            sum_up(engine, given, wanted, options)
        else:
            for kind in dict.fromkeys(tensor.dtype for tensor in given):
                alike = [number for number, tensor in enumerate(given) if tensor.dtype == kind]
                sum_up(engine, [given[n] for n in alike], [wanted[n] for n in alike], options)
        return targets

    return CollectiveRequest(engine.named("allreduce", name), facts, carry, of_facts)


def check_adasum(tensors: Sequence[Tensor], members: ProcessSet, ranks: int) -> None:
    """Raises what Horovod raises, for what Adasum cannot do."""
    if members is not global_process_set:
        raise NotImplementedError("Adasum works on all ranks only, not on a process set")
    if ranks & (ranks - 1):
        raise NotImplementedError(f"Adasum needs a power of two ranks, not {ranks}")
    if not all(tensor.is_floating_point() for tensor in tensors):
        raise HorovodInternalError("Adasum adds floating-point tensors only")


def absent_from_allreduce(facts: Sequence[Sequence[Any]]) -> None:
    """What a rank that has joined does for the allreduce of the others: it gives zeros."""
    found = {str(label): value for label, value in facts}
    before, after = found["factors"]
    kinds = zip(found["dtype"], found["shape"], strict=True)
    zeros = [torch.zeros(shape, dtype=getattr(torch, kind)) for kind, shape in kinds]
    _allreduce(zeros, zeros, "", ReduceOptions(Op[found["op"]], before, after, global_process_set)).carry()


FOR_ABSENT["allreduce"] = absent_from_allreduce


def _combined(tensors: Sequence[Tensor], name: str | None, options: ReduceOptions) -> list[Tensor]:
    """The results as new tensors. Their gradient is the same combination of what arrives at all ranks."""

    def call(given: Sequence[Tensor]) -> Sequence[Tensor]:
        targets = [torch.empty_like(tensor) for tensor in given]
        found: Sequence[Tensor] = engine_of(options.members).run(_allreduce(given, targets, name, options))
        return found

    def gradient(grads: Sequence[Tensor]) -> Sequence[Tensor]:
        if options.op not in (Sum, Average):
            raise NotImplementedError(f"allreduce: there is no gradient of {options.op.name}")
        return _combined(grads, None, options)

    return differentiable(call, gradient, tensors)


def _options(
    average: bool | None, op: int | None, before: float, after: float, members: ProcessSet
) -> ReduceOptions:
    if average is not None and op is not None:
        raise ValueError("The op parameter supersedes average. Please provide only one of them.")
    if average is not None:
        op = Average if average else Sum
    return ReduceOptions(Average if op is None else Op(op), before, after, members)


def _requested(
    sources: Sequence[Tensor],
    targets: Sequence[Tensor],
    average: bool | None = None,
    name: str | None = None,
    op: int | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    process_set: ProcessSet = global_process_set,
) -> tuple[Engine, CollectiveRequest]:
    """A request of these arguments, which are Horovod's, and who carries it out."""
    options = _options(average, op, prescale_factor, postscale_factor, process_set)
    return engine_of(process_set), _allreduce(sources, targets, name, options)


def grouped_allreduce_async_(tensors: Sequence[Tensor], *args: Any, **more: Any) -> CollectiveRequest:
    """Starts a :func:`grouped_allreduce_`; takes what that takes."""
    engine, request = _requested(tensors, tensors, *args, **more)
    return engine.start(request)


def grouped_allreduce_async(tensors: Sequence[Tensor], *args: Any, **more: Any) -> CollectiveRequest:
    """Starts a :func:`grouped_allreduce`; takes what :func:`grouped_allreduce_` takes."""
    engine, request = _requested(tensors, [torch.empty_like(one) for one in tensors], *args, **more)
    return engine.start(request)


def grouped_allreduce_(tensors: Sequence[Tensor], *args: Any, **more: Any) -> tuple[Tensor, ...]:
    """Overwrites ``tensors`` by their sums over the ranks, and returns them; takes ``average``, ``name``,
    ``op``, ``prescale_factor``, ``postscale_factor``, ``process_set``: see :func:`allreduce`.
    """
    engine, request = _requested(tensors, tensors, *args, **more)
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
    """One :func:`allreduce` of several tensors, whose shapes and dtypes may differ."""
    options = _options(average, op, prescale_factor, postscale_factor, process_set)
    if compression is Compression.none:
        return _combined(tensors, name, options)
    short = [compression.compress(tensor) for tensor in tensors]
    found = _combined([tensor for tensor, _ in short], name, options)
    return [compression.decompress(tensor, how) for tensor, (_, how) in zip(found, short, strict=True)]


def allreduce_async_(tensor: Tensor, *args: Any, **more: Any) -> CollectiveRequest:
    """Starts an :func:`allreduce_`; takes what that takes."""
    return grouped_allreduce_async_([tensor], *args, **more).alone()


def allreduce_async(tensor: Tensor, *args: Any, **more: Any) -> CollectiveRequest:
    """Starts an :func:`allreduce`; takes what :func:`allreduce_` takes."""
    return grouped_allreduce_async([tensor], *args, **more).alone()


def allreduce_(tensor: Tensor, *args: Any, **more: Any) -> Tensor:
    """An :func:`allreduce` that overwrites ``tensor``; takes what :func:`grouped_allreduce_` takes."""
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
    """The ranks' tensors combined by ``op`` (None: Average), the same on all; ``tensor`` stays as it is.

    ``name``: under which the ranks' calls find each other; None: by their order. ``average``: an older way to
    say Average or Sum. ``compression``: how it travels. Factors: applied before and after.
    """
    return grouped_allreduce(
        [tensor], average, name, compression, op, prescale_factor, postscale_factor, process_set
    )[0]
