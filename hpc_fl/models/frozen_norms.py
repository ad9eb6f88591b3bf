"""Keeps frozen normalisation layers in evaluation mode, although every round calls ``train()`` on the model.

A pretrained backbone's weights fit its stored statistics. In training mode, BatchNorm would use each party's
batch statistics instead, and overwrite the stored ones.
"""

from collections.abc import Collection, Iterator
from functools import partial

from torch import nn


def hold_frozen_norms(module: nn.Module, exempt: Collection[nn.Module] = ()) -> None:
    """Make ``train()`` skip the normalisation layers that are now both frozen and in evaluation mode.

    The layers themselves ignore the call, so this also holds in a user's local training function.
    The layers in ``exempt`` are not held.
    """
    for layer in set(_frozen_norms(module, frozen_around=False)) - set(exempt):
        # Unlike a closure, a partial follows the layer into a deep copy.
        vars(layer)["train"] = partial(_stay_in_evaluation_mode, layer)


def held_norms(module: nn.Module) -> list[nn.Module]:
    """Return the layers that :func:`hold_frozen_norms` keeps in evaluation mode."""
    return [
        layer for layer in module.modules() if getattr(layer.train, "func", None) is _stay_in_evaluation_mode
    ]


def release_norms(module: nn.Module) -> None:
    """Let all layers follow ``train()`` again."""
    for layer in held_norms(module):
        del vars(layer)["train"]


def _stay_in_evaluation_mode(layer: nn.Module, mode: bool = True) -> nn.Module:  # noqa: ARG001
    return type(layer).train(layer, False)


def _frozen_norms(layer: nn.Module, *, frozen_around: bool) -> Iterator[nn.Module]:
    """Yield the layers to hold. One without parameters is frozen if the block around it is."""
    trained = [parameter.requires_grad for parameter in layer.parameters()]
    frozen = not any(trained) if trained else frozen_around
    if frozen and not layer.training and _has_statistics(layer):
        yield layer
    for child in layer.children():
        yield from _frozen_norms(child, frozen_around=frozen)


def _has_statistics(layer: nn.Module) -> bool:
    """Recognise torch's normalisation layers by their class, and those of other libraries by their name."""
    is_norm = isinstance(layer, nn.modules.batchnorm._NormBase) or "norm" in type(layer).__name__.lower()
    return is_norm and any(True for _ in layer.buffers(recurse=False))
