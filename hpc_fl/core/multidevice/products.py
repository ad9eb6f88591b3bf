"""Rules for products of vectors and matrices."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from hpc_fl.core.multidevice.dispatch import MultiDeviceError, OperatorCall, rule
from hpc_fl.core.multidevice.pointwise import unaliased
from hpc_fl.core.multidevice.reductions import accumulator
from hpc_fl.core.multidevice.tensor import DeviceSpan, MultiDeviceTensor, fetch, gather, join_results, located


def _factors(call: OperatorCall) -> tuple[Tensor, Tensor]:
    """Return the two factors of a call after checking them. In addmv and addmm they follow the addend."""
    left, right = call.tensors()[-2:]
    dims = {"dot": (1, 1), "mv": (2, 1), "mm": (2, 2)}[call.operator.name.removeprefix("add")]
    if (left.ndim, right.ndim) != dims or left.shape[-1] != right.shape[0] or left.dtype != right.dtype:
        raise MultiDeviceError(
            f"{call.operator.name} cannot multiply {tuple(left.shape)} {left.dtype} by "
            f"{tuple(right.shape)} {right.dtype}."
        )
    return left, right


def _local_factors(left: Tensor, right: Tensor, dim: int, span: DeviceSpan) -> tuple[Tensor, Tensor]:
    """Return the factors that give the rows (``dim`` 0) or columns (1) of the product in ``span``."""
    if dim == 0:
        return fetch(left, 0, span), gather(right, span.device)
    return gather(left, span.device), fetch(right, 1, span)


def _multiply(left: Tensor, right: Tensor) -> Any:
    """Return ``left @ right``, where either factor may be split across devices."""
    # A left factor split by rows (dim 0), or a right one by columns (dim 1), gives a product split alike.
    for dim, factor in enumerate((left, right)):
        if isinstance(factor, MultiDeviceTensor) and factor.ndim == 2 and factor.split_dim == dim:
            return join_results(
                [torch.matmul(*_local_factors(left, right, dim, span)) for span in factor.spans], dim
            )
    split = left if isinstance(left, MultiDeviceTensor) else right
    if not isinstance(split, MultiDeviceTensor):
        return left @ right

    # The inner dimension is split, so the product is the sum of one product for each span.
    dtype = accumulator(left.dtype)
    total = torch.zeros(left.shape[:-1] + right.shape[1:], dtype=dtype, device=split.device)
    for span in split.spans:
        total += (fetch(left, -1, span).to(dtype) @ fetch(right, 0, span).to(dtype)).to(total.device)
    return total.to(left.dtype)


@rule("dot", "mv", "mm")
def _product(call: OperatorCall) -> Any:
    return NotImplemented if call["out_dtype"] else _multiply(*_factors(call))


@rule("addmv", "addmm")
def _add_product(call: OperatorCall) -> Any:
    if call["out_dtype"]:
        return NotImplemented

    target = call["self"]
    beta = call["beta"]
    alpha = call["alpha"]
    left, right = _factors(call)
    shape = left.shape[:-1] + right.shape[1:]
    if not call.operator.written:
        target = target.expand(shape).clone(memory_format=torch.contiguous_format)
    if target.shape != shape:
        raise MultiDeviceError(f"Cannot add a product of shape {tuple(shape)} to {tuple(target.shape)}.")

    if not isinstance(target, MultiDeviceTensor):
        product = _multiply(left, right).to(target.device)
        # target = beta * target + alpha * product. As in torch, beta = 0 also discards the target's NaNs.
        return (target.mul_(beta) if beta else target.zero_()).add_(product, alpha=alpha)
    left = unaliased(left, [target])
    right = unaliased(right, [target])
    for span, part in located(target):
        accumulate = part.addmv_ if part.ndim == 1 else part.addmm_
        accumulate(*_local_factors(left, right, target.split_dim, span), beta=beta, alpha=alpha)
    return target
