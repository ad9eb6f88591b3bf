"""Decides how many evaluation batches a GPU scores in one call of the model.

Batches that suit a CPU's cache leave a GPU waiting for launches, so consecutive ones are joined. This only
uses spare memory: a run that fits with single batches falls back to exactly those.
"""

from typing import Final

import torch
from torch import Tensor
from torch.nn.modules.batchnorm import _BatchNorm

from hpc_fl.comm.gpu_use import gpu_use
from hpc_fl.core.arithmetic import ceil_div
from hpc_fl.core.flat import FlatModel
from hpc_fl.training.objectives.losses import CustomLoss, Loss
from hpc_fl.training.objectives.objective import OwnLoss

GPU_BATCH_BYTES: Final = 64 << 20
"""The target size of the largest activation of a joined batch. Ranks that share a GPU divide it."""
_ROUNDING: Final = 2.0**-8
"""The share of the outputs' typical deviation that counts as rounding: four steps of TF32 or float16.

A model that rounds more coarsely, as most do in bfloat16, keeps its single batches.
"""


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
    """Joins batches on ``device``, until half of its memory is in use. Training never raises the size.

    Args:
        device: The GPU.
        local_ranks: The ranks of this host, which are taken to be spread evenly over its GPUs.
    """

    def __init__(self, device: torch.device, local_ranks: int) -> None:
        self._device = device
        self._sharing_ranks = ceil_div(local_ranks, gpu_use([device])["host_gpus"])
        self._bytes = GPU_BATCH_BYTES // self._sharing_ranks
        self._outputs_differ = False
        self._is_untrained = True

    def end_set_up(self) -> None:
        """Forget a comparison before the first round, when the outputs hardly differ between samples."""
        if self._is_untrained:
            self._is_untrained = False
            self._outputs_differ = False

    def first(self, sizes: list[int], sample_bytes: int) -> list[int]:
        """Return the first ``sizes``, to be joined. ``sample_bytes`` is one sample's largest activation."""
        count = min(len(sizes), self._bytes // (sizes[0] * sample_bytes))
        if count < 2 or self._outputs_differ or not self.check_room():
            return sizes[:1]
        return sizes[:count]

    def check_room(self) -> bool:
        """Return whether half of the GPU, and of this rank's share, is free. If not, joining ends."""
        # Torch reclaims its cached memory for itself, but not for CuPy, NCCL or another rank on this GPU.
        free, total = torch.cuda.mem_get_info(self._device)
        share = total // self._sharing_ranks
        has_room = 2 * free >= total and 2 * torch.cuda.memory_reserved(self._device) <= share
        if not has_room:
            self.shrink(0)
        return has_room

    def compare(self, joined: Tensor, single: Tensor) -> bool:
        """Return whether a joined batch's last outputs are those of its last batch alone, but for rounding.

        If they are not, joining ends. The first batch would hide a dependence on a sample's position.
        """
        # Medians, because an offset or a masked logit must not widen the tolerance.
        deviation = (single - single.median()).abs().median().nan_to_num(0, 0)
        last = joined[-len(single) :]
        if last.shape == single.shape:
            is_near = (last - single).abs() <= _ROUNDING * deviation
            if (is_near | (last == single)).all():  # Equal infinities have no difference.
                return True
        self._outputs_differ = True
        torch.cuda.empty_cache()
        return False

    def shrink(self, nbytes: int) -> None:
        """Limit a joined batch's largest activation, and release the memory that larger ones have left."""
        self._bytes = nbytes
        torch.cuda.empty_cache()
