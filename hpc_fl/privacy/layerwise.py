"""Per-sample gradients of linear layers and convolutions, from one backward pass over the whole batch.

The product of a layer's input and the gradient at its output is the per-sample gradient of its weight
(Goodfellow: Efficient Per-Example Gradient Computations, 2015). That holds only if the forward pass keeps the
samples apart, so every operation is checked against a short list as it runs. The model is told that its batch
has one sample, because the size of a Poisson batch must not influence the gradients either.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from math import prod
from typing import Any, Final

import torch
from torch import Tensor
from torch.nn import functional as F  # noqa: N812 - torch's own idiom
from torch.overrides import TorchFunctionMode

_Function = Callable[..., Any]

_PER_SAMPLE: Final[frozenset[_Function]] = frozenset(
    (
        F.relu, F.leaky_relu, F.elu, F.gelu, F.silu, F.dropout, Tensor.contiguous, Tensor.clone,
        torch.relu, torch.tanh, torch.sigmoid, Tensor.relu, Tensor.tanh, Tensor.sigmoid,
        Tensor.add, Tensor.sub, Tensor.mul, Tensor.div,
        F.max_pool2d, F.avg_pool2d, F.adaptive_avg_pool2d,
    )
)  # fmt: skip
"""These never combine values along the first dimension, if all tensor arguments are batches of one rank."""


class UnsupportedOperationError(Exception):
    """The forward pass did something that is not known to keep samples apart."""


@dataclass(frozen=True, slots=True)
class LayerCall:
    """One call of ``F.linear``, or of ``F.conv2d`` with the given ``(stride, padding)``."""

    inputs: Tensor
    weight: Tensor
    bias: Tensor | None
    outputs: Tensor
    convolution: tuple[tuple[int, int], tuple[int, int]] | None

    def write_gradients(self, output_grad: Tensor, rows: slice, out: Callable[[Tensor], Tensor]) -> None:
        """Compute the per-sample gradients of the layer's trained parameters.

        Args:
            output_grad: The gradient at the layer's output, for the whole batch.
            rows: The samples whose gradients are wanted.
            out: Given a parameter, returns the tensor (samples, elements) that its gradients are written to.
        """
        inputs = self.inputs[rows]
        output_grad = output_grad[rows]
        if inputs.ndim > 2:
            # The layer is applied at several positions (pixels or tokens), over which the gradients add up.
            # The output gradient becomes (samples, output features, positions).
            output_grad = output_grad.flatten(2) if self.convolution else output_grad.flatten(1, -2).mT

        if self.weight.requires_grad and inputs.ndim == 2:
            # An outer product for each sample: (samples, output features, input features).
            products = out(self.weight).view(-1, *self.weight.shape)
            torch.mul(output_grad.unsqueeze(2), inputs.unsqueeze(1), out=products)
        elif self.weight.requires_grad:
            # The inputs become (samples, positions, input features).
            inputs = self._patches(inputs, *self.convolution) if self.convolution else inputs.flatten(1, -2)
            out(self.weight).copy_(torch.bmm(output_grad, inputs).flatten(1))
        if self.bias is not None and self.bias.requires_grad:
            out(self.bias).copy_(output_grad if output_grad.ndim == 2 else output_grad.sum(2))

    def _patches(self, images: Tensor, stride: tuple[int, int], padding: tuple[int, int]) -> Tensor:
        """Return (b, positions, channels * kernel elements). This is faster than ``F.unfold`` on a CPU."""
        if any(padding):
            images = F.pad(images, (padding[1], padding[1], padding[0], padding[0]))
        for dim, size, step in zip((2, 3), self.weight.shape[2:], stride, strict=True):
            images = images.unfold(dim, size, step)
        # The windows are now (b, channels, out height, out width, kernel height, kernel width).
        return images.permute(0, 1, 4, 5, 2, 3).flatten(4).flatten(1, 3).mT


def checked_forward(
    module: Callable[[Tensor], Tensor], x: Tensor, parameters: Sequence[Tensor]
) -> tuple[Tensor, list[LayerCall]]:
    """Run a forward pass that provably treats each sample as a batch of its own.

    Args:
        module: The model.
        x: The batch.
        parameters: The trained parameters.

    Returns:
        The model's outputs, and every call of a layer that has a trained parameter.

    Raises:
        UnsupportedOperationError: If the model uses an operation that is not on the list.
    """
    with _Checker(x, parameters) as checker:
        outputs = module(x)
    if checker.refused or id(outputs) not in checker.batches:  # The model may have caught the error.
        raise UnsupportedOperationError(checker.refused or "an output of unknown origin")
    return outputs, checker.calls


def gather_gradients(
    calls: Sequence[LayerCall], output_grads: Sequence[Tensor], rows: slice, parameters: Sequence[Tensor]
) -> Tensor:
    """Return the flat gradients (samples, elements of all ``parameters``) of the samples in ``rows``."""
    sizes = [parameter.numel() for parameter in parameters]
    flat = parameters[0].new_empty(rows.stop - rows.start, sum(sizes))
    columns = dict(zip(map(id, parameters), flat.split_with_sizes(sizes, 1), strict=True))
    unused = dict(columns)
    # A parameter's second use writes to a temporary, which is then added to the parameter's columns.
    tied = list[tuple[Tensor, Tensor]]()

    def out(parameter: Tensor) -> Tensor:
        """Return the tensor (samples, elements) into which a layer writes this parameter's gradients."""
        if id(parameter) in unused:
            return unused.pop(id(parameter))
        total = columns[id(parameter)]
        tied.append((total, total.new_empty(total.shape)))
        return tied[-1][1]

    for call, output_grad in zip(calls, output_grads, strict=True):
        call.write_gradients(output_grad, rows, out)
        while tied:
            Tensor.add_(*tied.pop())  # columns += temporary
    for column in unused.values():
        column.zero_()
    return flat


class _Checker(TorchFunctionMode):
    """Intercepts the torch calls of this thread. A handler returns None to refuse its call."""

    def __init__(self, x: Tensor, parameters: Sequence[Tensor]) -> None:
        super().__init__()
        self.batches = {id(x): x}
        """The tensors known to have the samples along dimension 0. Holding them keeps their ids unique."""
        self.calls: list[LayerCall] = []
        self.refused = ""
        self._trained = set(map(id, parameters))

    def __torch_function__(
        self, func: _Function, types: Any, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        handler = _HANDLERS.get(func)
        result = None
        # Gradients are disabled inside a custom autograd function, whose backward pass could mix samples.
        if handler is not None and args and id(args[0]) in self.batches and torch.is_grad_enabled():
            result = handler(self, func, *args, **(kwargs or {}))
        if result is None:
            self.refused = getattr(func, "__name__", "an unknown operation")
            raise UnsupportedOperationError(self.refused)
        if isinstance(result, Tensor):
            self.batches[id(result)] = result
        return result

    def per_sample(self, func: _Function, x: Tensor, *args: Any, **kwargs: Any) -> Any:
        """Allow an operation of ``_PER_SAMPLE`` if all tensors are batches with equally many dimensions."""
        others = [argument for argument in (*args, *kwargs.values()) if isinstance(argument, Tensor)]
        if kwargs.get("inplace") or "out" in kwargs:  # The inputs and outputs of layers are needed later.
            return None
        if not all(id(other) in self.batches and other.ndim == x.ndim for other in others):
            return None
        return func(x, *args, **kwargs)

    def flatten(self, _: _Function, x: Tensor, start_dim: int = 0, end_dim: int = -1) -> Tensor | None:
        return x.flatten(start_dim, end_dim) if start_dim > 0 else None

    def movedim(self, _: _Function, x: Tensor, source: Any, destination: Any) -> Tensor | None:
        # dim % x.ndim is 0 for the batch dimension, also if that is given as a negative index.
        keeps_batch = all(isinstance(dim, int) and dim % x.ndim for dim in (source, destination))
        return x.movedim(source, destination) if keeps_batch else None

    def reshape(self, _: _Function, x: Tensor, *sizes: Any, **kwargs: Any) -> Tensor | None:
        shape = sizes[0] if len(sizes) == 1 and isinstance(sizes[0], Sequence) else sizes
        if kwargs or not shape:
            return None
        # The model believes that its batch has one sample, so it asks for a first dimension of 1 or -1.
        keeps_batch = shape[0] == 1 or (shape[0] == -1 and prod(shape[1:]) == prod(x.shape[1:]))
        return x.reshape(len(x), *shape[1:]) if keeps_batch else None

    def size(self, _: _Function, x: Tensor, dim: int | None = None) -> torch.Size | int:
        """Report the shape of a batch of one sample."""
        shape = torch.Size((1, *x.shape[1:]))
        return shape if dim is None else shape[dim]

    def layer(self, func: _Function, x: Tensor, *args: Any, **kwargs: Any) -> Tensor | None:
        """Run a linear layer or a convolution, and record the call if it has a trained parameter."""
        if kwargs or not args:
            return None
        arguments: tuple[Any, ...] = args if len(args) > 1 else (*args, None)  # The bias may be omitted.
        weight, bias, *options = arguments
        parameters = [weight] if bias is None else [weight, bias]

        # Refuse a weight that is computed from the samples, or from a trained parameter.
        if any(id(p) in self.batches or (p.requires_grad and id(p) not in self._trained) for p in parameters):
            return None
        # With fewer dimensions than the weight, x would be taken for a single sample and not for a batch.
        if not 2 <= weight.ndim <= x.ndim or (bias is not None and bias.shape != weight.shape[:1]):
            return None

        convolution = None
        if func is F.conv2d:  # The options are stride, padding, dilation and groups, as nn.Conv2d gives them.
            if options[2:] != [(1, 1), 1]:
                return None
            if not all(isinstance(option, tuple) and len(option) == 2 for option in options[:2]):
                return None
            convolution = options[0], options[1]
        outputs: Tensor = func(x, *args)
        if any(parameter.requires_grad for parameter in parameters):
            self.calls.append(LayerCall(x.detach(), weight, bias, outputs, convolution))
        return outputs


_HANDLERS: Final[dict[_Function, _Function]] = {
    **dict.fromkeys((*_PER_SAMPLE, Tensor.dim), _Checker.per_sample),
    **dict.fromkeys((torch.flatten, Tensor.flatten), _Checker.flatten),
    **dict.fromkeys((torch.reshape, Tensor.reshape, Tensor.view), _Checker.reshape),
    **dict.fromkeys((Tensor.size, Tensor.shape.__get__), _Checker.size),  # type: ignore[attr-defined]
    Tensor.movedim: _Checker.movedim,
    **dict.fromkeys((F.linear, F.conv2d), _Checker.layer),
    Tensor.__len__: lambda *_: 1,
}
