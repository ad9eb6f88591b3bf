"""Gradients with respect to parameters of which some may be frozen."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import torch
from torch import Tensor


def gradients_of(
    output: Tensor, parameters: Sequence[Tensor], output_gradient: Tensor | None = None
) -> tuple[Tensor | None, ...]:
    """Like ``torch.autograd.grad``, with None for each parameter that is frozen or unused."""
    trained = [parameter for parameter in parameters if parameter.requires_grad]
    gradients = iter(torch.autograd.grad(output, trained, output_gradient, allow_unused=True))
    return tuple(next(gradients) if parameter.requires_grad else None for parameter in parameters)


@contextmanager
def preserved_freezing(parameters: Sequence[Tensor]) -> Iterator[None]:
    """Restore each parameter's ``requires_grad`` after the block."""
    flags = [parameter.requires_grad for parameter in parameters]
    try:
        yield
    finally:
        for parameter, requires_grad in zip(parameters, flags, strict=True):
            if parameter.requires_grad != requires_grad:
                parameter.requires_grad_(requires_grad)
