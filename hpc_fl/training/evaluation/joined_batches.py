"""Decides how many evaluation batches a GPU scores in one call of the model.

Batches that suit a CPU's cache leave a GPU waiting for launches, so consecutive ones are joined. This only
uses spare memory: a run that fits with single batches falls back to exactly those.
"""

from typing import Final

import torch
from torch.nn.modules.batchnorm import _BatchNorm

from hpc_fl.core.flat import FlatModel
from hpc_fl.training.objectives.losses import CustomLoss, Loss
from hpc_fl.training.objectives.objective import OwnLoss

GPU_BATCH_BYTES: Final = 64 << 20
"""The target size of the largest activation of a joined batch."""


def may_join(model: FlatModel, loss: Loss) -> bool:
    """Return whether the model is on one GPU, and nothing is known to make a score depend on the batch."""
    # The ranks of a split model could not repeat a batch together.
    if model.share.ranks > 1 or len(model.devices) > 1 or model.device.type != "cuda":
        return False
    if isinstance(loss, CustomLoss | OwnLoss):
        return False
    # Without running statistics, BatchNorm takes those of the batch even in evaluation.
    layers = model.module.modules()
    return not any(isinstance(layer, _BatchNorm) and layer.running_mean is None for layer in layers)


class JoinedBatches:
    """Joins batches on ``device``, until half of its memory is in use. The size only ever shrinks."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._bytes = GPU_BATCH_BYTES

    def first(self, sizes: list[int], sample_bytes: int) -> list[int]:
        """Return the first ``sizes``, to be joined. ``sample_bytes`` is one sample's largest activation."""
        count = min(len(sizes), self._bytes // (sizes[0] * sample_bytes))
        if count < 2:
            return sizes[:1]
        # Torch reclaims its cached memory for itself, but not for CuPy, NCCL or another rank on this GPU.
        free, total = torch.cuda.mem_get_info(self._device)
        if 2 * free < total:
            self._bytes = 0
            torch.cuda.empty_cache()
            return sizes[:1]
        return sizes[:count]

    def halve(self, failed_bytes: int) -> None:
        """Shrink to half of a joined batch that has failed."""
        self._bytes = failed_bytes // 2
