"""Rules for reading and writing through index tensors and masks.

Selecting rows, or elements by a mask, keeps the result split. Selecting elements by position gives a plain
tensor on the first device.

A tensor is split along its ``split_dim`` into ``parts``, and a part's span is its range in that dimension and
its device. A rule that returns NotImplemented leaves the call to the host.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Any

import torch
from torch import Tensor

from hpc_fl.core.multidevice.dispatch import MultiDeviceError, OperatorCall, rule
from hpc_fl.core.multidevice.pointwise import broadcast_shape, unaliased
from hpc_fl.core.multidevice.tensor import (
    MultiDeviceTensor,
    fetch,
    fetch_broadcast,
    gather,
    join_results,
    located,
    resized,
    wrap_index,
)


def _is_mask(index: Tensor) -> bool:
    return index.dtype in (torch.bool, torch.uint8)


def _on_own_device(call: OperatorCall) -> Any:
    """Run a call whose ``self`` is plain, with the split indices or values gathered on its device."""
    device = call["self"].device
    return call.map(lambda t: gather(t, device) if isinstance(t, MultiDeviceTensor) else t).run()


def _single_index(call: OperatorCall) -> tuple[int, Tensor] | None:
    """Return the first indexed dimension and the index, if the call has exactly one index tensor."""
    given = [(dim, index) for dim, index in enumerate(call["indices"]) if index is not None]
    if len(given) != 1:
        return None
    dim, index = given[0]
    shape = call["self"].shape
    if _is_mask(index) and index.shape != shape[dim : dim + index.ndim]:
        raise IndexError(
            f"A mask of shape {tuple(index.shape)} does not fit {tuple(shape)} at dimension {dim}."
        )
    if index.is_floating_point():
        raise IndexError(f"An index must hold integers or booleans, got {index.dtype}.")
    return dim, index


def _indexed_dims(dim: int, index: Tensor) -> range:
    """Return the dimensions that an index consumes: one for integers, and as many as a mask has."""
    return range(dim, dim + (index.ndim if _is_mask(index) else 1))


def _route(tensor: MultiDeviceTensor, index: Tensor) -> Iterator[tuple[Tensor, Tensor, Tensor]]:
    """Yield each part, the entries of the flattened ``index`` that point into it, and their local indices."""
    size = tensor.shape[tensor.split_dim]
    index = gather(index, index.device).reshape(-1).long()
    if len(index):
        for extreme in torch.stack(index.aminmax()).tolist():
            wrap_index(extreme, size, "index")
    index = index % size  # The loop above has only checked the range. This wraps the negative indices.
    for span, part in located(tensor):
        entries = ((index >= span.start) & (index < span.stop)).nonzero()[:, 0]
        yield part, entries, (index[entries] - span.start).to(span.device)


def _read(tensor: MultiDeviceTensor, dim: int, index: Tensor) -> Any:
    """Return ``tensor[:, ..., :, index]`` with the index at ``dim``, or NotImplemented."""

    def take(part: Tensor, where: Tensor) -> Any:
        return torch.ops.aten.index(part, [*[None] * dim, where])

    split_dim = tensor.split_dim
    if split_dim not in _indexed_dims(dim, index):
        # Every part takes the whole index. Indexing may change the number of dimensions, so a split dimension
        # that follows the index is counted from the end.
        rows = [take(part, gather(index, part.device)) for part in tensor.parts]
        return join_results(rows, split_dim if split_dim < dim else split_dim - tensor.ndim)
    if not _is_mask(index):
        # Integers along the split dimension: each part fills in the entries that point into it.
        result = tensor.parts[0].new_empty(resized(tensor.shape, dim, index.numel()))
        for part, entries, local in _route(tensor, index):
            result.index_copy_(
                dim, entries.to(result.device), part.index_select(dim, local).to(result.device)
            )
        return result.view(tensor.shape[:dim] + index.shape + tensor.shape[dim + 1 :])
    if dim == split_dim:  # A mask that begins at the split dimension: each part takes its slice of the mask.
        return join_results([take(part, fetch(index, 0, span)) for span, part in located(tensor)], dim)
    # The mask begins before the split dimension. If it covers all dimensions, flatten both.
    return tensor.reshape(-1)[index.reshape(-1)] if index.ndim == tensor.ndim else NotImplemented


@rule("index")
def _index(call: OperatorCall) -> Any:
    if not isinstance(call["self"], MultiDeviceTensor):
        return _on_own_device(call)
    single = _single_index(call)
    return NotImplemented if single is None else _read(call["self"], *single)


def _positions(call: OperatorCall) -> Tensor:
    """Return the ``index`` argument of an ``index_*`` operator as a vector."""
    index: Tensor = call["index"]
    if index.ndim > 1 or index.dtype not in (torch.int32, torch.int64):
        raise IndexError(f"Expected a vector of integer indices, got {tuple(index.shape)} {index.dtype}.")
    return index.reshape(-1)


@rule("index_select")
def _index_select(call: OperatorCall) -> Any:
    tensor = call["self"]
    if not isinstance(tensor, MultiDeviceTensor):
        return _on_own_device(call)
    return _read(tensor, wrap_index(call["dim"], tensor.ndim), _positions(call))


@rule("masked_select")
def _masked_select(call: OperatorCall) -> Any:
    shape = broadcast_shape(call["self"].shape, call["mask"].shape)
    return call["self"].expand(shape)[call["mask"].expand(shape)]


@rule("nonzero")
def _nonzero(call: OperatorCall) -> Any:
    tensor = call["self"]
    if tensor.split_dim:
        return NotImplemented
    positions_by_part = []
    for span, part in located(tensor):
        positions = part.nonzero()
        positions[:, 0] += span.start
        positions_by_part.append(positions.to(tensor.device))
    return torch.cat(positions_by_part)


def _expanded(values: Tensor, shape: tuple[int, ...]) -> Tensor:
    """Broadcast ``values`` to ``shape``. A scalar stays a scalar, so that moving it is cheap."""
    return values.expand(shape) if values.ndim else values


def _write(call: OperatorCall, dim: int, index: Tensor, values: Tensor, accumulate: bool) -> Any:
    """Assign or add ``values`` at ``index`` along ``dim`` of the call's ``self``, or of a copy of it."""
    tensor = call["self"]
    if not call.operator.written:
        tensor = MultiDeviceTensor([part.clone() for part in tensor.parts], tensor.split_dim)
    values = unaliased(values, [tensor])
    index = unaliased(index, [tensor])
    split_dim = tensor.split_dim
    dims = _indexed_dims(dim, index)
    before = tensor.shape[:dim]
    after = tensor.shape[dims.stop :]

    def put(part: Tensor, where: Tensor, what: Tensor) -> None:
        torch.ops.aten.index_put_(part, [*[None] * dim, where], gather(what, part.device), accumulate)

    if _is_mask(index) and values.ndim == 0 and not accumulate:
        # One value for all elements under a mask.
        tensor.masked_fill_(index.bool().view(*index.shape, *[1] * len(after)), values)
    elif split_dim not in dims:
        # Every part takes the whole index, and its own slice of the values. `values_dim` is the split
        # dimension among those of the values, counted from the end.
        selected = [int(index.count_nonzero())] if _is_mask(index) else index.shape
        shape = (*before, *selected, *after)
        values = _expanded(values, shape)
        values_dim = split_dim - (len(shape) if split_dim < dim else tensor.ndim)
        for span, part in located(tensor):
            put(part, gather(index, span.device), fetch_broadcast(values, values_dim, span))
    elif not _is_mask(index):
        # Integers along the split dimension: each part gets the entries that point into it.
        values = gather(values, values.device).expand(before + index.shape + after)
        values = values.reshape(*before, index.numel(), *after)
        for part, entries, local in _route(tensor, index):
            put(part, local, values.index_select(dim, entries.to(values.device)))
    elif dim == split_dim:
        # A mask that begins at the split dimension: each part gets as many values as its slice selects.
        masks = [fetch(index, 0, span) for span in tensor.spans]
        counts = [int(mask.count_nonzero()) for mask in masks]
        pieces = values.expand(*before, sum(counts), *after).split_with_sizes(counts, dim)
        for part, mask, piece in zip(tensor.parts, masks, pieces, strict=True):
            put(part, mask, piece)
    else:
        return NotImplemented
    return tensor


@rule("index_put", "_index_put_impl")
def _index_put(call: OperatorCall) -> Any:
    if not isinstance(call["self"], MultiDeviceTensor):
        return _on_own_device(call)
    single = _single_index(call)
    return NotImplemented if single is None else _write(call, *single, call["values"], call["accumulate"])


def _values(call: OperatorCall, name: str) -> Any:
    """Return the tensor argument ``name``, or the scalar ``value`` of the overloads that fill."""
    return torch.as_tensor(call["value"], dtype=call["self"].dtype) if call[name] is None else call[name]


@rule("index_add", "index_copy", "index_fill")
def _index_update(call: OperatorCall) -> Any:
    tensor = call["self"]
    index = _positions(call)
    values = _values(call, "source")
    if not isinstance(tensor, MultiDeviceTensor):
        return _on_own_device(call)
    name = call.operator.name
    dim = wrap_index(call["dim"], tensor.ndim)
    if values.ndim and values.shape != (shape := resized(tensor.shape, dim, len(index))):
        raise MultiDeviceError(f"{name}: expected a source of shape {shape}, got {tuple(values.shape)}.")
    if call["alpha"] not in (None, 1):
        values = values * call["alpha"]
    return _write(call, dim, index, values, accumulate=name == "index_add")


@rule("gather", "scatter", "scatter_add")
def _gather_or_scatter(call: OperatorCall) -> Any:
    tensor = call["self"]
    index = call["index"]
    name = call.operator.name
    if not isinstance(tensor, MultiDeviceTensor):
        return _on_own_device(call)

    dim = wrap_index(call["dim"], tensor.ndim)
    split_dim = tensor.split_dim
    # Along another dimension, the spans are independent if all operands are as long in the split one.
    if dim != split_dim and all(t.size(split_dim) == tensor.size(split_dim) for t in call.tensors()):
        results = [call.map(partial(fetch, dim=split_dim, span=span)).run() for span in tensor.spans]
        return tensor if call.operator.written else join_results(results, split_dim)

    # For vectors, gather and scatter are plain indexing.
    if tensor.ndim != 1 or index.ndim != 1 or call["reduce"]:
        return NotImplemented
    if name == "gather":
        return _read(tensor, 0, index)
    values = _values(call, "src")
    if values.ndim:
        values = values.narrow(0, 0, len(index))
    return _write(call, 0, index, values, accumulate=name == "scatter_add")
