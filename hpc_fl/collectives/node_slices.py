"""The exact sum inside a node of GPUs: a reduce-scatter before the compression, and an allgather after it.

NCCL's reduce-scatter uses the buffers of its rings. An all-to-all would give every pair of GPUs buffers of
their own, which takes 3.3 GB on each of 8 H100s, outside torch's allocator (NVIDIA/nccl issue 1685).

Both collectives need equal slices. A buffer whose last slices are short is therefore copied to padded rows, a
few columns at a time::

    buffer   | slice 0 | slice 1 | sl. 2|          rows   | 0 . | 1 . | 2 . | padding |
"""

from typing import NamedTuple

import torch
from torch import Tensor

from hpc_fl.collectives.call import Checks
from hpc_fl.collectives.rows import AT_ONCE
from hpc_fl.comm.staging import uses_nccl
from hpc_fl.comm.transport import Transport


class _Columns(NamedTuple):
    """The flat ``rows`` of one collective, the ``own`` one, and pairs of views of the rows and the buffer."""

    rows: Tensor
    own: Tensor
    all_pairs: list[tuple[Tensor, Tensor]]
    own_pairs: list[tuple[Tensor, Tensor]]


def scratch_elements(n: int, ranks: int, width: int) -> int:
    """Return the elements of the padded rows for a buffer (n,), or 0 if NCCL can work in the buffer."""
    return 0 if n == ranks * width else ranks * min(width, max(1, AT_ONCE // ranks))


class NodeSlices:
    """The views of a float32 buffer for both collectives, made once. No method waits for a GPU under NCCL.

    Args:
        inside: The ranks of the node, which send from their GPUs.
        x: The buffer.
        width: The length of a whole slice.
        scratch: Memory of :func:`scratch_elements` that no other stream uses, or None to allocate it.
    """

    def __init__(self, inside: Transport, x: Tensor, width: int, scratch: Tensor | None = None) -> None:
        self._inside = inside
        ranks = inside.size
        rank = inside.rank
        self._has_nccl = uses_nccl(inside)
        mine = x[rank * width : (rank + 1) * width]
        if not scratch_elements(len(x), ranks, width) and self._has_nccl:
            self._parts = [_Columns(x, mine, [], [])]
            return
        count = len(x) // width
        step = min(width, max(1, AT_ONCE // ranks))
        scratch = x.new_empty(ranks * step) if scratch is None else scratch
        whole = x[: count * width].view(count, width)
        rest = x[count * width :]
        self._parts = []
        for start in range(0, width, step):
            columns = slice(start, min(start + step, width))
            flat = scratch[: ranks * (columns.stop - start)]
            rows = flat.view(ranks, -1)
            pairs = [
                (rows[:count], whole[:, columns]),
                (rows[count:].view(-1)[: len(rest[columns])], rest[columns]),
            ]
            if step == width:  # The rows are the padded buffer itself, which takes a single copy.
                pairs = [(flat[: len(x)], x)]
            own_pair = rows[rank, : len(mine[columns])], mine[columns]
            self._parts.append(_Columns(flat, rows[rank], pairs, [own_pair]))

    def reduce_scatter(self, checks: Checks) -> None:
        """Overwrite this rank's slice with its sum over the ranks. The other slices become undefined."""
        inside = self._inside
        for rows, own, all_pairs, own_pairs in self._parts:
            for padded, original in all_pairs:
                padded.copy_(original)
            if self._has_nccl:
                checks.requests.append(inside.enqueue("reduce_scatter", rows, own))  # type: ignore[attr-defined]
            else:  # A CUDA-aware MPI would reduce on the host.
                inside.alltoall(rows, terms := torch.empty_like(rows))
                torch.sum(terms.view(inside.size, -1), 0, out=own)
            for padded, original in own_pairs:
                original.copy_(padded)

    def allgather(self, checks: Checks) -> None:
        """Copy each rank's slice to all ranks."""
        inside = self._inside
        for rows, own, all_pairs, own_pairs in self._parts:
            for padded, original in own_pairs:
                padded.copy_(original)
            if self._has_nccl:
                checks.requests.append(inside.enqueue("allgather", own, rows))  # type: ignore[attr-defined]
            else:  # MPI's buffers must not overlap.
                inside.allgather(own.clone(), rows)
            for padded, original in all_pairs:
                original.copy_(padded)
