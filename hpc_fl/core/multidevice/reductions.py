"""Rules for operators that work along dimensions: sums, norms, extrema and order statistics.

Along the split dimension, each device reduces its own parts, and the partial results are combined on the
first device. Along any other dimension, each part is processed alone.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from math import prod
from typing import Any, Final

import torch
from torch import Tensor

from hpc_fl.core.multidevice.dispatch import MultiDeviceError, OperatorCall, Rule, rule
from hpc_fl.core.multidevice.tensor import MultiDeviceTensor, join_results, located, wrap_index

_PIVOT_SAMPLE: Final = 1024
_Combine = Callable[[OperatorCall, MultiDeviceTensor, list[int]], Any]


def accumulator(dtype: torch.dtype) -> torch.dtype:
    """Return the dtype of partial sums, which could overflow or cancel in fp16 and bf16."""
    return torch.float32 if dtype in (torch.float16, torch.bfloat16) else dtype


def _along(*names: str) -> Callable[[_Combine], Rule]:
    """Register operators, given the function that computes them along the split dimension."""

    def register(combine: _Combine) -> Rule:
        def compute(call: OperatorCall) -> Any:
            tensor = call["self"]
            named = call["dim"]
            # `dim` is one number, a list, or else None or empty for all dimensions.
            named = [named] if isinstance(named, int) else named or range(tensor.ndim)
            dims = [wrap_index(dim, tensor.ndim) for dim in named]
            if call["dim"] == [] and call.operator.name in ("any", "all"):
                dims = []  # for all other operators, an empty list means every dimension
            if tensor.split_dim in dims:
                return combine(call, tensor, dims)

            # The parts are independent. Without keepdim, each reduced dimension before the split one moves
            # that to the left. A result is a tensor, or a tuple such as (values, indices).
            results = [call.run(self=part) for part in tensor.parts]
            first = results[0] if isinstance(results[0], Tensor) else results[0][0]
            dropped = sum(dim < tensor.split_dim for dim in dims) if first.ndim < tensor.ndim else 0
            return join_results(results, tensor.split_dim - dropped)

        return rule(*names)(compute)

    return register


def _stacked(partials: Iterable[Tensor], tensor: Tensor) -> Tensor:
    return torch.stack([partial.to(tensor.device) for partial in partials])


@_along("sort", "mode", "nanmedian", "cumprod", "cummax", "cummin", "_softmax", "_log_softmax")
def _only_within_parts(*_: Any) -> Any:
    return NotImplemented


@_along("amax", "amin", "any", "all", "logsumexp", "count_nonzero")
def _associative(call: OperatorCall, tensor: MultiDeviceTensor, _: list[int]) -> Any:
    partials = _stacked((call.run(self=part) for part in tensor.parts), tensor)
    name = call.operator.name
    return getattr(partials, "sum" if name == "count_nonzero" else name)(0)


@_along("aminmax")
def _range(call: OperatorCall, tensor: MultiDeviceTensor, dims: list[int]) -> Any:
    return tensor.amin(dims, call["keepdim"]), tensor.amax(dims, call["keepdim"])


@_along("sum", "nansum", "prod", "mean", "linalg_vector_norm")
def _accumulate(call: OperatorCall, tensor: MultiDeviceTensor, _: list[int]) -> Tensor:
    name = call.operator.name
    dtype = call["dtype"] or tensor.dtype
    widened = accumulator(dtype) != dtype
    if widened:
        call = call.replace(dtype=torch.float32)
    results = [call.run(self=part) for part in tensor.parts]
    if name == "mean" and len(results) > 1:  # Weight each part's mean by its length, so that they add up.
        for result, span in zip(results, tensor.spans, strict=True):
            result.mul_(span.length / tensor.shape[tensor.split_dim])

    partials = _stacked(results, tensor)
    if call["ord"]:  # A p-norm is the p-norm of the parts' norms. The 0-norm is a count, and is summed.
        total: Tensor = torch.linalg.vector_norm(partials, call["ord"], 0)
    else:
        total = partials.prod(0) if name == "prod" else partials.sum(0)
    return total.to(dtype if widened else partials.dtype)


@_along("var", "std", "var_mean", "std_mean")
def _spread(call: OperatorCall, tensor: MultiDeviceTensor, dims: list[int]) -> Any:
    mean = tensor.mean(dims, keepdim=True, dtype=accumulator(tensor.dtype))
    correction = 1 if call["correction"] is None else call["correction"]
    degrees_of_freedom = max(0, prod(tensor.shape[dim] for dim in dims) - correction)
    variance = (tensor - mean).abs().square_().sum(dims, call["keepdim"]) / degrees_of_freedom
    name = call.operator.name
    spread = (variance.sqrt() if name.startswith("std") else variance).to(tensor.dtype.to_real())
    return (spread, mean.view_as(spread).to(tensor.dtype)) if name.endswith("mean") else spread


@_along("max", "min", "argmax", "argmin")
def _extremum(call: OperatorCall, tensor: MultiDeviceTensor, dims: list[int]) -> Any:
    name = call.operator.name
    extremum = torch.max if name.endswith("max") else torch.min
    if call["dim"] is None:
        if not name.startswith("arg"):
            return extremum(_stacked(map(extremum, tensor.parts), tensor))
        return extremum(tensor.reshape(-1), 0).indices.view([1] * tensor.ndim if call["keepdim"] else [])

    # Find each part's extremum, then the part that wins, and take that part's index plus the part's start.
    by_part = [(extremum(part, dims[0], call["keepdim"]), span.start) for span, part in located(tensor)]
    values, winners = extremum(_stacked((best.values for best, _ in by_part), tensor), 0)
    indices = _stacked((best.indices + start for best, start in by_part), tensor).gather(0, winners[None])[0]
    return indices if name.startswith("arg") else (values, indices)


@_along("topk")
def _topk(call: OperatorCall, tensor: MultiDeviceTensor, dims: list[int]) -> Any:
    """Merge each part's candidates into the best so far, so that the first device holds at most 2k."""
    k = call["k"]
    dim = dims[0]
    if k > tensor.shape[dim]:
        raise MultiDeviceError(f"topk: k is {k}, but dimension {dim} has {tensor.shape[dim]} elements.")
    values, indices = call.run(self=tensor.parts[0], k=0)  # empty, but of the right shape and dtype
    for span, part in located(tensor):
        candidates, positions = call.run(self=part, k=min(k, span.length))
        values = torch.cat([values, candidates.to(tensor.device)], dim)
        values, chosen = call.run(self=values, k=min(k, span.stop))
        indices = torch.cat([indices, positions.to(tensor.device) + span.start], dim).gather(dim, chosen)
    return values, indices


@_along("kthvalue", "median")
def _order_statistic(call: OperatorCall, tensor: MultiDeviceTensor, dims: list[int]) -> Any:
    if len(dims) < tensor.ndim or not tensor.numel():
        return NotImplemented
    n = tensor.numel()
    nans = int(tensor.isnan().count_nonzero())
    median_k = n if nans else (n + 1) // 2  # NaN sorts last, and a median with any NaN is NaN.
    k = call["k"] if call.operator.name == "kthvalue" else median_k
    if not 1 <= k <= n:
        raise MultiDeviceError(f"kthvalue: k is {k}, but it must be between 1 and {n}.")

    value = tensor.new_full((), torch.nan if k > n - nans else _select(tensor, k))
    if call["dim"] is None:
        return value
    index = (tensor.isnan() if k > n - nans else tensor == value).max(0, call["keepdim"]).indices
    return value.view_as(index), index


def _select(tensor: MultiDeviceTensor, k: int) -> float:
    """Return the k-th smallest element that is not NaN, by quickselect. Only counts leave the devices."""
    parts = [part.reshape(-1) for part in tensor.parts]
    while True:
        longest = max(parts, key=len)
        # The pivot is the median of an evenly spaced sample. It is NaN only if the whole sample is.
        pivot = longest[:: len(longest) // _PIVOT_SAMPLE + 1].nanmedian()
        if pivot.isnan():
            parts = [part[~part.isnan()] for part in parts]
            continue
        value = pivot.item()
        not_above = sum(int((part <= value).count_nonzero()) for part in parts)
        if k > not_above:
            parts = [part[part > value] for part in parts]
            k = k - not_above
        else:
            parts = [part[part < value] for part in parts]
            if k > sum(map(len, parts)):  # The k-th is neither above nor below the pivot.
                return value


@_along("cumsum")
def _cumsum(call: OperatorCall, tensor: MultiDeviceTensor, dims: list[int]) -> Any:
    results: list[Tensor] = []
    for part in tensor.parts:
        result = call.run(self=part)
        if results:  # Continue from the last sums of the previous part.
            result += results[-1].narrow(dims[0], -1, 1).to(result.device)
        results.append(result)
    return join_results(results, dims[0])


@rule("_foreach_norm")
def _norms(call: OperatorCall) -> list[Tensor]:
    return [torch.linalg.vector_norm(tensor, call["ord"], dtype=call["dtype"]) for tensor in call["self"]]


@rule("_foreach_max")
def _maxima(call: OperatorCall) -> list[Tensor]:
    return [tensor.max() for tensor in call["self"]]


@rule("dist")
def _distance(call: OperatorCall) -> Any:
    return torch.linalg.vector_norm(call["self"] - call["other"], call["p"])


@rule("equal")
def _equal(call: OperatorCall) -> bool:
    return bool(call["self"].shape == call["other"].shape and (call["self"] == call["other"]).all())


@rule("allclose")
def _allclose(call: OperatorCall) -> bool:
    return bool(torch.ops.aten.isclose(**call.arguments).all())
