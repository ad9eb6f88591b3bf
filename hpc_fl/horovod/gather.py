"""Collectives that move tensors without reducing them: allgather, broadcast and alltoall.

Every rank of the process set must call them. See :mod:`hpc_fl.horovod.reduce` for their errors.

Each call builds a request from a name, the metadata that must match on all ranks (``facts``), and a function
that communicates. ``differentiable(forward, backward, tensors)`` returns ``forward(tensors)``, and
lets autograd use ``backward`` to map the outputs' gradients to the inputs'.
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
from hpc_fl.horovod.tensors import (
    differentiable,
    kinds_of,
    require_tensor,
    require_tensors,
    sendable,
    shape_facts,
)
from hpc_fl.horovod.world import ProcessSet, engine_of, global_process_set

Splits: TypeAlias = Tensor | Sequence[SupportsInt] | NDArray[Any] | None


def _allgather(
    tensors: Sequence[Tensor], name: str | None, members: ProcessSet, lengths: list[list[int]]
) -> CollectiveRequest:
    """Build an allgather request. Running it appends each tensor's per-rank row counts to ``lengths``."""
    if not tensors:
        raise ValueError("grouped_allgather: give at least one tensor")
    if any(sendable(tensor).dim() == 0 for tensor in tensors):
        raise IndexError("allgather: a tensor without dimensions was given; pass x.reshape(1)")
    engine = engine_of(members)
    facts = (("operation", "allgather"), *shape_facts(kinds_of(tensors), first=1))
    transport = engine.transport

    def gather(tensor: Tensor) -> Tensor:
        row_counts = allgather_integers(transport, tensor.shape[0])[:, 0]
        result = tensor.new_empty((int(row_counts.sum()), *tensor.shape[1:]))
        transport.allgatherv(tensor.detach(), result, (row_counts * tensor.shape[1:].numel()).tolist())
        lengths.append(row_counts.tolist())
        return result

    return CollectiveRequest(
        engine.named("allgather", name), facts, lambda: [gather(tensor) for tensor in tensors]
    )


def grouped_allgather_async(
    tensors: Sequence[Tensor], name: str | None = None, process_set: ProcessSet = global_process_set
) -> CollectiveRequest:
    """Start a :func:`grouped_allgather` and return a handle for :func:`synchronize`."""
    require_tensors(tensors)
    return engine_of(process_set).start(_allgather(tensors, name, process_set, []))


def grouped_allgather(
    tensors: Sequence[Tensor], name: str | None = None, process_set: ProcessSet = global_process_set
) -> list[Tensor]:
    """Run :func:`allgather` on several tensors as one request. Every rank of the set must call this.

    Args:
        tensors: This rank's tensors.
        name: The name that matches the ranks' calls. None matches them by order.
        process_set: The ranks that take part.

    Returns:
        For each tensor, the concatenation of all ranks' tensors along dimension 0.
    """
    require_tensors(tensors)
    engine = engine_of(process_set)
    lengths: list[list[int]] = []  # The forward pass fills in each tensor's number of rows on each rank.

    def gradient(grads: Sequence[Tensor]) -> list[Tensor]:
        means = grouped_allreduce(grads, op=Average, process_set=process_set)
        # An input's gradient is the block of rows that this rank has contributed to the output.
        rank = engine.transport.rank
        return [
            mean.narrow(0, sum(row_counts[:rank]), row_counts[rank])
            for mean, row_counts in zip(means, lengths, strict=True)
        ]

    return differentiable(
        lambda given: engine.run(_allgather(given, name, process_set, lengths)), gradient, tensors
    )


def allgather_async(
    tensor: Tensor, name: str | None = None, process_set: ProcessSet = global_process_set
) -> CollectiveRequest:
    """Start an :func:`allgather` and return a handle for :func:`synchronize`."""
    return grouped_allgather_async([tensor], name, process_set).returning_one_tensor()


def allgather(
    tensor: Tensor, name: str | None = None, process_set: ProcessSet = global_process_set
) -> Tensor:
    """Concatenate all ranks' tensors along dimension 0. Every rank of the set must call this.

    It is differentiable. As in Horovod, a rank's gradient is its slice of the ranks' mean output gradient.

    Args:
        tensor: This rank's tensor. Only dimension 0 may differ between ranks.
        name: The name that matches the ranks' calls. None matches them by order.
        process_set: The ranks that take part.

    Returns:
        A new tensor with the rows of all ranks, in rank order.
    """
    return grouped_allgather([tensor], name, process_set)[0]


def _broadcast(tensor: Tensor, root_rank: int, name: str | None, members: ProcessSet) -> CollectiveRequest:
    """Build a request that overwrites ``tensor`` with that of ``root_rank``."""
    engine = engine_of(members)
    root = members.position(root_rank)
    facts = (("operation", "broadcast"), ("root rank", root_rank), *shape_facts(kinds_of([sendable(tensor)])))

    def communicate() -> Tensor:
        engine.transport.broadcast(tensor.detach(), root)
        return tensor

    return CollectiveRequest(engine.named("broadcast", name), facts, communicate)


def broadcast_async(
    tensor: Tensor, root_rank: int, name: str | None = None, process_set: ProcessSet = global_process_set
) -> CollectiveRequest:
    """Start a :func:`broadcast` and return a handle for :func:`synchronize`."""
    require_tensor(tensor)
    return engine_of(process_set).start(_broadcast(tensor.detach().clone(), root_rank, name, process_set))


def broadcast(
    tensor: Tensor, root_rank: int, name: str | None = None, process_set: ProcessSet = global_process_set
) -> Tensor:
    """Return a copy of the root's tensor on every rank. Every rank of the set must call this.

    It is differentiable: the root gets the ranks' mean output gradient, and the others get zeros.

    Args:
        tensor: The tensor to send, or one of the same shape and dtype. It is not modified.
        root_rank: The sender's rank in the whole job.
        name: The name that matches the ranks' calls. None matches them by order.
        process_set: The ranks that take part.

    Returns:
        A new tensor with the root's values.
    """
    require_tensor(tensor)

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
    """Start an in-place :func:`broadcast_` and return a handle for :func:`synchronize`."""
    return engine_of(process_set).start(_broadcast(tensor, root_rank, name, process_set))


def broadcast_(
    tensor: Tensor, root_rank: int, name: str | None = None, process_set: ProcessSet = global_process_set
) -> Tensor:
    """Overwrite ``tensor`` with that of ``root_rank`` and return it. See :func:`broadcast`."""
    result: Tensor = engine_of(process_set).run(_broadcast(tensor, root_rank, name, process_set))
    return result


def _splits(tensor: Tensor, splits: Splits, ranks: int) -> list[int]:
    """Return the number of rows to send to each rank, after validating ``splits`` against ``tensor``."""
    entries = tensor.shape[0] if tensor.dim() else 0
    if not tensor.dim():
        raise ValueError("alltoall: a tensor without dimensions was given; pass x.reshape(1)")
    given = torch.as_tensor([] if splits is None else splits).cpu()
    if not given.numel():  # Without splits, every rank gets the same number of rows.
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
    """Build an alltoall request. Its result is the received rows and their number from each rank."""
    engine = engine_of(members)
    transport = engine.transport
    counts = np.array(_splits(sendable(tensor), splits, transport.size), np.int64)
    row_size = tensor.shape[1:].numel()

    def communicate() -> tuple[Tensor, Tensor]:
        # Exchange the row counts first, so that each rank can allocate its result.
        incoming = np.zeros_like(counts)
        transport.alltoall(counts, incoming)
        result = tensor.new_empty((int(incoming.sum()), *tensor.shape[1:]))
        transport.alltoallv(
            tensor.detach(), (counts * row_size).tolist(), result, (incoming * row_size).tolist()
        )
        return result, torch.from_numpy(incoming).int()

    facts = (("operation", "alltoall"), *shape_facts(kinds_of([tensor]), first=1))
    return CollectiveRequest(engine.named("alltoall", name), facts, communicate)


def alltoall_async(
    tensor: Tensor,
    splits: Splits = None,
    name: str | None = None,
    process_set: ProcessSet = global_process_set,
) -> CollectiveRequest:
    """Start an :func:`alltoall`. :func:`synchronize` returns (tensor, counts), even without ``splits``."""
    return engine_of(process_set).start(_alltoall(tensor, splits, name, process_set))


def alltoall(
    tensor: Tensor,
    splits: Splits = None,
    name: str | None = None,
    process_set: ProcessSet = global_process_set,
) -> Tensor | tuple[Tensor, Tensor]:
    """Send a slice of rows to each rank, and concatenate the received slices. Every rank must call this.

    Args:
        tensor: The rows to send, ordered by destination.
        splits: The number of rows for each rank. Rows beyond their sum are not sent. None splits evenly.
        name: The name that matches the ranks' calls. None matches them by order.
        process_set: The ranks that take part.

    Returns:
        The received rows. If ``splits`` is given, a pair of those and the number from each rank.
    """
    require_tensor(tensor)
    # The forward pass puts one tensor here: the number of rows that it has received from each rank.
    received_counts: list[Tensor] = []
    input_shape = tensor.shape

    def call(given: Sequence[Tensor]) -> list[Tensor]:
        """Run the forward pass. ``given`` is ``[tensor]``."""
        result, counts = engine_of(process_set).run(_alltoall(given[0], splits, name, process_set))
        received_counts.append(counts)
        return [result]

    def gradient(grads: Sequence[Tensor]) -> list[Tensor]:
        """Run the backward pass, which returns each received row's gradient to the rank that sent the row."""
        sent_grad, _ = alltoall(grads[0], received_counts[0], process_set=process_set)

        # The splits may add up to fewer rows than the input has. Its last rows are then never sent, so their
        # gradient is zero.
        unsent_rows = input_shape[0] - len(sent_grad)
        unsent_grad = sent_grad.new_zeros((unsent_rows, *input_shape[1:]))
        return [torch.cat([sent_grad, unsent_grad])]

    (result,) = differentiable(call, gradient, [tensor])
    return result if splits is None else (result, received_counts[0])


def sparse_allreduce_async(
    tensor: Tensor, name: str | None, op: int, process_set: ProcessSet = global_process_set
) -> Callable[[], Tensor]:
    """Start an allreduce of sparse COO tensors by gathering their entries. Every rank must call this.

    Args:
        tensor: This rank's sparse tensor.
        name: The name that matches the ranks' calls. None matches them by order.
        op: Average or Sum.
        process_set: The ranks that take part.

    Returns:
        A function that waits and returns the coalesced result.
    """
    require_tensor(tensor)
    coalesced = tensor.coalesce()
    # The allgather concatenates along dimension 0, so the indices are sent as (entries, sparse dimensions).
    parts = [coalesced.indices().t().contiguous(), coalesced.values().contiguous()]
    request = grouped_allgather_async(parts, None if name is None else f"{name}.sparse", process_set)

    def wait() -> Tensor:
        indices, values = engine_of(process_set).wait(request)
        if op == Average:
            values = values / engine_of(process_set).transport.size
        return torch.sparse_coo_tensor(indices.t(), values, tensor.shape, check_invariants=False).coalesce()

    return wait
