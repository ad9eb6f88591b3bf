"""A compressed running estimate of the mean model of a gossip run, for evaluation only.

Each rank sends one bit per element of what it has not sent yet to the owner of the element's shard, and the
owners send their sums to all ranks in the same way. That is 3.3% of the bytes of a dense allreduce.

The 1-bit codec of training would not do. It shrinks the few large changes, so the estimate would trail the
mean by several rounds. Here each block is rotated at random, and its signs are scaled to keep the component
along the block. The error is then noise in all directions, which hardly changes a model's scores. Vargaftik
et al.: DRIVE: One-bit Distributed Mean Estimation, NeurIPS 2021.

The consensus distance is estimated from 16 random projections.
"""

from __future__ import annotations

from functools import reduce
from typing import Final

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.nn.functional import pad

from hpc_fl.comm.transport import Transport
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.training.evaluation.measure import ring_bytes

Message = NDArray[np.uint8]
"""Encoded blocks (M, _WIDTH): each has a bfloat16 scale and the packed signs."""

_SIDE: Final = 16
_BLOCK: Final = _SIDE * _SIDE
_WIDTH: Final = 2 + _BLOCK // 8
_HADAMARD: Final = torch.tensor(reduce(np.kron, [np.array([[1, 1], [1, -1]], np.float32)] * 4)) / 4
"""An orthogonal and symmetric matrix (_SIDE, _SIDE)."""


class MeanEstimate:
    """Follows a sum over the ranks by a 1-bit allreduce of its changes, with error feedback.

    The estimate starts from an exact sum, and starts again from each later one. It therefore needs no state
    in a checkpoint that holds the exact sum. All tensors (n,) are in host memory. Every rank must make the
    same calls.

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
        self._transport, self._ledger, self._compressed, self._exact = transport, ledger, compressed, exact
        self._blocks, self._updates = -(-compressed // _BLOCK), 0
        bounds = np.arange(transport.size + 1) * self._blocks // transport.size
        self._shard = slice(*bounds[transport.rank : transport.rank + 2])
        self._counts: list[int] = (np.diff(bounds) * _WIDTH).tolist()
        self._unsent_sum = torch.zeros(self._counts[transport.rank] // _WIDTH, _BLOCK)
        self._sent = self.value = torch.empty(0)

    def restart(self, total: Tensor, term: Tensor) -> None:
        """Take ownership of the exact ``total`` and of this rank's ``term`` in it, and drop all errors."""
        self.value, self._sent, self._updates = total, term[: self._compressed], 0
        self._unsent_sum.zero_()

    def update(self, term: Tensor) -> bool:
        """Move ``value`` to about the sum of all ranks' new terms, given this rank's ``term``.

        Returns:
            False on every rank if a term has diverged. Call :meth:`restart` then.
        """
        transport, n, own = self._transport, self._compressed, self._counts[self._transport.rank]
        self._updates += 1

        # Reduce-scatter what the owners have not received yet.
        flips = self._flips(self._blocks, stage=0)
        message = _encode(_to_blocks(term[:n] - self._sent), flips)
        self._sent += _from_blocks(_decode(message, flips), n)
        received = np.empty((transport.size, own // _WIDTH, _WIDTH), np.uint8)
        transport.alltoallv(message.ravel(), self._counts, received.ravel(), [own] * transport.size)
        for of_rank in received:
            self._unsent_sum += _decode(of_rank, flips[self._shard])

        # Allgather the sums.
        flips = self._flips(self._blocks, stage=1)
        of_shard = _encode(self._unsent_sum, flips[self._shard])
        transport.allgatherv(of_shard.ravel(), message.ravel(), self._counts)
        change = _decode(message, flips)
        self._unsent_sum -= change[self._shard]
        self.value[:n] += _from_blocks(change, n)

        if len(exact := self.value[self._exact]):
            transport.allreduce(exact.copy_(term[self._exact]))
        sent = message.nbytes + (transport.size - 2) * own + ring_bytes(exact.nbytes, transport.size)
        self._ledger.add("measuring", sent)
        return bool(_scales(message).isfinite().all())

    def distance(self, rows: Tensor, count: int) -> float:
        """Estimate the root mean squared distance of ``count`` vectors from their exact mean.

        The distance from ``value`` would include its noise. Sums of elements with random signs keep squared
        distances in expectation instead, and the exact mean of those few sums is cheap.

        Args:
            rows: This rank's vectors (B, n), on any devices.
            count: The number of vectors on all ranks.
        """
        flips = self._flips(-(-len(self.value) // _BLOCK), stage=2)
        sums = torch.zeros(_SIDE + 1, dtype=torch.float64)
        for row in rows:
            sketch = _to_blocks(row.cpu() - self.value).mul_(flips).sum(0).view(_SIDE, -1).sum(0).double()
            sums += torch.cat([sketch, sketch.square().sum(0, keepdim=True)]) / count
        self._transport.allreduce(sums)
        self._ledger.add("measuring", ring_bytes(sums.nbytes, self._transport.size))
        return float((sums[-1] - sums[:-1].square().sum()).clamp_min(0).sqrt())

    def _flips(self, blocks: int, stage: int) -> Tensor:
        """Return random signs (blocks, _BLOCK), equal on all ranks and new in each update and stage."""
        drawn = np.random.default_rng((self._updates, stage)).bytes(blocks * _BLOCK // 8)
        return _signs(np.frombuffer(drawn, np.uint8).reshape(blocks, _BLOCK // 8))


def _to_blocks(vector: Tensor) -> Tensor:
    """Deal the elements out to blocks (M, _BLOCK), so that a small layer's error spreads over the model."""
    return pad(vector, (0, -len(vector) % _BLOCK)).view(_BLOCK, -1).T.contiguous()


def _from_blocks(blocks: Tensor, n: int) -> Tensor:
    return blocks.T.reshape(-1)[:n]


def _encode(blocks: Tensor, flips: Tensor) -> Message:
    """Encode ``blocks`` (M, _BLOCK) in the random basis that ``flips`` selects."""
    rotated = _transform(blocks * flips)
    # With the scale ||y||^2 / ||y||_1, the error is orthogonal to y. For a block of zeros it is 0.
    length = torch.linalg.vector_norm(rotated, ord=1, dim=1).clamp_min(torch.finfo(torch.float32).tiny)
    scales = (torch.linalg.vector_norm(rotated, dim=1).square() / length).bfloat16()
    return np.hstack([scales.view(torch.uint8).reshape(-1, 2).numpy(), np.packbits(rotated.numpy() > 0, 1)])


def _decode(message: Message, flips: Tensor) -> Tensor:
    """Return the blocks (M, _BLOCK) of a result of :func:`_encode`."""
    return _transform(_signs(message[:, 2:]).float()).mul_(flips).mul_(_scales(message)[:, None])


def _scales(message: Message) -> Tensor:
    return torch.from_numpy(message[:, :2].flatten().view(np.int16)).view(torch.bfloat16).float()


def _signs(packed: NDArray[np.uint8]) -> Tensor:
    """Unpack the bits of each row to -1 and 1, as int8."""
    return torch.from_numpy(np.unpackbits(packed, 1).view(np.int8)).mul_(2).sub_(1)


def _transform(blocks: Tensor) -> Tensor:
    """Return the Hadamard transform of each block, which is its own inverse."""
    return (_HADAMARD @ blocks.view(-1, _SIDE, _SIDE) @ _HADAMARD).view(-1, _BLOCK)
