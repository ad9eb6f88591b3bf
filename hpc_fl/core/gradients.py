"""Gradients with respect to parameters of which some may be frozen."""

from collections.abc import Sequence

import torch
from torch import Tensor


def gradients_of(
    output: Tensor, parameters: Sequence[Tensor], output_gradient: Tensor | None = None
) -> tuple[Tensor | None, ...]:
    """Like ``torch.autograd.grad``, with None for each parameter that is frozen or unused."""
    trained = [parameter for parameter in parameters if parameter.requires_grad]
    gradients = iter(torch.autograd.grad(output, trained, output_gradient, allow_unused=True))
    return tuple(next(gradients) if parameter.requires_grad else None for parameter in parameters)
