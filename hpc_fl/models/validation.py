"""Validate a model's arguments and its structure, without calling it."""

from collections.abc import Sequence

import torch
from torch import nn

from hpc_fl.errors import ModelError


def check_outputs(classes: int) -> None:
    """Raise ModelError if ``classes`` is less than 1."""
    if classes < 1:
        raise ModelError(f"classes={classes}: a model needs at least 1 output (regression: 1)")


def check_widths(name: str, widths: Sequence[int]) -> None:
    """Raise ModelError, naming the option ``name``, if any width is less than 1."""
    if any(width < 1 for width in widths):
        raise ModelError(f"{name}={list(widths)}: each must be at least 1")


def check_image(model: str, input_shape: tuple[int, ...]) -> None:
    """Raise ModelError unless ``input_shape`` is that of an image: (channels, height, width)."""
    if len(input_shape) != 3:
        raise ModelError(
            f"{model} takes samples (channels, height, width), not {input_shape}: use mlp or logistic"
        )


def require_no_device_map(module: nn.Module, device: torch.device) -> None:
    """Raise ModelError if accelerate's hooks would send the module's activations to other devices.

    ``device_map`` installs them, and they stay when the weights move.
    """
    hooks = [getattr(layer, "_hf_hook", None) for layer in module.modules()]
    hooks += [inner for hook in hooks for inner in getattr(hook, "hooks", ())]
    execution_devices = [getattr(hook, "execution_device", None) for hook in hooks]
    targets = {torch.device(name) for name in execution_devices if name is not None}
    elsewhere = {
        target for target in targets if (target.type, target.index or 0) != (device.type, device.index or 0)
    }
    if elsewhere or any(getattr(hook, "offload", False) for hook in hooks):
        places = ", ".join(sorted(map(str, targets)))
        raise ModelError(
            f"device_map has placed the model's layers on {places} or offloaded them, but the run places its "
            f"model itself, on {device}. Load the model without device_map. To spread it over this rank's "
            "GPUs, set parallel.stages to their number."
        )


def linear_layer(module: nn.Module, what: str) -> nn.Linear:
    """Return the only layer of a linear model; otherwise raise a ModelError that starts with ``what``."""
    plain = nn.Sequential | nn.Flatten | nn.Identity
    layers = [layer for layer in module.modules() if not isinstance(layer, plain)]
    if len(layers) != 1 or not isinstance(layers[0], nn.Linear):
        names = ", ".join(type(layer).__name__ for layer in layers[:4])
        raise ModelError(f"{what}: the model must be one nn.Linear (logistic); it has {names}")
    return layers[0]
