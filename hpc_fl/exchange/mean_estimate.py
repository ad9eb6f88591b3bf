"""A compressed running estimate of the mean model of a gossip run, for evaluation only.

Each rank sends one bit per element of what it has not sent yet to the owner of the element's shard, and the
owners send their sums to all ranks in the same way. That is 3.3% of the bytes of a dense allreduce.

The 1-bit codec of training would not do. It shrinks the few large changes, so the estimate would trail the
mean by several rounds. Here each block is rotated at random, and its signs are scaled to keep the component
along the block. The error is then noise in all directions, which hardly changes a model's scores. Vargaftik
et al.: DRIVE: One-bit Distributed Mean Estimation, NeurIPS 2021. The elements are dealt out to the blocks, so
that a small layer's error spreads over the model.

The consensus distance is estimated from 16 random projections.
"""

from __future__ import annotations

from typing import Final

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from hpc_fl.comm.transport import Transport
from hpc_fl.compression.arrays import as_array, move_all_like
from hpc_fl.compression.backends import Array, backend_of
from hpc_fl.compression.backends.device import download
from hpc_fl.compression.backends.rotation import SIGN_BYTES
from hpc_fl.compression.backends.tensor_array import TensorArray
from hpc_fl.compression.nearest_blocks import ROTATED_BLOCK
from hpc_fl.compression.rotation import random_flips
from hpc_fl.core.arithmetic import ceil_div
from hpc_fl.core.multidevice import parts_of
from hpc_fl.core.telemetry.ledger import Ledger, ring_bytes

Message = NDArray[np.uint8]
"""Encoded blocks (M, _WIDTH): each has a bfloat16 scale and the packed signs."""

_WIDTH: Final = 2 + SIGN_BYTES
_EXPONENT: Final = 0x7F80
"""The exponent bits of a bfloat16, which are all set unless it is finite."""
_PROJECTIONS: Final = 16


def estimate_device(values: Tensor) -> torch.device:
    """Return the device of a model's ``values``, or the host if they are split or their GPU lacks CuPy."""
    return torch.device("cpu") if isinstance(as_array(values), TensorArray) else values.device


class MeanEstimate:
    """Follows a sum over the ranks by a 1-bit allreduce of its changes, with error feedback.

    The estimate starts from an exact sum, and starts again from each later one. It therefore needs no state
    in a checkpoint that holds the exact sum. All tensors (n,) are on one :func:`estimate_device`, and only
    the messages pass through host memory. Every rank must make the same calls.

    Args:
        transport: The ranks.
        ledger: Counts all bytes as "measuring".
        compressed: The number of leading elements whose changes are compressed.
        exact: The elements that are summed exactly, such as variances, which must not become negative. All
            other elements keep their last exact values.

    Attributes:
        value: The estimate (n,).
    """

    def __init__(self, transport: Transport, ledger: Ledger, *, compressed: int, exact: slice) -> None:
        self._transport = transport
        self._ledger = ledger
        self._compressed = compressed
        self._exact = exact
        # Each rank owns a shard of whole blocks. ``_counts`` has the encoded bytes of each shard.
        blocks = ceil_div(compressed, ROTATED_BLOCK)
        bounds = np.arange(transport.size + 1) * blocks // transport.size
        self._counts: list[int] = (np.diff(bounds) * _WIDTH).tolist()
        self._updates = 0
        self._sent = self.value = self._shard = torch.empty(0, dtype=torch.float32)

    def restart(self, total: Tensor, term: Tensor) -> None:
        """Copy the exact ``total`` and this rank's ``term`` in it, and drop all errors."""
        if not len(self.value):
            self.value = torch.empty_like(total)
            self._sent = total.new_empty(self._compressed)
            # The changes that this rank's shard has received, and those that it has passed on.
            self._shard = total.new_empty(2, self._counts[self._transport.rank] // _WIDTH * ROTATED_BLOCK)
        self.value.copy_(total)
        self._sent.copy_(term[: self._compressed])
        self._shard.zero_()
        self._updates = 0

    def update(self, term: Tensor) -> bool:
        """Move ``value`` to about the sum of all ranks' new terms, given this rank's ``term``.

        Returns:
            False on every rank if a term has diverged. Call :meth:`restart` then.
        """
        transport = self._transport
        n = self._compressed
        shard_bytes = self._counts[self._transport.rank]
        self._updates += 1
        received_sum, sent_sum = self._shard

        # Reduce-scatter what the owners have not received yet.
        flips = random_flips(self._updates, 0)
        message = _encode(term[:n], flips, self._sent)
        received = np.empty((transport.size, shard_bytes // _WIDTH, _WIDTH), np.uint8)
        transport.alltoallv(message.ravel(), self._counts, received.ravel(), [shard_bytes] * transport.size)
        _add(received, flips, received_sum)

        # Allgather the sums. They are sent in the owners' blocks, so each block keeps its place.
        flips = random_flips(self._updates, 1)
        transport.allgatherv(_encode(received_sum, flips, sent_sum).ravel(), message.ravel(), self._counts)
        _add(message[None], flips, self.value[:n])

        exact = self.value[self._exact]
        if len(exact):
            on_host = term[self._exact].to("cpu", copy=True)
            transport.allreduce(on_host)
            exact.copy_(on_host)

        # This rank has sent the other ranks' shards once, and its own shard to each other rank.
        # That is (message - own shard) + (ranks - 1) * own shard.
        sent = message.nbytes + (transport.size - 2) * shard_bytes + ring_bytes(exact.nbytes, transport.size)
        self._ledger.add("measuring", sent)

        # Every rank has received the same message, so all of them see a scale that is not finite.
        exponents = _scales(message) & _EXPONENT
        return bool((exponents != _EXPONENT).all())

    def distance(self, rows: Tensor, count: int) -> float:
        """Estimate the root mean squared distance of ``count`` vectors from their exact mean.

        The distance from ``value`` would include its noise. Sums of elements with random signs keep squared
        distances in expectation instead, and the exact mean of those few sums is cheap.

        Args:
            rows: This rank's vectors (B, n), on any devices.
            count: The number of vectors on all ranks.
        """
        sketches = _sketches(rows, np.random.default_rng((self._updates, 2)))
        sums = torch.cat([sketches.sum(0), sketches.square().sum().view(1)]) / count
        self._transport.allreduce(sums)
        self._ledger.add("measuring", ring_bytes(sums.nbytes, self._transport.size))
        # The mean squared distance from the mean is E ||s||^2 - ||E s||^2, over the sketches s.
        return float((sums[-1] - sums[:-1].square().sum()).clamp_min(0).sqrt())


def _encode(x: Tensor, flips: Array, sent: Tensor) -> Message:
    """Encode ``x - sent`` in the basis that ``flips`` selects, and add what the message holds to ``sent``."""
    array = as_array(x)
    blocks = ceil_div(len(x), ROTATED_BLOCK)
    backend = backend_of(array)
    scales = backend.empty(blocks, "uint16")
    bits = backend.empty(blocks * SIGN_BYTES, "uint8")
    backend.encode_rotated(array, move_all_like([flips], array)[0], as_array(sent), bits, scales)
    scales, bits = download([scales.view("uint8"), bits])
    return np.hstack([scales.reshape(blocks, 2), bits.reshape(blocks, SIGN_BYTES)])


def _add(messages: Message, flips: Array, out: Tensor) -> None:
    """Add the sum of some results (m, M, _WIDTH) of :func:`_encode` to ``out``."""
    array = as_array(out)
    count, blocks, _ = messages.shape
    bits = np.ascontiguousarray(messages[..., 2:]).reshape(count, blocks * SIGN_BYTES)
    backend_of(array).add_rotated(*[*move_all_like([bits, _scales(messages), flips], array), array])


def _scales(messages: Message) -> NDArray[np.uint16]:
    """Return the bits of each block's bfloat16 scale, which are its first two bytes."""
    return np.ascontiguousarray(messages[..., :2]).view(np.uint16)[..., 0]


def _sketches(rows: Tensor, generator: np.random.Generator) -> Tensor:
    """Return 16 sums of each row's elements with random signs, as (B, 16) in float64 on the host.

    A row is read as a matrix of 256 lines, and an element's sign is that of its line times that of its
    column. Such signs are pairwise independent, which is all that the expectation needs.
    """
    width = ceil_div(rows.shape[1], ROTATED_BLOCK)
    column_signs, line_signs = (
        torch.from_numpy(1 - 2 * generator.integers(2, size=size).astype(np.float32))
        for size in (width, ROTATED_BLOCK)
    )
    lines = torch.zeros(len(rows), ROTATED_BLOCK, dtype=torch.float64)
    start = 0
    for part in parts_of(rows):
        lines += _line_sums(part, start, column_signs.to(part.device))
        start += part.shape[1]
    # (B, 256) -> (B, 16, 16) -> (B, 16): each projection sums 16 of the lines.
    return (lines * line_signs).view(len(rows), -1, _PROJECTIONS).sum(1)


def _line_sums(part: Tensor, start: int, signs: Tensor) -> Tensor:
    """Return each line's signed sum (B, 256) over ``part``, the rows' elements from ``start`` on."""
    width = len(signs)
    # A spare line takes the empty tail of a part that ends with the last line.
    sums = part.new_zeros(len(part), ROTATED_BLOCK + 1)

    # The part has ``head`` elements of its first line, then full lines, then ``tail`` elements of its last.
    line, column = divmod(start, width)
    head = min(part.shape[1], width - column)
    full_lines, tail = divmod(part.shape[1] - head, width)
    for row, row_sums in zip(part, sums, strict=True):
        # Products of a matrix and a vector never use TF32.
        row_sums[line] = row[:head] @ signs[column : column + head]
        middle = row[head : head + full_lines * width].view(full_lines, width)
        row_sums[line + 1 : line + 1 + full_lines] = middle @ signs
        row_sums[line + 1 + full_lines] = row[len(row) - tail :] @ signs[:tail]
    return sums[:, :ROTATED_BLOCK].cpu()
