"""The top-k payloads of one gossip step, which the second fused pass decodes tile by tile."""

from collections.abc import Mapping, Sequence
from itertools import accumulate, pairwise, starmap
from typing import Final

import numpy as np
import torch
from torch import Tensor

from hpc_fl.collectives.messages import sent_by
from hpc_fl.compression import Payload
from hpc_fl.compression.arrays import as_array, as_tensor, module_of, move_like
from hpc_fl.compression.backends import Array, backend_of
from hpc_fl.compression.reading import require
from hpc_fl.compression.rotation import Rotation
from hpc_fl.compression.sparse import sparse_parts
from hpc_fl.gossip.encoded import IncomingPayloads

_TILE: Final = 1 << 17
"""The elements for each CPU thread, whose decoded values then stay in its cache. A GPU takes a whole row."""


class SelectionTable:
    """Holds the indices and values of each hosted node, and of each payload that arrives from another rank.

    Args:
        row: One of the rows (n,), which says where the selections are stored.
        own: The payload of each hosted node.
        rotation: The basis in which all nodes have selected, or None.

    Attributes:
        tiles: The ranges that cover a row.
        scratch: Memory for the longest tile.
    """

    def __init__(self, row: Tensor, own: Mapping[int, Payload], rotation: Rotation | None) -> None:
        self._like, self._rotation, n = as_array(row), rotation, len(row)
        size = min(n, _TILE * torch.get_num_threads()) if isinstance(self._like, np.ndarray) else n
        # The last tile takes the remainder, because the rotation's last two blocks overlap.
        self._bounds = [*range(0, n - size + 1, size), n]
        self.tiles: list[slice] = [*starmap(slice, pairwise(self._bounds))]
        self.scratch = as_array(torch.empty_like(row[self.tiles[-1]]))
        self._selections = {node: self._read(payload) for node, payload in own.items()}

    def _read(self, payload: Payload) -> tuple[Array, Array, Sequence[int]]:
        """Return a payload's indices and values, and the position of each tile's first ones."""
        require(payload.n == self._like.size, payload, f"{self._like.size} elements expected")
        indices, values = sparse_parts(payload, self._like)
        if len(self.tiles) == 1:
            return indices, values, (0, indices.size)
        return indices, values, indices.searchsorted(np.array(self._bounds, np.int32)).tolist()

    def receive(self, arrivals: IncomingPayloads) -> None:
        """Store the incoming payloads, or raise :class:`WireError` if one is invalid."""
        for _, source, payload in arrivals.payloads():
            if payload is not None:
                with sent_by(source.rank):
                    self._selections[source.node] = self._read(payload)

    def squared_norm(self, node: int) -> float:
        """Return the sum of squares of a hosted node's selection."""
        return float(as_tensor(self._selections[node][1]).square().sum(dtype=torch.float64))

    def decode(self, sources: Sequence[tuple[int, float]], number: int, out: Array) -> None:
        """Write a tile of the weighted sum of those ``sources`` that have sent a payload, in their order."""
        indices, values = [], []
        for node, weight in sources:
            if node in self._selections:
                at, sent, firsts = self._selections[node]
                inside = slice(firsts[number], firsts[number + 1])
                indices.append(at[inside])
                values.append(sent[inside] * np.float32(weight))
        if not indices:
            as_tensor(out).zero_()
            return
        join, tile = module_of(indices[0]).concatenate, self.tiles[number]
        starts = move_like(np.array([*accumulate((one.size for one in indices), initial=0)], np.int64), out)
        backend_of(out).write_sparse(join(indices) - np.int32(tile.start), join(values), starts, out)
        if self._rotation is not None:  # All nodes share the basis, so one rotation serves the whole sum.
            self._rotation.undo(out, tile.start)
