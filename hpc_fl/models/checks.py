"""What a model is checked for before anything is built on it: its arguments; and, by one forward pass,
whether it takes the samples, what it gives, and which of its buffers training changes.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from hpc_fl.errors import ModelError
from hpc_fl.models.preserve import preserved_buffers
from hpc_fl.slots import fitting_input


def check_outputs(classes: int) -> None:
    """ModelError where a model would have no output."""
    if classes < 1:
        raise ModelError(f"classes={classes}: a model needs at least 1 output (regression: 1)")


def check_widths(name: str, widths: Sequence[int]) -> None:
    """ModelError where a layer would have no width."""
    if any(width < 1 for width in widths):
        raise ModelError(f"{name}={list(widths)}: each must be at least 1")


def check_image(model: str, input_shape: tuple[int, ...]) -> None:
    """ModelError where a sample is not an image of shape (channels, height, width)."""
    if len(input_shape) != 3:
        raise ModelError(
            f"{model} takes samples (channels, height, width), not {input_shape}: use mlp or logistic"
        )


@dataclass(frozen=True)
class Trial:
    """What a module did in training mode: its ``outputs``; the names of the buffers that it has changed;
    ``smallest_batch``: 2 where it cannot train on a single sample (BatchNorm over (b, C)), else 1.
    """

    outputs: Tensor
    changing: frozenset[str]
    smallest_batch: int


@torch.no_grad()
def try_out(module: nn.Module, x: Tensor) -> Trial:
    """Gives the samples ``x`` (b, ...), b at least 2, to the module.

    Lazy modules take their shapes from ``x``, and one that changes its input in place is given copies from
    now on. Everything else is as before: buffers, mode, and torch's random numbers. Raises
    :class:`ModelError`, naming the layer, for samples that the module cannot take, and for an output that is
    no tensor.
    """
    training = module.training
    if x.is_floating_point() and not x.any():  # zeros leave many a statistic as it is
        x = x + torch.rand(x.shape, generator=torch.Generator().manual_seed(0)).to(x)
    with torch.random.fork_rng(devices=[x.device] if x.is_cuda else []):
        if any(is_lazy(tensor) for tensor in (*module.parameters(), *module.buffers())):
            _forward(module.eval(), x)  # which leaves running statistics alone
        with preserved_buffers(module) as changed:
            outputs = _forward(module.train(), x)
            smallest = 1
            try:
                module(fitting_input(module, x[:1]))
            except Exception:  # whatever it says: two samples were no trouble
                smallest = 2
    module.train(training)
    return Trial(outputs, frozenset(changed), smallest)


def _forward(module: nn.Module, x: Tensor) -> Tensor:
    shape, given = tuple(x.shape[1:]), fitting_input(module, x)
    before = given._version
    try:
        output = module(given)
    except Exception as error:
        raise ModelError(
            f"the model cannot take samples of shape {shape}: {_culprit(module, x)}{_first_line(error)}"
        ) from error
    if not isinstance(output, Tensor):
        raise ModelError(
            f"the model gives a {type(output).__name__} for samples of shape {shape}; expected one "
            "tensor: let forward() return the outputs alone"
        )
    if given._version != before:  # or the parties' samples would change from batch to batch
        module.register_forward_pre_hook(_copy_inputs)
    return output


def _copy_inputs(_module: nn.Module, given: tuple[object, ...]) -> tuple[object, ...]:
    return tuple(one.clone() if isinstance(one, Tensor) else one for one in given)


def _culprit(module: nn.Module, x: Tensor) -> str:
    """Which layer fails on ``x``, and what it was given; empty where it does not fail again."""
    working: list[tuple[str, nn.Module, tuple[object, ...]]] = []

    def entered(name: str) -> Callable[[nn.Module, tuple[object, ...]], None]:
        return lambda layer, given: working.append((name, layer, given))

    handles = []
    for name, layer in module.named_modules():
        handles.append(layer.register_forward_pre_hook(entered(name)))
        handles.append(layer.register_forward_hook(lambda *_: working.pop() and None))
    with suppress(Exception):
        module(fitting_input(module, x))
    for handle in handles:
        handle.remove()
    if not working:
        return ""
    name, layer, given = working[-1]
    shapes = " and ".join(str(tuple(one.shape)) for one in given if isinstance(one, Tensor))
    return f"layer {name or 'forward()'}, {_first_line(layer)}, was given {shapes}: "


def _first_line(thing: object) -> str:
    return str(thing).strip().partition("\n")[0]


def linear_layer(module: nn.Module, what: str) -> nn.Linear:
    """The one layer of a linear model. Raises ModelError, which says ``what`` needs one, for any other."""
    plain = nn.Sequential | nn.Flatten | nn.Identity
    layers = [layer for layer in module.modules() if not isinstance(layer, plain)]
    if len(layers) != 1 or not isinstance(layers[0], nn.Linear):
        names = ", ".join(type(layer).__name__ for layer in layers[:4])
        raise ModelError(f"{what}: the model must be one nn.Linear (logistic); it has {names}")
    return layers[0]
