"""Operations that a stage computes in another way than the module did: random ones, whose numbers must not
depend on the order in which devices come to them; and those with weights, whose gradients may wait.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

import torch
from torch import Tensor
from torch.nn import functional

from hpc_fl.parallel.batchnorm import Statistics, add_, batch_norm
from hpc_fl.rng import key

aten: Final = torch.ops.aten


class Context:
    """One pass of a micro-batch through a stage. ``seed`` names its random numbers: with the same seed it
    draws the same ones, however the model is divided. ``deferred``: what is left to do for the gradients of
    weights. ``statistics``: what BatchNorm adds to; None where the batch has been counted already.
    ``devices``: those over which layers are divided, the stage's own first. ``placed``: whether the weights
    are stored on these devices, so that one which is not sharded should be used where it is.
    """

    def __init__(
        self,
        seed: int,
        statistics: Statistics | None = None,
        devices: Sequence[torch.device] = (),
        placed: bool = False,
    ) -> None:
        self.seed, self.statistics, self.devices, self.placed = seed, statistics, devices, placed
        self.deferred: list[Callable[[], None]] = []

    def kept(self, number: int, like: Tensor, p: float) -> Tensor:
        """What dropout multiplies with, for the operation of this ``number``: 0, or 1 / (1 - p)."""
        generator = torch.Generator(like.device).manual_seed(key(self.seed, number) >> 1)
        return torch.empty_like(like).bernoulli_(1 - p, generator=generator).div_(1 - p)


def _dropout(
    context: Context, number: int, x: Tensor, p: float = 0.5, training: bool = True, *_: Any
) -> Tensor:
    return x * context.kept(number, x, p) if training and p > 0 else x


def attention(
    context: Context,
    number: int,
    query: Tensor,
    key_: Tensor,
    value: Tensor,
    mask: Tensor | None = None,
    dropout: float = 0.0,
    is_causal: bool = False,
    **options: Any,
) -> Tensor:
    """Scaled dot-product attention, by torch's formula where it drops weights, and else by torch itself."""
    if not dropout:
        return functional.scaled_dot_product_attention(query, key_, value, mask, 0.0, is_causal, **options)
    if options.get("enable_gqa"):
        groups = query.shape[-3] // key_.shape[-3]
        key_, value = (t.repeat_interleave(groups, -3) for t in (key_, value))
    scale = options.get("scale") or 1 / math.sqrt(query.shape[-1])
    scores = query @ key_.transpose(-2, -1) * scale
    if is_causal:
        mask = torch.ones(scores.shape[-2:], dtype=torch.bool, device=scores.device).tril()
    if mask is not None:
        scores = scores.masked_fill(~mask, -math.inf) if mask.dtype == torch.bool else scores + mask
    weights = scores.softmax(-1)
    return weights * context.kept(number, weights, dropout) @ value


class _Linear(torch.autograd.Function):
    """y = x W^T + b, whose backward pass leaves the gradients of W and b to the context."""

    @staticmethod
    def forward(ctx: Any, context: Context, x: Tensor, weight: Tensor, bias: Tensor | None) -> Tensor:
        ctx.context, ctx.weight, ctx.bias = context, weight, bias
        ctx.save_for_backward(x)
        return functional.linear(x, weight, bias)

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor | None, ...]:
        (x,), weight, bias = ctx.saved_tensors, ctx.weight, ctx.bias
        rows, x = grad.flatten(0, -2), x.to(grad.dtype)  # Under autocast, the output has another dtype.

        def later() -> None:
            add_gradient(weight, rows.t() @ x.flatten(0, -2))  # addmm_ takes longer than both, with MKL
            if bias is not None:
                add_gradient(bias, rows.sum(0))

        ctx.context.deferred.append(later)
        return None, grad @ weight.to(grad.dtype) if ctx.needs_input_grad[1] else None, None, None


class _Convolution(torch.autograd.Function):
    """``torch.convolution`` without transposition, whose backward pass leaves the weights' gradients too."""

    @staticmethod
    def forward(
        ctx: Any, context: Context, x: Tensor, weight: Tensor, bias: Tensor | None, form: Sequence[Any]
    ) -> Tensor:
        ctx.context, ctx.weight, ctx.bias, ctx.form = context, weight, bias, form
        ctx.save_for_backward(x)
        return torch.convolution(x, weight, bias, *form)

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor | None, ...]:
        (x,), weight, bias, form = ctx.saved_tensors, ctx.weight, ctx.bias, ctx.form
        sizes, x = None if bias is None else bias.shape, x.to(grad.dtype)

        def gradients(*wanted: bool) -> Any:
            return aten.convolution_backward(grad, x, weight.to(grad.dtype), sizes, *form, wanted)

        def later() -> None:
            _, of_weight, of_bias = gradients(False, True, bias is not None)
            add_gradient(weight, of_weight)
            if bias is not None:
                add_gradient(bias, of_bias)

        ctx.context.deferred.append(later)
        of_x = gradients(True, False, False)[0] if ctx.needs_input_grad[1] else None
        return None, of_x, None, None, None


def add_gradient(weight: Tensor, grad: Tensor) -> None:
    """Adds to ``weight.grad``, as a backward pass does; nothing for weights that are frozen."""
    if weight.requires_grad:
        weight.grad = grad.to(weight.dtype) if weight.grad is None else weight.grad.add_(grad)


def _linear(context: Context, _: int, x: Tensor, weight: Tensor, bias: Tensor | None = None) -> Tensor:
    if not _waits(weight, bias):
        return functional.linear(x, weight, bias)
    result: Tensor = _Linear.apply(context, x, weight, bias)  # type: ignore[no-untyped-call]
    return result


def _convolution(
    context: Context,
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
    stride, padding, dilation = (
        list(one) * (dims if len(one) == 1 else 1) for one in (stride, padding, dilation)
    )
    form = stride, padding, dilation, False, [0] * dims, groups
    if not _waits(weight, bias):
        return torch.convolution(x, weight, bias, *form)
    result: Tensor = _Convolution.apply(context, x, weight, bias, form)  # type: ignore[no-untyped-call]
    return result


def _waits(weight: Tensor, bias: Tensor | None) -> bool:
    """Whether the gradients can be added up later: those of weights that are computed from others cannot."""
    return weight.is_leaf and (bias is None or bias.is_leaf)


Replacements = Mapping[Any, Callable[..., Any]]

RANDOM: Final[Replacements] = {
    aten.dropout.default: _dropout,
    functional.dropout: _dropout,
    aten.scaled_dot_product_attention.default: attention,
    functional.scaled_dot_product_attention: attention,
}
WEIGHTS_LATER: Final[Replacements] = {
    aten.linear.default: _linear,
    functional.linear: _linear,
    aten.conv1d.default: _convolution,
    aten.conv2d.default: _convolution,
    aten.conv3d.default: _convolution,
}
"""For schedules in which the gradients of weights are tasks of their own."""
WHOLE_BATCHES: Final[Replacements] = {aten.batch_norm.default: batch_norm, aten.add_.Tensor: add_}
"""For running statistics of whole batches instead of micro-batches."""
