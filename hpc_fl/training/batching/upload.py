"""Host-to-device copies that do not stall the training loop."""

import torch
from torch import Tensor


def upload(tensor: Tensor, device: torch.device) -> Tensor:
    """Copy a small host tensor to a device without waiting for the work that is queued there.

    The copy goes through pinned memory, which PyTorch does not reuse until the copy has finished.

    Args:
        tensor: A pageable CPU tensor, such as the sample indices of a round.
        device: The destination.

    Returns:
        The tensor on ``device``, ordered on the current stream. For the CPU this is ``tensor`` itself.
    """
    if device.type != "cuda":
        return tensor if device.type == "cpu" else tensor.to(device)
    return tensor.pin_memory().to(device, non_blocking=True)
