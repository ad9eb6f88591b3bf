"""The 1-bit payloads of one gossip step, in the two arrays that the fused kernels write and read."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

import numpy as np
import torch

from hpc_fl.collectives.messages import sent_by
from hpc_fl.compression import OneBit, Payload
from hpc_fl.compression.arrays import as_tensor, move_all_like
from hpc_fl.compression.backends import Array, backend_of
from hpc_fl.compression.backends.device import download
from hpc_fl.compression.nearest_blocks import SIGN_BLOCK
from hpc_fl.compression.reading import require, require_scales, validated_parts, validation_site
from hpc_fl.core.arithmetic import ceil_div
from hpc_fl.errors import WireError
from hpc_fl.gossip.encoded import IncomingPayloads


class SignTable:
    """Holds a payload for each hosted node, and then one for each that arrives from another rank.

    On a GPU, each method that reads the table waits once, however many payloads there are.

    Args:
        like: One of the rows (n,), which says where the payloads are stored.
        hosted: The number of hosted nodes.
        received: The number of payloads to expect.

    Attributes:
        bits: The signs of each payload (M, ceil(n / 8)).
        scales: Its scales (M, blocks).
        squares: For each hosted node, each block's sum of squares before the compression.
    """

    def __init__(self, like: Array, hosted: int, received: int) -> None:
        self._like = like
        self._hosted = hosted
        backend = backend_of(like)
        count = hosted + received
        nbytes = ceil_div(like.size, 8)
        blocks = ceil_div(like.size, SIGN_BLOCK)
        self.bits = backend.empty(count * nbytes, "uint8").reshape(count, nbytes)
        self.scales = backend.empty(count * blocks, "float32").reshape(count, blocks)
        self.squares = backend.empty(hosted * blocks, "float32").reshape(hosted, blocks)

    def lost_shares(self) -> list[float] | None:
        """Return the share of its energy that each hosted payload has lost, or None if one is not finite."""
        scales = self.scales[: self._hosted]
        # ``sums`` has three numbers per payload: the sum of squared scales, the last scale, the whole energy.
        if isinstance(scales, np.ndarray):  # torch would copy both tables to float64 first.
            scale_squares = np.einsum("ij,ij->i", scales, scales, dtype=np.float64)
            sums = np.stack([scale_squares, scales[:, -1], self.squares.sum(1, dtype=np.float64)], 1).tolist()
        else:
            wide = as_tensor(scales).double()
            squares = as_tensor(self.squares).double()
            sums = torch.stack([wide.square().sum(1), wide[:, -1], squares.sum(1)], 1).tolist()

        # A block of b elements with the mean magnitude s keeps the energy b s^2. The last one may be short.
        absent = -self._like.size % SIGN_BLOCK  # The number of elements that the last block lacks.
        energies = [(SIGN_BLOCK * squared - absent * last * last, whole) for squared, last, whole in sums]
        if not all(math.isfinite(kept) for kept, _ in energies):
            return None
        return [max(0.0, 1 - kept / whole) if 0 < whole < math.inf else 0.0 for kept, whole in energies]

    def payloads(self, rows: Sequence[int], *, on_host: bool) -> list[Payload]:
        """Return the payloads of some hosted rows, with one download for all if they go ``on_host``."""
        # ``parts`` alternates between a row's scales and its bits.
        parts = [table[row] for row in rows for table in (self.scales, self.bits)]
        parts = download(parts) if on_host else parts
        pairs = zip(parts[::2], parts[1::2], strict=True)
        return [Payload(OneBit.id, self._like.size, pair, (SIGN_BLOCK,)) for pair in pairs]

    def receive(self, arrivals: IncomingPayloads) -> Mapping[int, int]:
        """Store the incoming payloads, and return the row of each node that has sent one.

        Raises:
            WireError: If a payload is invalid.
        """
        places: dict[int, int] = {}
        unchecked = False
        for _, source, payload in arrivals.payloads():
            if payload is None:
                continue
            with sent_by(source.rank):
                require(
                    payload.meta == (SIGN_BLOCK,), payload, f"segments {payload.meta[:8]} are not expected"
                )
                layout = ("float32", self.scales.shape[1]), ("uint8", self.bits.shape[1])
                scales, bits = validated_parts(payload, validation_site(payload, self._like), *layout)
                if isinstance(scales, np.ndarray):
                    require_scales(scales, payload)
                else:
                    unchecked = True
            row = self._hosted + len(places)  # The next free row of the table.
            places[source.node] = row
            self.scales[row], self.bits[row] = move_all_like([scales, bits], self._like)

        if unchecked:  # Scales that arrived in GPU memory are checked together, to wait only once.
            arrived = as_tensor(self.scales[self._hosted : self._hosted + len(places)])
            if not (arrived.isfinite() & (arrived >= 0)).all():
                raise WireError("a neighbour's 1-bit payload has a scale that is negative or not finite")
        return places
