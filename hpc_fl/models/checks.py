"""Validate a model's arguments, and test the model with a trial forward pass before training."""

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from hpc_fl.errors import ModelError
from hpc_fl.models.preserve import preserved_buffers
from hpc_fl.slots import cast_input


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


@dataclass(frozen=True)
class TrialResult:
    """The result of a trial forward pass in training mode.

    Attributes:
        outputs: The module's outputs.
        changing: The names of the buffers that the pass changed.
        smallest_batch: 2 if the module cannot train on a single sample (BatchNorm over (b, C)), otherwise 1.
    """

    outputs: Tensor
    changing: frozenset[str]
    smallest_batch: int


@torch.no_grad()
def trial_forward(module: nn.Module, x: Tensor) -> TrialResult:
    """Run a trial forward pass in training mode, and restore the buffers, the mode and the random state.

    Two effects remain: lazy modules take their shapes from ``x``, and a module that changes its input in
    place receives copies of its inputs from now on.

    Args:
        module: The module to test.
        x: A batch of at least two samples.

    Raises:
        ModelError: If the forward pass fails (the message names the layer), or does not return a tensor.
    """
    training = module.training
    if x.is_floating_point() and not x.any():  # zeros would leave many running statistics unchanged
        x = x + torch.rand(x.shape, generator=torch.Generator().manual_seed(0)).to(x)
    with torch.random.fork_rng(devices=[x.device] if x.is_cuda else []):
        if any(is_lazy(tensor) for tensor in (*module.parameters(), *module.buffers())):
            _forward(module.eval(), x)  # initialises lazy layers without updating running statistics
        with preserved_buffers(module) as changed:
            outputs = _forward(module.train(), x)
            smallest = 1
            try:
                module(cast_input(module, x[:1]))
            except Exception:  # the full batch worked, so the cause is the batch size
                smallest = 2
    module.train(training)
    return TrialResult(outputs, frozenset(changed), smallest)


def _forward(module: nn.Module, x: Tensor) -> Tensor:
    shape, inputs = tuple(x.shape[1:]), cast_input(module, x)
    version = inputs._version
    try:
        output = module(inputs)
    except Exception as error:
        raise ModelError(
            f"the model cannot take samples of shape {shape}: "
            f"{_describe_failing_layer(module, x)}{_first_line(error)}"
        ) from error
    if not isinstance(output, Tensor):
        raise ModelError(
            f"the model gives a {type(output).__name__} for samples of shape {shape}; expected one "
            "tensor: let forward() return the outputs alone"
        )
    if inputs._version != version:  # the module would overwrite the parties' stored samples
        module.register_forward_pre_hook(_copy_inputs)
    return output


def _copy_inputs(_module: nn.Module, inputs: tuple[object, ...]) -> tuple[object, ...]:
    return tuple(one.clone() if isinstance(one, Tensor) else one for one in inputs)


def _describe_failing_layer(module: nn.Module, x: Tensor) -> str:
    """Describe the layer that fails on ``x`` and its input shapes; empty if the failure does not recur."""
    call_stack: list[tuple[str, nn.Module, tuple[object, ...]]] = []

    def entered(name: str) -> Callable[[nn.Module, tuple[object, ...]], None]:
        return lambda layer, inputs: call_stack.append((name, layer, inputs))

    handles = []
    for name, layer in module.named_modules():
        handles.append(layer.register_forward_pre_hook(entered(name)))
        handles.append(layer.register_forward_hook(lambda *_: call_stack.pop() and None))
    with suppress(Exception):
        module(cast_input(module, x))
    for handle in handles:
        handle.remove()
    if not call_stack:
        return ""
    name, layer, inputs = call_stack[-1]
    shapes = " and ".join(str(tuple(one.shape)) for one in inputs if isinstance(one, Tensor))
    return f"layer {name or 'forward()'}, {_first_line(layer)}, was given {shapes}: "


def _first_line(thing: object) -> str:
    return str(thing).strip().partition("\n")[0]


def linear_layer(module: nn.Module, what: str) -> nn.Linear:
    """Return the only layer of a linear model; otherwise raise a ModelError that starts with ``what``."""
    plain = nn.Sequential | nn.Flatten | nn.Identity
    layers = [layer for layer in module.modules() if not isinstance(layer, plain)]
    if len(layers) != 1 or not isinstance(layers[0], nn.Linear):
        names = ", ".join(type(layer).__name__ for layer in layers[:4])
        raise ModelError(f"{what}: the model must be one nn.Linear (logistic); it has {names}")
    return layers[0]
