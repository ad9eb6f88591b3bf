"""Gives the batches of a user's function the dtype of the model."""

from collections.abc import Iterable, Iterator, Mapping
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils import _pytree as pytree

from hpc_fl.data.batch import TARGET_KEYS


def in_dtype_of(module: nn.Module, batches: Iterable[Any]) -> Iterator[Any]:
    """Yield the batches with their floats in the module's dtype, or as they are if it has several dtypes.

    Targets that this would round stay as they are, because 16 bits would blur a regression's values.
    """
    dtypes = {parameter.dtype for parameter in module.parameters() if parameter.is_floating_point()}
    if len(dtypes) != 1:
        yield from batches
        return
    dtype = dtypes.pop()
    for batch in batches:
        targets = pytree.tree_leaves(_targets_of(batch))  # A detector's boxes are in a list of dictionaries.
        yield pytree.tree_map_only(Tensor, partial(_cast, dtype=dtype, targets=targets), batch)


def _targets_of(batch: object) -> list[object]:
    if isinstance(batch, Mapping):
        return [batch[key] for key in TARGET_KEYS if key in batch]
    # A target need not be last, as in (x, y, weight). An input that is not cast fails loudly, as in torch.
    return list(batch[1:]) if isinstance(batch, tuple | list) else []


def _cast(tensor: Tensor, dtype: torch.dtype, targets: list[object]) -> Tensor:
    if not tensor.is_floating_point() or tensor.dtype == dtype:
        return tensor
    cast = tensor.to(dtype)
    is_target = any(tensor is target for target in targets)
    may_round = dtype.itemsize <= tensor.element_size()
    return tensor if is_target and may_round and not torch.equal(cast.to(tensor.dtype), tensor) else cast
