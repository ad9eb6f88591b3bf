"""Measures whether 16-bit weights have rounded away the steps of a local training function."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

import torch
from torch import Tensor, nn

from hpc_fl.core.flat import FlatModel

SIXTEEN_BITS: Final = (torch.float16, torch.bfloat16)
FLOAT32_ADVICE: Final = (
    "Load the model in float32 (in transformers, dtype=torch.float32), and set training.autocast=bfloat16 to "
    "compute in 16 bits."
)
_CHUNK: Final = 1 << 22
"""The elements that are compared at once, so that a full GPU needs no room for a copy of a matrix."""


@dataclass
class Rounding:
    """What a rank has seen of the weights that its parties' function has trained.

    Attributes:
        changed_shares: By party, the :func:`changed_share` of its first round on this rank.
        dtypes: The dtypes of the trained weights when the function returned.
    """

    changed_shares: dict[int, float] = field(default_factory=dict)
    dtypes: set[torch.dtype] = field(default_factory=set)

    def least_share(self) -> float:
        """Return the smallest share of any party so far, or 1."""
        return min(self.changed_shares.copy().values(), default=1.0)  # A thread may be adding a party.


def changed_share(model: FlatModel, received: Tensor, dtypes: Mapping[str, torch.dtype]) -> float:
    """Return the share of weights that training has changed, in the 16-bit matrices that it changed at all.

    Embeddings do not count, because a batch uses only some of their rows. Without such matrices, it is 1.

    Args:
        model: The trained model.
        received: The values (n,) from which the training began.
        dtypes: The dtype in which each parameter was trained, by name.
    """
    embeddings = set[int]()
    for layer in model.module.modules():
        if isinstance(layer, nn.Embedding | nn.EmbeddingBag):
            embeddings.update(map(id, layer.parameters()))

    changed = 0
    total = 0
    for segment, parameter in zip(model.shared_segments, model.parameters, strict=False):
        dtype = dtypes[segment.name]
        if dtype not in SIXTEEN_BITS or parameter.dim() < 2 or id(parameter) in embeddings:
            continue
        trained = segment.of(model.values).flatten().split(_CHUNK)  # type: ignore[no-untyped-call]
        started = segment.of(received).flatten().split(_CHUNK)  # type: ignore[no-untyped-call]
        count = 0
        for after, before in zip(trained, started, strict=True):
            count += int((after.to(dtype) != before.to(after.device, dtype)).count_nonzero())
        if count:
            changed += count
            total += parameter.numel()
    return changed / total if total else 1.0
