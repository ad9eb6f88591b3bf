"""Collectives that bring tensors from rank to rank as they are: allgather, broadcast, alltoall.

See :mod:`hpc_fl.horovod.reduce` for what all functions raise, and who must call them.
"""

from collections.abc import Callable, Sequence
from typing import Any, SupportsInt, TypeAlias

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from hpc_fl.comm.control import allgather_integers
from hpc_fl.horovod.combine import Average
from hpc_fl.horovod.reduce import grouped_allreduce
from hpc_fl.horovod.request import CollectiveRequest
from hpc_fl.horovod.tensors import described, differentiable, kinds_of, sendable
from hpc_fl.horovod.world import ProcessSet, engine_of, global_process_set

Splits: TypeAlias = Tensor | Sequence[SupportsInt] | NDArray[Any] | None


def _allgather(
    tensors: Sequence[Tensor], name: str | None, members: ProcessSet, lengths: list[list[int]]
) -> CollectiveRequest:
    """A request for the joined tensors; ``lengths`` gets the entries that each rank has of each."""
    if not tensors:
        raise ValueError("grouped_allgather: give at least one tensor")
    if any(sendable(tensor).dim() == 0 for tensor in tensors):
        raise IndexError("allgather: a tensor without dimensions was given; pass x.reshape(1)")
    engine = engine_of(members)
    facts = (("operation", "allgather"), *described(kinds_of(tensors), 1))
    transport = engine.transport

    def whole(tensor: Tensor) -> Tensor:
        entries = allgather_integers(transport, tensor.shape[0])[:, 0]
        found = tensor.new_empty((int(entries.sum()), *tensor.shape[1:]))
        transport.allgatherv(tensor.detach(), found, (entries * tensor.shape[1:].numel()).tolist())
        lengths.append(entries.tolist())
        return found

    return CollectiveRequest(
        engine.named("allgather", name), facts, lambda: [whole(tensor) for tensor in tensors]
    )


def grouped_allgather_async(
    tensors: Sequence[Tensor], name: str | None = None, process_set: ProcessSet = global_process_set
) -> CollectiveRequest:
    """Starts a :func:`grouped_allgather`; :func:`synchronize` has the result."""
    return engine_of(process_set).start(_allgather(tensors, name, process_set, []))


def grouped_allgather(
    tensors: Sequence[Tensor], name: str | None = None, process_set: ProcessSet = global_process_set
) -> list[Tensor]:
    """For each tensor, those of all ranks joined in their first dimension, in which they may differ.

    The gradient for a rank's part is the ranks' mean of what arrives for it, as Horovod has it.
    """
    engine, lengths = engine_of(process_set), list[list[int]]()

    def gradient(grads: Sequence[Tensor]) -> list[Tensor]:
        means, rank = grouped_allreduce(grads, op=Average, process_set=process_set), engine.transport.rank
        return [mean.narrow(0, sum(n[:rank]), n[rank]) for mean, n in zip(means, lengths, strict=True)]

    return differentiable(
        lambda given: engine.run(_allgather(given, name, process_set, lengths)), gradient, tensors
    )


def allgather_async(
    tensor: Tensor, name: str | None = None, process_set: ProcessSet = global_process_set
) -> CollectiveRequest:
    """Starts an :func:`allgather`."""
    return grouped_allgather_async([tensor], name, process_set).alone()


def allgather(
    tensor: Tensor, name: str | None = None, process_set: ProcessSet = global_process_set
) -> Tensor:
    """The tensors of all ranks, joined in their first dimension, in which they may differ."""
    return grouped_allgather([tensor], name, process_set)[0]


def _broadcast(tensor: Tensor, root_rank: int, name: str | None, members: ProcessSet) -> CollectiveRequest:
    """A request that overwrites ``tensor`` by that of ``root_rank``."""
    engine = engine_of(members)
    root = members.position(root_rank)
    facts = (("operation", "broadcast"), ("root rank", root_rank), *described(kinds_of([sendable(tensor)])))

    def carry() -> Tensor:
        engine.transport.broadcast(tensor.detach(), root)
        return tensor

    return CollectiveRequest(engine.named("broadcast", name), facts, carry)


def broadcast_async(
    tensor: Tensor, root_rank: int, name: str | None = None, process_set: ProcessSet = global_process_set
) -> CollectiveRequest:
    """Starts a :func:`broadcast`."""
    return engine_of(process_set).start(_broadcast(tensor.detach().clone(), root_rank, name, process_set))


def broadcast(
    tensor: Tensor, root_rank: int, name: str | None = None, process_set: ProcessSet = global_process_set
) -> Tensor:
    """The tensor that ``root_rank``, numbered as in the whole job, has given; ``tensor`` stays as it is.

    The gradient for the root's tensor is the ranks' mean of what arrives; that of the others is zero.
    """

    def gradient(grads: Sequence[Tensor]) -> list[Tensor]:
        (mean,) = grouped_allreduce(grads, op=Average, process_set=process_set)
        return [mean if process_set.rank() == process_set.position(root_rank) else torch.zeros_like(mean)]

    return differentiable(
        lambda given: [broadcast_(given[0].detach().clone(), root_rank, name, process_set)],
        gradient,
        [tensor],
    )[0]


def broadcast_async_(
    tensor: Tensor, root_rank: int, name: str | None = None, process_set: ProcessSet = global_process_set
) -> CollectiveRequest:
    """Starts a :func:`broadcast_`."""
    return engine_of(process_set).start(_broadcast(tensor, root_rank, name, process_set))


def broadcast_(
    tensor: Tensor, root_rank: int, name: str | None = None, process_set: ProcessSet = global_process_set
) -> Tensor:
    """Overwrites ``tensor`` by that of ``root_rank``, and returns it."""
    found: Tensor = engine_of(process_set).run(_broadcast(tensor, root_rank, name, process_set))
    return found


def _splits(tensor: Tensor, splits: Splits, ranks: int) -> list[int]:
    """How many entries go to each rank. Raises ValueError where ``tensor`` cannot be cut so."""
    entries = tensor.shape[0] if tensor.dim() else 0
    if not tensor.dim():
        raise ValueError("alltoall: a tensor without dimensions was given; pass x.reshape(1)")
    given = torch.as_tensor([] if splits is None else splits).cpu()
    if not given.numel():
        if entries % ranks:
            raise ValueError(
                f"alltoall: {entries} entries cannot be shared out evenly to {ranks} ranks; give splits"
            )
        return [entries // ranks] * ranks
    if given.dim() != 1:
        raise ValueError(
            f"alltoall: splits of shape {tuple(given.shape)} given; give one number for each rank"
        )
    if not torch.equal(given.long().to(given.dtype), given):
        raise TypeError(f"alltoall: splits {given.tolist()} given; give whole numbers of entries")
    counts: list[int] = given.long().tolist()
    if len(counts) != ranks or min(counts) < 0 or sum(counts) > entries:
        raise ValueError(
            f"alltoall: splits {counts} given for {entries} entries; give one for each of {ranks} ranks, "
            "not more than there are together"
        )
    return counts


def _alltoall(tensor: Tensor, splits: Splits, name: str | None, members: ProcessSet) -> CollectiveRequest:
    """A request for what this rank gets, and how many entries of it come from each rank."""
    engine = engine_of(members)
    transport = engine.transport
    counts = np.array(_splits(sendable(tensor), splits, transport.size), np.int64)
    row = tensor.shape[1:].numel()

    def carry() -> tuple[Tensor, Tensor]:
        incoming = np.zeros_like(counts)
        transport.alltoall(counts, incoming)
        found = tensor.new_empty((int(incoming.sum()), *tensor.shape[1:]))
        transport.alltoallv(tensor.detach(), (counts * row).tolist(), found, (incoming * row).tolist())
        return found, torch.from_numpy(incoming).int()

    facts = (("operation", "alltoall"), *described(kinds_of([tensor]), 1))
    return CollectiveRequest(engine.named("alltoall", name), facts, carry)


def alltoall_async(
    tensor: Tensor,
    splits: Splits = None,
    name: str | None = None,
    process_set: ProcessSet = global_process_set,
) -> CollectiveRequest:
    """Starts an :func:`alltoall`; :func:`synchronize` returns both tensors, also without ``splits``."""
    return engine_of(process_set).start(_alltoall(tensor, splits, name, process_set))


def alltoall(
    tensor: Tensor,
    splits: Splits = None,
    name: str | None = None,
    process_set: ProcessSet = global_process_set,
) -> Tensor | tuple[Tensor, Tensor]:
    """What the ranks send to this one, joined in the first dimension.

    ``splits``: how many entries go to each rank, and a second result has how many came; None: as many to all.
    """
    received: list[Tensor] = []

    def call(given: Sequence[Tensor]) -> list[Tensor]:
        found, counts = engine_of(process_set).run(_alltoall(given[0], splits, name, process_set))
        received.append(counts)
        return [found]

    def gradient(grads: Sequence[Tensor]) -> list[Tensor]:
        back, _ = alltoall(grads[0], received[0], process_set=process_set)
        unsent = back.new_zeros((shape[0] - len(back), *shape[1:]))
        return [torch.cat([back, unsent])]

    shape = tensor.shape
    (found,) = differentiable(call, gradient, [tensor])
    return found if splits is None else (found, received[0])


def sparse_allreduce_async(
    tensor: Tensor, name: str | None, op: int, process_set: ProcessSet = global_process_set
) -> Callable[[], Tensor]:
    """Starts the sum, or mean, of sparse tensors, by gathering all entries; a call has the result."""
    found = tensor.coalesce()
    parts = [found.indices().t().contiguous(), found.values().contiguous()]
    request = grouped_allgather_async(parts, None if name is None else f"{name}.sparse", process_set)

    def wait() -> Tensor:
        indices, values = engine_of(process_set).wait(request)
        if op == Average:
            values = values / engine_of(process_set).transport.size
        return torch.sparse_coo_tensor(indices.t(), values, tensor.shape, check_invariants=False).coalesce()

    return wait
