"""Replacements for traced operations inside a pipeline stage.

Dropout and attention draw their masks from the pass's seed; see :mod:`hpc_fl.parallel.traced.randomness`.
Linear and convolution layers can postpone their weight gradients, which the zero-bubble schedule needs.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

import torch
from torch import Tensor
from torch.nn import functional

from hpc_fl.core.rng import key
from hpc_fl.parallel.traced.batchnorm import DeferredBatchNormStatistics, add_, batch_norm

aten: Final = torch.ops.aten


class PassContext:
    """The state of one micro-batch's pass through a stage.

    Attributes:
        seed: The seed of the pass's random numbers, which do not depend on how the model is split.
        statistics: The collector of BatchNorm statistics; None during recomputation.
        devices: The stage's devices for tensor parallelism, its main device first.
        placed: Whether the weights are stored on ``devices``, so that an unsharded one is used where it is.
        deferred: The postponed computations of weight gradients.
        skipped: The operations that did not advance a counter, because an earlier micro-batch had.
    """

    def __init__(
        self,
        seed: int,
        statistics: DeferredBatchNormStatistics | None = None,
        devices: Sequence[torch.device] = (),
        placed: bool = False,
    ) -> None:
        self.seed = seed
        self.statistics = statistics
        self.devices = devices
        self.placed = placed
        self.deferred: list[Callable[[], None]] = []
        self.skipped: set[int] = set()

    def seed_of(self, number: int) -> int:
        """Return the seed of operation ``number`` in this pass."""
        # The shift makes the unsigned 64-bit key fit a signed integer.
        return key(self.seed, number) >> 1

    def dropout_mask(self, number: int, like: Tensor, p: float) -> Tensor:
        """Return the scaled dropout mask of operation ``number``: each element is 0 or 1 / (1 - p)."""
        generator = torch.Generator(like.device).manual_seed(self.seed_of(number))
        # With p = 1 the mask is all zeros, and must not be divided by 0.
        return torch.empty_like(like).bernoulli_(1 - p, generator=generator).div_(1 - p or 1)


def _dropout(
    context: PassContext, number: int, x: Tensor, p: float = 0.5, training: bool = True, *_: Any
) -> Tensor:
    return x * context.dropout_mask(number, x, p) if training and p > 0 else x


def attention(
    context: PassContext,
    number: int,
    query: Tensor,
    key_: Tensor,
    value: Tensor,
    mask: Tensor | None = None,
    dropout: float = 0.0,
    is_causal: bool = False,
    **options: Any,
) -> Tensor:
    """Compute scaled dot-product attention: with torch's kernel, or explicitly if there is seeded dropout."""
    if not dropout:
        return functional.scaled_dot_product_attention(query, key_, value, mask, 0.0, is_causal, **options)

    # The tensors are (..., heads, length, features). In grouped-query attention, heads share keys and values.
    if options.get("enable_gqa"):
        groups = query.shape[-3] // key_.shape[-3]
        key_, value = (t.repeat_interleave(groups, -3) for t in (key_, value))
    scale = options.get("scale") or 1 / math.sqrt(query.shape[-1])
    scores = query @ key_.transpose(-2, -1) * scale
    if is_causal:
        mask = torch.ones(scores.shape[-2:], dtype=torch.bool, device=scores.device).tril()
    if mask is not None:
        scores = scores.masked_fill(~mask, -math.inf) if mask.dtype == torch.bool else scores + mask
    weights: Tensor = aten._safe_softmax(scores, -1)  # zeros where every key is masked, as in torch
    return weights * context.dropout_mask(number, weights, dropout) @ value


class _Linear(torch.autograd.Function):
    """y = x W^T + b, whose backward pass postpones the gradients of W and b to ``context.deferred``."""

    @staticmethod
    def forward(ctx: Any, context: PassContext, x: Tensor, weight: Tensor, bias: Tensor | None) -> Tensor:
        ctx.context = context
        ctx.weight = weight
        ctx.bias = bias
        ctx.save_for_backward(x)
        return functional.linear(x, weight, bias)

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor | None, ...]:
        (x,) = ctx.saved_tensors
        weight = ctx.weight
        bias = ctx.bias
        rows = grad.flatten(0, -2)  # (samples, out_features)
        x = x.to(grad.dtype)  # Under autocast, the output has another dtype.

        def add_weight_gradients() -> None:
            add_gradient(weight, rows.t() @ x.flatten(0, -2))  # faster than addmm_ with MKL
            if bias is not None:
                add_gradient(bias, rows.sum(0))

        ctx.context.deferred.append(add_weight_gradients)
        input_grad = grad @ weight.to(grad.dtype) if ctx.needs_input_grad[1] else None
        return None, input_grad, None, None


class _Convolution(torch.autograd.Function):
    """A non-transposed ``torch.convolution`` whose backward pass postpones the weight and bias gradients."""

    @staticmethod
    def forward(
        ctx: Any,
        context: PassContext,
        x: Tensor,
        weight: Tensor,
        bias: Tensor | None,
        conv_args: Sequence[Any],
    ) -> Tensor:
        ctx.context = context
        ctx.weight = weight
        ctx.bias = bias
        ctx.conv_args = conv_args
        ctx.save_for_backward(x)
        return torch.convolution(x, weight, bias, *conv_args)

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor | None, ...]:
        (x,) = ctx.saved_tensors
        weight = ctx.weight
        bias = ctx.bias
        conv_args = ctx.conv_args
        bias_shape = None if bias is None else bias.shape
        x = x.to(grad.dtype)

        def gradients(*wanted: bool) -> Any:
            """Return the gradients of the input, the weight and the bias, each only if it is ``wanted``."""
            return aten.convolution_backward(grad, x, weight.to(grad.dtype), bias_shape, *conv_args, wanted)

        def add_weight_gradients() -> None:
            _, weight_grad, bias_grad = gradients(False, True, bias is not None)
            add_gradient(weight, weight_grad)
            if bias is not None:
                add_gradient(bias, bias_grad)

        ctx.context.deferred.append(add_weight_gradients)
        input_grad = gradients(True, False, False)[0] if ctx.needs_input_grad[1] else None
        return None, input_grad, None, None, None


def add_gradient(weight: Tensor, grad: Tensor) -> None:
    """Accumulate ``grad`` into ``weight.grad``, unless the weight is frozen."""
    if weight.requires_grad:
        weight.grad = grad.to(weight.dtype) if weight.grad is None else weight.grad.add_(grad)


def _linear(context: PassContext, _: int, x: Tensor, weight: Tensor, bias: Tensor | None = None) -> Tensor:
    if not _can_defer(weight, bias):
        return functional.linear(x, weight, bias)
    result: Tensor = _Linear.apply(context, x, weight, bias)
    return result


def _convolution(
    context: PassContext,
    _: int,
    x: Tensor,
    weight: Tensor,
    bias: Tensor | None = None,
    stride: Sequence[int] = (1,),
    padding: Sequence[int] = (0,),
    dilation: Sequence[int] = (1,),
    groups: int = 1,
) -> Tensor:
    dims = weight.dim() - 2
    # A single number applies to every spatial dimension.
    stride, padding, dilation = (
        list(setting) * (dims if len(setting) == 1 else 1) for setting in (stride, padding, dilation)
    )
    transposed = False
    output_padding = [0] * dims
    conv_args = stride, padding, dilation, transposed, output_padding, groups
    if not _can_defer(weight, bias):
        return torch.convolution(x, weight, bias, *conv_args)
    result: Tensor = _Convolution.apply(context, x, weight, bias, conv_args)
    return result


def _can_defer(weight: Tensor, bias: Tensor | None) -> bool:
    """Return whether the weight gradients can be postponed, which requires leaf tensors."""
    return weight.is_leaf and (bias is None or bias.is_leaf)


Replacements = Mapping[Any, Callable[..., Any]]

RANDOM: Final[Replacements] = {
    aten.dropout.default: _dropout,
    aten.scaled_dot_product_attention.default: attention,
}
DEFERRED_WEIGHT_GRADIENTS: Final[Replacements] = {
    aten.linear.default: _linear,
    functional.linear: _linear,
    aten.conv1d.default: _convolution,
    aten.conv2d.default: _convolution,
    aten.conv3d.default: _convolution,
}
"""The replacements for schedules that compute weight gradients as separate tasks."""
DEFERRED_BATCHNORM: Final[Replacements] = {aten.batch_norm.default: batch_norm, aten.add_.Tensor: add_}
"""The replacements that update BatchNorm's running statistics once per batch."""
