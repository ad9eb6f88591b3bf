"""Copies of many small tensors between the host and the GPUs. Each separate copy would wait for the GPU."""

from collections import defaultdict
from collections.abc import Sequence

import torch
from torch import Tensor

from hpc_fl.core.multidevice.tensor import MultiDeviceTensor, gather


def move_together(tensors: Sequence[Tensor], device: torch.device) -> list[Tensor]:
    """Return the tensors on ``device``, with one copy for all that have the same dtype and source.

    The source needs room for their concatenation. The results may be views of one tensor, and a tensor that
    is on ``device`` is returned itself.
    """
    moved = list(tensors)
    places_by_kind = defaultdict[tuple[torch.device, torch.dtype], list[int]](list)
    for place, tensor in enumerate(tensors):
        if isinstance(tensor, MultiDeviceTensor):
            moved[place] = gather(tensor, device)
        elif tensor.device != device:
            places_by_kind[tensor.device, tensor.dtype].append(place)

    for places in places_by_kind.values():
        vectors = [tensors[place].flatten() for place in places]
        joined = torch.cat(vectors).to(device)
        parts = torch.split(joined, [vector.numel() for vector in vectors])
        for place, part in zip(places, parts, strict=True):
            moved[place] = part.view(tensors[place].shape)
    return moved


def download_together(tensors: Sequence[Tensor]) -> list[Tensor]:
    """Return the tensors in host memory, as :func:`move_together` does."""
    return move_together(tensors, torch.device("cpu"))
