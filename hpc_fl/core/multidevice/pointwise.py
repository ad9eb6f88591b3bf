"""Rules for operators that treat each element separately: arithmetic, copies, factories and optimisers."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from itertools import zip_longest
from typing import Any

import torch
from torch import Tensor

from hpc_fl.core.multidevice.dispatch import FOREACH, POINTWISE, MultiDeviceError, OperatorCall, rule
from hpc_fl.core.multidevice.layout import layout_of
from hpc_fl.core.multidevice.tensor import (
    DeviceSpan,
    MultiDeviceTensor,
    fetch_broadcast,
    from_parts,
    gather,
    join_results,
    located,
    parts_of,
    resized,
    section,
)


def broadcast_shape(*shapes: Sequence[int]) -> tuple[int, ...]:
    """Return the broadcast shape. Unlike ``torch.broadcast_shapes``, this does not import SymPy."""
    # For each dimension, from the last to the first: the sizes other than 1, of which there may be only one.
    sizes = [set(column) - {1} for column in zip_longest(*map(reversed, shapes), fillvalue=1)]
    if any(len(size) > 1 for size in sizes):
        raise MultiDeviceError(f"The shapes {[tuple(shape) for shape in shapes]} cannot be broadcast.")
    return tuple(size.pop() if size else 1 for size in reversed(sizes))


def unaliased(source: Tensor, targets: Sequence[Tensor]) -> Tensor:
    """Return ``source``, or a copy if writing one span of a target could change what a later span reads."""
    if not targets or any(source is target for target in targets):
        return source
    # The ranges [a, b) and [c, d) overlap if each begins before the other ends.
    read = _extents(source)
    for written in map(_extents, targets):
        if read != written and any(a < d and c < b for a, b in read for c, d in written):
            return source.clone()
    return source


def _extents(tensor: Tensor) -> list[tuple[int, int]]:
    """Return the address range of each part. The host and all GPUs share one address space."""
    extents = []
    for part in parts_of(tensor):
        last = sum((size - 1) * stride for size, stride in zip(part.shape, part.stride(), strict=True))
        extents.append((part.data_ptr(), part.data_ptr() + (last + 1) * part.element_size()))
    return extents


@rule(
    POINTWISE, "fill", "zero", "floor_divide", "masked_fill", "rsub", "heaviside", "complex", "polar", "gelu",
    "leaky_relu", "softshrink", "hardshrink", "__lshift__", "__rshift__", "__ilshift__", "__irshift__",
)  # fmt: skip
def _pointwise(call: OperatorCall, workplace: torch.device | None = None) -> Any:
    """Run an operator span by span, on the devices of its output or else all on ``workplace``."""
    operator = call.operator
    written = call.tensors(operator.written)
    inputs = call.tensors(name for name in call.arguments if name not in operator.outs)
    shape = broadcast_shape(*(tensor.shape for tensor in inputs))
    if any(target.shape != shape for target in written):
        if operator.outs:
            return NotImplemented
        raise MultiDeviceError(f"{operator.name}_: cannot write shape {shape} to {tuple(written[0].shape)}.")

    # The first split tensor sets the spans. `dim` counts from the end, so it also fits broadcast operands.
    split = next(tensor for tensor in written + inputs if isinstance(tensor, MultiDeviceTensor))
    dim = split.split_dim - split.ndim
    if written and written[0] is not split:  # The output is a plain tensor, so compute where it is.
        workplace = written[0].device
    call = call.map(partial(unaliased, targets=written))

    results = []
    # A tensor of one part may itself be broadcast along `dim`, so its span takes the result's length.
    spans = split.spans if len(split.spans) > 1 else [DeviceSpan(0, shape[dim], split.device)]
    for span in spans:
        local = call.map(
            partial(fetch_broadcast, dim=dim, span=span._replace(device=workplace or span.device))
        )
        result = local.run()
        # If the operator has written a fetched copy instead of the target's own part, copy that back.
        for target, value in zip(written, local.tensors(operator.written), strict=True):
            if (destination := section(target, dim, span)) is not value:
                destination.copy_(value)
        if not written:
            results.append(result.to(span.device) if workplace else result)
    return None if written else join_results(results, dim)


@rule(
    "normal", "uniform", "bernoulli", "random", "exponential", "cauchy", "log_normal", "geometric", "poisson",
    "rand_like", "randn_like", "randint_like",
)  # fmt: skip
def _random(call: OperatorCall) -> Any:
    """Draw all spans from one generator. The GPUs' own generators share a seed and would draw alike."""
    first = call.tensors()[0]
    if _leaves_devices(call, first):
        return call.map(partial(gather, device=call["device"])).run()
    return _pointwise(call, first.device)


@rule(FOREACH, "_foreach_zero", "_foreach_copy", "_fused_sgd", "_fused_adam", "_fused_adamw")
def _foreach(call: OperatorCall) -> Any:
    """Run an operator over lists of tensors, one position of the lists at a time."""
    if isinstance(call["scalars"], Tensor):  # Use the overload that takes a list, which is split below.
        return call.operator.overload.overloadpacket(
            **{**call.arguments, "scalars": call["scalars"].tolist()}
        )
    lists = {name: value for name, value in call.arguments.items() if isinstance(value, list) and value}
    results = []
    for items in zip(*lists.values(), strict=True):
        single = call.replace(**{name: [item] for name, item in zip(lists, items, strict=True)})
        split = any(isinstance(tensor, MultiDeviceTensor) for tensor in single.tensors())
        results.append(_pointwise(single) if split else single.run())
    return None if call.operator.written else [result for (result,) in results]


@rule("copy")
def _copy(call: OperatorCall) -> Any:
    """Copy each span straight to its destination, without a temporary on either device."""
    target = call["self"] if call.operator.written else torch.empty_like(call["self"])
    source = unaliased(call["src"], [target])
    if source.shape != target.shape:
        source = source.expand(target.shape)
    split = target if isinstance(target, MultiDeviceTensor) else source
    if not isinstance(split, MultiDeviceTensor):
        return target.copy_(source)
    for span in split.spans:
        destination = section(target, split.split_dim, span)
        # The caller would wait for one device only, so copies to and from the host always block.
        destination.copy_(section(source, split.split_dim, span))
    return target


def _leaves_devices(call: OperatorCall, tensor: Tensor) -> bool:
    return call["device"] is not None and call["device"] != tensor.device


@rule("_to_copy", "clone")
def _convert(call: OperatorCall) -> Any:
    source = call["self"]
    if call["layout"] not in (None, torch.strided):
        return NotImplemented
    return torch.empty_like(source, dtype=call["dtype"], device=call["device"]).copy_(source)


@rule("empty_like", "zeros_like", "ones_like", "full_like", "new_empty", "new_zeros", "new_ones", "new_full")
def _allocate(call: OperatorCall) -> Tensor:
    """Allocate a tensor, split like ``self`` if its trailing dimensions include the same split dimension."""
    like: MultiDeviceTensor = call["self"]
    shape = tuple(like.shape if call["size"] is None else call["size"])
    dtype = call["dtype"] or like.dtype
    dim = like.split_dim - like.ndim
    if _leaves_devices(call, like) or shape[dim:] != like.shape[dim:]:
        device = call["device"] or like.device
        result = torch.empty(shape, dtype=dtype, device=device, pin_memory=bool(call["pin_memory"]))
    elif dim == -1:
        result = layout_of(like).empty(*shape[:-1], dtype=dtype)
    else:
        dim += len(shape)
        parts = [
            part.new_empty(resized(shape, dim, span.length), dtype=dtype) for span, part in located(like)
        ]
        result = from_parts(parts, dim)

    # The kind is "empty", "zeros", "ones" or "full".
    kind = call.operator.name.removeprefix("new_").removesuffix("_like")
    return result if kind == "empty" else result.fill_({"zeros": 0, "ones": 1}.get(kind, call["fill_value"]))


@rule("is_pinned")
def _is_pinned(call: OperatorCall) -> bool:
    return all(call.run(self=part) for part in call["self"].parts)


@rule("is_same_size")
def _is_same_size(call: OperatorCall) -> bool:
    return bool(call["self"].shape == call["other"].shape)
