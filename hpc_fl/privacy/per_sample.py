"""Per-sample gradients, computed so that no sample can influence the gradient of another.

There are three methods, which give the same gradients. The fastest one that applies is used:

- *Layer by layer*, for an ``nn.Sequential`` of layers that are known to treat samples independently. One
  backward pass gives the gradient at each layer's output, and its product with the layer's input is the
  per-sample gradient (Goodfellow: Efficient Per-Example Gradient Computations, 2015).
- ``torch.func.vmap`` over batches of one sample, for any other model that supports it.
- One backward pass per sample, for recurrent layers and for control flow that depends on values.

Hooks on an arbitrary model would not do: a ``forward`` that mixes samples, say by subtracting the batch mean,
would let one sample move every gradient of its batch.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from typing import Final

import torch
from torch import Tensor, nn
from torch.func import functional_call, grad_and_value, vmap
from torch.nn import functional as F  # noqa: N812 - torch's own idiom

from hpc_fl.errors import ModelError
from hpc_fl.flat import FlatModel
from hpc_fl.slots import fitting_input
from hpc_fl.training.losses import LOSSES, Balanced, Loss

logger = logging.getLogger(__name__)

Chunk = tuple[list[Tensor], Tensor]
"""The gradients (b, *shape) of b samples for each of ``FlatModel.parameters``, and the samples' losses."""

_MAX_ELEMENTS: Final = 1 << 24
"""The most elements of per-sample gradients that are in memory at once (64 MB)."""
_CACHED_ELEMENTS: Final = 1 << 20
"""The size of a layer-by-layer chunk on a CPU, which should still be in the cache when it is clipped."""

_PARAMETER_FREE: Final = frozenset(
    (
        nn.Identity, nn.Flatten, nn.Dropout, nn.MaxPool2d, nn.AvgPool2d, nn.AdaptiveAvgPool2d,
        nn.ReLU, nn.LeakyReLU, nn.ELU, nn.GELU, nn.SiLU, nn.Tanh, nn.Sigmoid,
    )
)  # fmt: skip


def samples_at_once(parameters: int) -> int:
    """Return the most per-sample gradients that are held at once for a model with this many parameters."""
    return max(1, _MAX_ELEMENTS // max(1, parameters))


class PerSampleGradients:
    """Computes the gradient of each sample's loss, in chunks of bounded size.

    Args:
        model: The model. Its ``.grad`` attributes are neither read nor written.
        loss: The loss of a sample.

    Raises:
        ModelError: If training changes a buffer of the model, as BatchNorm does. Such a buffer would carry
            information about the samples without noise.
    """

    def __init__(self, model: FlatModel, loss: Loss) -> None:
        constant = model.frozen()
        if changing := [name for name, _ in model.module.named_buffers() if name not in constant]:
            raise ModelError(
                f"training.dp: training changes the model's buffer {changing[0]}, which would carry "
                "information about the samples without noise. Replace BatchNorm with GroupNorm or LayerNorm."
            )
        self._model, self._loss = model, loss
        self._chunk = samples_at_once(model.trainable)
        self._layers = _independent_layers(model, loss)
        self._vmap_works = not any(isinstance(layer, nn.RNNBase) for layer in model.module.modules())
        self._attributes = _parameter_attributes(model)
        self._vmapped = vmap(grad_and_value(self._loss_of_one), in_dims=(None, 0, 0), randomness="different")

    def __call__(self, x: Tensor, y: Tensor) -> Iterator[Chunk]:
        """Yield the gradients and losses of the samples in order. An empty batch yields nothing.

        Raises:
            ModelError: If the forward pass changes the model's parameters.
        """
        if not len(x):
            return
        if self._layers is not None:
            yield from self._layer_by_layer(self._layers, x, y)
            return
        for samples, targets in zip(x.split(self._chunk), y.split(self._chunk), strict=True):
            yield self._vectorised(samples, targets) or self._one_by_one(samples, targets)

    def _layer_by_layer(self, layers: list[nn.Module], x: Tensor, y: Tensor) -> Iterator[Chunk]:
        trained: list[tuple[nn.Linear | nn.Conv2d, Tensor]] = []
        outputs: list[Tensor] = []
        x = x.float() if x.is_floating_point() else x
        for layer in layers:
            inputs, x = x, layer.forward(x)
            if isinstance(layer, nn.Linear | nn.Conv2d):
                if inputs.ndim < layer.weight.ndim:
                    raise ModelError(
                        f"training.dp: {layer} got an input of shape {tuple(inputs.shape)}, which has no "
                        "batch dimension. Reshape the samples."
                    )
                if x.requires_grad:
                    trained.append((layer, inputs.detach()))
                    outputs.append(x)
        losses = self._loss.per_sample(x, y)
        output_grads = torch.autograd.grad(losses.sum(), outputs)
        size = max(8, _CACHED_ELEMENTS // self._model.trainable) if x.is_cpu else self._chunk
        size, losses = min(size, self._chunk), losses.detach()
        for start in range(0, len(y), size):
            rows, grads = slice(start, start + size), dict[int, Tensor]()
            for (layer, inputs), output_grad in zip(trained, output_grads, strict=True):
                grads |= _layer_gradients(layer, inputs[rows], output_grad[rows])
            yield [grads[id(parameter)] for parameter in self._model.parameters], losses[rows]

    def _loss_of_one(self, parameters: dict[str, Tensor], x: Tensor, y: Tensor) -> Tensor:
        module = self._model.module
        placed = {attribute: parameters[name] for attribute, name in self._attributes.items()}
        outputs = functional_call(module, placed, (fitting_input(module, x).unsqueeze(0),), tie_weights=False)
        return self._loss.per_sample(outputs.float(), y.unsqueeze(0)).sum()

    def _vectorised(self, x: Tensor, y: Tensor) -> Chunk | None:
        """Return the result of ``vmap``, or None if the model does not support it."""
        if not self._vmap_works:
            return None
        pairs = zip(self._model.segments, self._model.parameters, strict=True)
        values = {segment.name: parameter.detach() for segment, parameter in pairs}
        try:
            grads, losses = self._vmapped(values, x, y)
        except RuntimeError as error:  # An error that is not due to vmap recurs in the plain backward pass.
            reason = str(error).partition("\n")[0]
            logger.info("DP-SGD takes one backward pass per sample, because vmap failed: %s", reason)
            self._vmap_works = False
            return None
        return [grads[name] for name in values], losses.detach()

    def _one_by_one(self, x: Tensor, y: Tensor) -> Chunk:
        model, parameters = self._model, self._model.parameters
        versions = {name: parameter._version for name, parameter in model.module.named_parameters()}
        rows = [parameter.new_zeros(len(x), *parameter.shape) for parameter in parameters]
        losses = torch.zeros(len(x), device=x.device)
        for index in range(len(x)):
            loss = self._loss.per_sample(model(x[index : index + 1]), y[index : index + 1]).sum()
            losses[index] = loss.detach()
            if not loss.requires_grad:  # A branch of the model has used no parameter.
                continue
            for row, grad in zip(rows, torch.autograd.grad(loss, parameters, allow_unused=True), strict=True):
                if grad is not None:
                    row[index] = grad.to_dense() if grad.is_sparse else grad
        for name, parameter in model.module.named_parameters():
            if parameter._version != versions[name]:
                raise ModelError(
                    f"training.dp: the forward pass changes the parameter {name}, which would reveal the "
                    "samples without noise. Remove the in-place update (max_norm, for an nn.Embedding)."
                )
        return rows, losses


def _parameter_attributes(model: FlatModel) -> dict[str, str]:
    """Map every attribute that holds a trained parameter to that parameter's name.

    A tied weight has several attributes. A layer that is used twice is listed once, because torch's own
    ``tie_weights`` would not restore its parameters.
    """
    names = {id(p): segment.name for segment, p in zip(model.segments, model.parameters, strict=True)}
    return {
        attribute: names[id(parameter)]
        for prefix, layer in model.module.named_modules()
        for attribute, parameter in layer.named_parameters(prefix, recurse=False, remove_duplicate=False)
        if id(parameter) in names
    }


def _independent_layers(model: FlatModel, loss: Loss) -> list[nn.Module] | None:
    """Return the model's layers in order if they and the loss are known not to mix samples, else None."""
    known_loss = loss in LOSSES.values() or type(loss) is Balanced
    if not known_loss or not all(map(_is_known, model.module.modules())):
        return None
    if any(parameter.dtype != torch.float32 for parameter in model.module.parameters()):
        return None
    modules = (module for _, module in model.module.named_modules(remove_duplicate=False))
    layers = [module for module in modules if type(module) is not nn.Sequential]
    weighted = [layer for layer in layers if isinstance(layer, nn.Linear | nn.Conv2d)]
    used = [id(p) for layer in weighted for p in (layer.weight, layer.bias) if p is not None]
    each_once = sorted(used) == sorted(map(id, model.module.parameters()))
    return layers if each_once else None


def _is_known(module: nn.Module) -> bool:
    """Return whether a module is an unmodified standard layer, with options that the fast method supports."""
    hooks = module._forward_hooks, module._forward_pre_hooks, module._backward_hooks
    if any(hooks) or module._backward_pre_hooks or "forward" in vars(module):
        return False
    if type(module) is nn.Sequential:
        return True
    if module._modules or getattr(module, "inplace", False) or getattr(module, "start_dim", 1) < 1:
        return False
    if type(module) is nn.Conv2d:
        plain = module.groups == 1 and module.dilation == (1, 1) and module.padding_mode == "zeros"
        return plain and not isinstance(module.padding, str)
    return type(module) is nn.Linear or type(module) in _PARAMETER_FREE


def _layer_gradients(layer: nn.Linear | nn.Conv2d, inputs: Tensor, output_grad: Tensor) -> dict[int, Tensor]:
    """Return the per-sample gradients of a layer's weight and bias, by the ``id`` of the parameter."""
    if inputs.ndim == 2:
        weight = output_grad.unsqueeze(2) * inputs.unsqueeze(1)
        return {id(layer.weight): weight, id(layer.bias): output_grad}
    if isinstance(layer, nn.Conv2d):
        inputs, output_grad = _patches(layer, inputs), output_grad.flatten(2)
    else:
        inputs, output_grad = inputs.flatten(1, -2), output_grad.flatten(1, -2).mT
    weight = torch.bmm(output_grad, inputs).view(-1, *layer.weight.shape)
    return {id(layer.weight): weight, id(layer.bias): output_grad.sum(2)}


def _patches(layer: nn.Conv2d, images: Tensor) -> Tensor:
    """Return (b, positions, channels * kernel elements). This is faster than ``F.unfold`` on a CPU."""
    vertical, horizontal = map(int, layer.padding)
    if vertical or horizontal:
        images = F.pad(images, (horizontal, horizontal, vertical, vertical))
    for dim, size, stride in zip((2, 3), layer.kernel_size, layer.stride, strict=True):
        images = images.unfold(dim, size, stride)
    return images.permute(0, 1, 4, 5, 2, 3).flatten(4).flatten(1, 3).mT
