"""The top-k payloads of one gossip step, in the form that the second fused pass reads."""

from collections.abc import Mapping, Sequence
from itertools import accumulate, pairwise
from typing import Any, TypeAlias

import numpy as np
import torch

from hpc_fl.collectives.messages import sent_by
from hpc_fl.compression import Payload
from hpc_fl.compression.arrays import as_array, as_tensor, module_of, move_all_like, move_like
from hpc_fl.compression.backends import Array, backend_of
from hpc_fl.compression.reading import require
from hpc_fl.compression.rotation import Rotation
from hpc_fl.gossip.encoded import IncomingPayloads

Selections: TypeAlias = Mapping[int, tuple[Array, Array]]
"""The ascending indices and the values of each node."""


def receive_selections(
    local_payloads: Mapping[int, Payload], arrivals: IncomingPayloads, row: Array
) -> Selections:
    """Read the hosted nodes' and the incoming payloads, or raise :class:`WireError` if one is invalid."""
    readings = {node: arrivals.codec.read(payload, row) for node, payload in local_payloads.items()}
    for _, source, payload in arrivals.payloads():
        if payload is not None:
            with sent_by(source.rank):
                require(payload.n == row.size, payload, f"{row.size} elements expected")
                readings[source.node] = arrivals.codec.read(payload, row)
    return {node: (reading.indices, reading.values) for node, reading in readings.items()}


class SelectionTable:
    """Joins the ``selections`` for one ``part`` of the rows, and the ``flips`` of their rotation."""

    def __init__(self, selections: Selections, part: slice, flips: Array | None = None) -> None:
        indices, values = zip(*selections.values(), strict=True)
        self._indices, self._values = map(module_of(indices[0]).concatenate, (indices, values))
        # Each node's span is the (start, stop) of its selection in the joined arrays.
        edges = accumulate((node_indices.size for node_indices in indices), initial=0)
        self._spans = dict(zip(selections, pairwise(edges), strict=True))
        self._part = part
        self._flips = None if flips is None else move_like(flips, self._values)

    def mix(
        self, terms: Sequence[tuple[int, float]], factors: Sequence[float], buffers: Sequence[Array]
    ) -> None:
        """Apply the selections of ``terms``, pairs of a node and its weight, to ``buffers`` in place.

        ``factors`` and ``buffers`` are the last arguments of the kernel ``mix_sparse``.
        """
        # A node whose row was not finite has sent no selection, and is skipped.
        nodes, weights = zip(*(term for term in terms if term[0] in self._spans), strict=True)
        starts, stops = np.array([self._spans[node] for node in nodes], np.int64).T.copy()
        term_arrays = move_all_like([starts, stops, np.array(weights, np.float32)], self._values)
        parts = [buffer[self._part] for buffer in buffers]
        arguments: list[Any] = [self._indices, self._values, *term_arrays, self._flips, *factors, *parts]
        backend_of(parts[0]).mix_sparse(*arguments)


def tables_of(selections: Selections, n: int, rotation: Rotation | None) -> list[SelectionTable]:
    """Return the tables that cover rows of n elements. The nodes have selected after ``rotation``.

    A rotation works in blocks. Its tail is the end of the row from the index ``rotation.tail`` on, where the
    blocks overlap.
    """
    if rotation is None:
        return [SelectionTable(selections, slice(n))]
    tables = [SelectionTable(selections, slice(rotation.tail), rotation.flips)] if rotation.tail else []
    if rotation.tail < n:  # The kernel knows no overlapping blocks, so these few elements are decoded here.
        tails = {node: _decoded_tail(*selection, n, rotation) for node, selection in selections.items()}
        tables.append(SelectionTable(tails, slice(rotation.tail, n)))
    return tables


def _decoded_tail(indices: Array, values: Array, n: int, rotation: Rotation) -> tuple[Array, Array]:
    """Return all indices of the rotation's tail, counted from its start, and their values rotated back."""
    length = n - rotation.tail
    # The indices ascend, so those of the tail are among the last ``length``. The others become negative.
    positions = as_tensor(indices)[-length:].long() - rotation.tail
    sent = as_tensor(values)[-length:]
    # A spare element takes the values before the tail, so that the host need not wait to count them.
    padded = sent.new_zeros(length + 1).index_add_(0, torch.where(positions < 0, length, positions), sent)
    decoded = as_array(padded[:length])
    rotation.undo(decoded, rotation.tail)
    return move_like(np.arange(length, dtype=np.int32), values), decoded
