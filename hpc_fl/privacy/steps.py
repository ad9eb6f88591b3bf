"""Backward passes whose gradients say little of any one sample: DP-SGD.

Abadi et al.: Deep Learning with Differential Privacy, CCS 2016. Every sample's gradient is scaled to a bound,
and noise goes into their sum. Batches of an epoch share no sample: it says of each what one step says.
"""

from __future__ import annotations

from typing import Final

import torch
from torch import Tensor
from torch.func import functional_call, grad_and_value, vmap

from hpc_fl.errors import ModelError
from hpc_fl.flat import FlatModel
from hpc_fl.slots import fitting_input
from hpc_fl.training.losses import Loss
from hpc_fl.training.upload import upload

_AT_ONCE: Final = 1 << 24
"""Numbers of samples' gradients that are in memory at the same time: 64 MB."""


def samples_at_once(parameters: int) -> int:
    """Return how many per-sample gradients of a model with this many parameters are computed together."""
    return max(1, _AT_ONCE // max(1, parameters))


class PrivateBackward:
    """The loss of a batch, and its private gradient in the parameters; see :data:`loop.Backward`.

    ``norm``: to which each sample's gradient is held; ``multiplier``: deviation of the noise by that. Raises
    :class:`ModelError` for a model with buffers (BatchNorm), in which samples meet.
    """

    def __init__(self, model: FlatModel, loss: Loss, norm: float, multiplier: float) -> None:
        if any(buffer.is_floating_point() for buffer in model.module.buffers()):
            raise ModelError(
                "training.dp: the model has buffers (BatchNorm), in which samples meet: take GroupNorm"
            )
        self._model, self._loss, self._norm, self._multiplier = model, loss, norm, multiplier
        self._each = vmap(grad_and_value(self._of_one), in_dims=(None, 0, 0), randomness="different")

    def _of_one(self, parameters: dict[str, Tensor], x: Tensor, y: Tensor) -> Tensor:
        module = self._model.module
        outputs = functional_call(module, parameters, (fitting_input(module, x).unsqueeze(0),))
        return self._loss.per_sample(outputs.float(), y.unsqueeze(0)).sum()

    def __call__(self, x: Tensor, y: Tensor) -> Tensor:
        from hpc_fl.privacy.gaussian import gaussian  # the privacy extra

        trained = {name: one for name, one in self._model.module.named_parameters() if one.requires_grad}
        values = {name: one.detach() for name, one in trained.items()}
        sums = {name: torch.zeros_like(one, dtype=torch.float32) for name, one in values.items()}
        total, size = torch.zeros((), device=x.device), samples_at_once(self._model.trainable)
        for samples, targets in zip(torch.split(x, size), torch.split(y, size), strict=True):
            try:
                grads, losses = self._each(values, samples, targets)
            except RuntimeError as error:
                why = str(error).partition("\n")[0]
                raise ModelError(
                    "training.dp: the model does not take one sample at a time, as recurrent "
                    f"layers and branches on values do not ({why}): take another, or hide "
                    "whole parties by exchange.transforms"
                ) from error
            total += losses.sum()
            # Clipping in a 16-bit type could round a gradient above the bound.
            grads = {name: one.float().reshape(len(one), -1) for name, one in grads.items()}
            lengths = torch.stack([one.norm(dim=1) for one in grads.values()]).norm(dim=0)
            scales = (self._norm / lengths.clamp(min=1e-30)).clamp(max=1.0)
            for name, one in grads.items():
                sums[name] += (scales @ one).view(values[name].shape)
        for name, parameter in trained.items():
            noise = torch.from_numpy(gaussian(self._norm * self._multiplier, parameter.numel()))
            noise = upload(noise.view(parameter.shape).float(), parameter.device)
            found = ((sums[name] + noise) / len(x)).to(parameter.dtype)
            parameter.grad = found if parameter.grad is None else parameter.grad.add_(found)
        return total / len(x)
