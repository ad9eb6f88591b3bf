"""Tensor-parallel linear layers, embeddings and mixtures of experts.

A weight is either a :class:`MultiDeviceTensor` split by rows, whose shards are used where they are, or a
plain tensor, whose shards are sent to the devices in each pass.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional

from hpc_fl.core.multidevice import MultiDeviceTensor, parts_of

Devices = Sequence[torch.device]


class _Shards(torch.autograd.Function):
    """Expose the parts of a row-split weight to autograd; its gradient gets the same split."""

    @staticmethod
    def forward(_: Any, weight: MultiDeviceTensor) -> tuple[Tensor, ...]:
        return tuple(part.detach() for part in weight.parts)

    @staticmethod
    def backward(_: Any, *gradients: Tensor) -> Tensor:
        return MultiDeviceTensor([gradient.contiguous() for gradient in gradients], 0)


def shards_of(weight: MultiDeviceTensor) -> list[Tensor]:
    """Return the parts of a row-split weight as differentiable plain tensors."""
    return list(_Shards.apply(weight))


def scatter(tensor: Tensor, dim: int, devices: Devices) -> list[Tensor]:
    """Return one differentiable slice of ``tensor`` along ``dim`` on each of ``devices``."""
    if isinstance(tensor, MultiDeviceTensor):
        return shards_of(tensor)
    parts = torch.tensor_split(tensor, len(devices), dim)
    return [part.to(device) for part, device in zip(parts, devices, strict=True)]


def join_on(parts: Sequence[Tensor], dim: int, device: torch.device) -> Tensor:
    """Join ``parts`` from any devices on ``device``."""
    return torch.cat([part.to(device) for part in parts], dim)


def split_rows(tensor: Tensor, devices: Devices) -> MultiDeviceTensor:
    """Return ``tensor``, detached, with an equal share of its rows on each of ``devices``."""
    split = isinstance(tensor, MultiDeviceTensor)
    parts = parts_of(tensor) if split else tensor.tensor_split(len(devices))
    return MultiDeviceTensor(
        [part.detach().to(device) for part, device in zip(parts, devices, strict=True)], 0
    )


def column_parallel(devices: Devices, x: Tensor, weight: Tensor, bias: Tensor | None = None) -> list[Tensor]:
    """Compute a linear layer, each device its slice of the output features."""
    weights = scatter(weight, 0, devices)
    biases = [None] * len(weights) if bias is None else scatter(bias, 0, devices)
    pairs = zip(weights, biases, strict=True)  # A tied weight may be on other devices than its bias.
    return [functional.linear(x.to(w.device), w, b if b is None else b.to(w.device)) for w, b in pairs]


def row_parallel(bias: Tensor, x: Tensor, weight: MultiDeviceTensor) -> Tensor:
    """Compute ``addmm`` for a weight stored as (inputs, outputs), as in GPT-2, on its first device."""
    first, *others = shards = shards_of(weight)
    first_slice, *slices = x.split([len(shard) for shard in shards], -1)  # type: ignore[no-untyped-call]
    total = torch.addmm(bias.to(first.device), first_slice.to(first.device), first)
    for part, shard in zip(slices, others, strict=True):
        total = total + (part.to(shard.device) @ shard).to(first.device)
    return total


def expert_parallel(x: Tensor, shards: Sequence[Tensor], offsets: Tensor) -> Tensor:
    """Multiply the rows of ``x`` by their experts' matrices, on the devices of these.

    Args:
        x: The tokens (n, inputs), sorted by expert. The result (n, outputs) is on their device.
        shards: The matrices (experts, inputs, outputs) that each device has.
        offsets: The index after the last token of each expert. Later tokens get zeros.
    """
    ends = offsets.tolist()
    matrices = [matrix for shard in shards for matrix in shard.unbind()]
    *groups, rest = x.tensor_split(ends)
    products = [
        (rows.to(matrix.device) @ matrix).to(x) for rows, matrix in zip(groups, matrices, strict=True)
    ]
    return torch.cat([*products, x.new_zeros(len(rest), matrices[0].shape[1])])


def vocabulary_parallel(devices: Devices, weight: Tensor, ids: Tensor, padding: int | None) -> Tensor:
    """Look up ``ids``, each device in its own rows of ``weight``; the result is on the first device."""
    total = torch.zeros((), dtype=torch.float32, device=devices[0])
    start = 0
    last = len(devices) - 1
    for number, rows in enumerate(scatter(weight, 0, devices)):
        local = ids.to(rows.device) - start
        # Ids outside the vocabulary go to the first or last shard, whose lookup reports them.
        inside = ((local >= 0) | (number == 0)) & ((local < len(rows)) | (number == last))
        local_padding = padding - start if padding is not None and 0 <= padding - start < len(rows) else None
        # The ids of other shards look up row 0, and their vectors are zeroed before the sum.
        vectors = functional.embedding(local * inside, rows, local_padding)
        total = total + vectors.masked_fill(~inside.unsqueeze(-1), 0).to(devices[0])
        start += len(rows)
    return total
