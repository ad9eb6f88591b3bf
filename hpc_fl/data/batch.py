"""The :class:`Batch` that training and evaluation consume, and its conversion from collated samples."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from copy import copy
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import pairwise
from typing import Any, Final, TypeAlias

import numpy as np
import torch
from torch import Tensor
from torch.utils import _pytree as pytree

from hpc_fl.core.forward import Labelled
from hpc_fl.data.masked import require_unmasked
from hpc_fl.errors import DataError

Inputs: TypeAlias = Tensor | tuple[Any, ...] | dict[str, Any]
"""A model's one argument, its positional arguments, or its keyword arguments."""

TARGET_KEYS: Final = ("labels", "label", "targets", "target", "y")
"""The keys under which a dictionary holds its targets, in order of preference."""
_SUM_TOLERANCE: Final = 0.01
"""Probabilities that were computed in bfloat16 add up to 1 only this closely."""
_UNDIVIDED: Final = "set parallel.microbatches=1 and training.accumulate=1"


class HostCopy:
    """The host's copy of a GPU tensor's values, which ``read`` returns without waiting for the GPU."""

    def __init__(self, tensor: Tensor, read: Callable[[], Tensor]) -> None:
        self._tensor = tensor
        self.read = read
        self._version = None if tensor.is_inference() else tensor._version

    def matches(self, tensor: Tensor) -> bool:
        """Return whether this is a copy of ``tensor``, and torch has counted no write to the tensor since."""
        return tensor is self._tensor and (tensor.is_inference() or tensor._version == self._version)


@dataclass(frozen=True, slots=True)
class Batch:
    """The samples of one step.

    Attributes:
        inputs: A tensor, a tuple of positional arguments or a dictionary of keyword arguments. Tuples and
            dictionaries may be nested, and may hold values that are not tensors. Objects with a method
            ``to``, such as PyG's batches of graphs, move between devices with the batch.
        targets: The targets (rows, ...) as int64 or float32. None if the model computes its loss from the
            inputs alone, or from targets of another form, with which the inputs are :class:`Labelled`.
        size: The number of samples.
        target_key: The key under which a collated dictionary held the targets. If a lone object was
            collated, this is its attribute with the targets, or "" if it has none.
        flat_targets: Whether floating-point targets were collated as (size,) and became (size, 1).
        host_copy: The source of :meth:`host_targets` for a batch on a GPU.
        had_float64: Whether a collated tensor was float64, and so may have been rounded.
    """

    inputs: Inputs
    targets: Tensor | None
    size: int
    target_key: str | None = None
    flat_targets: bool = False
    host_copy: HostCopy | None = field(default=None, repr=False, compare=False)
    had_float64: bool = field(default=False, repr=False, compare=False)

    def __len__(self) -> int:
        return self.size

    @property
    def rows(self) -> int:
        """The targets' rows. A sample may have several, as a graph has nodes, or share one with others."""
        return self.size if self.targets is None else len(self.targets)

    @property
    def has_objects(self) -> bool:
        """Whether the inputs hold an object with a method ``to``, whose tensors are not known."""
        return any(map(is_movable, pytree.tree_leaves(self.inputs)))

    def host_targets(self) -> Tensor:
        """Return the targets on the CPU. This waits for a GPU only if they were made or changed there."""
        assert self.targets is not None, "the batch has no targets"
        if self.host_copy is not None and self.host_copy.matches(self.targets):
            return self.host_copy.read()
        return self.targets.cpu()

    def with_host_targets(self, read: Callable[[], Tensor]) -> Batch:
        """Return the batch with ``read`` as the source of :meth:`host_targets`, if these are on a GPU."""
        if self.targets is None or self.targets.is_cpu:
            return self
        return replace(self, host_copy=HostCopy(self.targets, read))

    def as_collated(self) -> Any:
        """Return the tuple, the dictionary or the object that the user's functions get."""
        inputs, targets = self.inputs if isinstance(self.inputs, Labelled) else (self.inputs, self.targets)
        if type(self.inputs) is tuple and self.target_key is not None:  # a lone object, with its targets
            return self.inputs[0]
        if targets is None:
            return inputs
        targets = targets[:, 0] if self.flat_targets else targets
        if isinstance(inputs, dict) and self.target_key is not None:
            return {**inputs, self.target_key: targets}
        return (*inputs, targets) if isinstance(inputs, tuple) else (inputs, targets)

    def tensors(self) -> Iterator[Tensor]:
        """Yield every tensor of the inputs, and then the targets."""
        return _tensors((self.inputs, self.targets))

    def map(self, change: Callable[[Tensor], Tensor], move: Callable[[Any], Any] = copy) -> Batch:
        """Apply ``change`` to every tensor of the batch, and ``move`` to every object with ``to``."""
        inputs = _map(change, self.inputs, move)
        targets = _map(change, self.targets)
        return Batch(
            inputs, targets, self.size, self.target_key, self.flat_targets, had_float64=self.had_float64
        )

    def to(self, device: torch.device | str) -> Batch:
        """Return the batch on ``device``. A copy from pinned memory does not wait for the device."""
        to_gpu = torch.device(device).type == "cuda"
        return self.map(
            lambda tensor: tensor.to(device, non_blocking=to_gpu and tensor.is_cpu),
            partial(_moved, device=device),
        )

    def pin_memory(self) -> Batch:
        """Return the batch in page-locked host memory. torch's DataLoader calls this method."""
        return self.map(lambda tensor: tensor.pin_memory() if tensor.is_cpu else tensor)

    def split(self, parts: int) -> list[Batch]:
        """Divide the :attr:`rows` into at most ``parts`` micro-batches, sized as by ``Tensor.tensor_split``.

        Raises:
            DataError: If a tensor's first dimension does not count these rows.
        """
        parts = min(parts, self.rows)
        if parts <= 1:
            return [self]
        rows_per_part, remainder = divmod(self.rows, parts)
        # The first ``remainder`` parts have one more row.
        starts = [part * rows_per_part + min(part, remainder) for part in range(parts + 1)]
        return [replace(self, size=self.rows).narrow(start, stop) for start, stop in pairwise(starts)]

    def narrow(self, start: int, stop: int) -> Batch:
        """Return views of the samples from ``start`` up to ``stop``. See :meth:`split`."""
        rows = slice(start, min(stop, self.size))
        cut = partial(_narrow, size=self.size, rows=rows)
        part = Batch(
            cut(self.inputs), cut(self.targets), rows.stop - start, self.target_key, self.flat_targets
        )
        return part if self.host_copy is None else part.with_host_targets(lambda: self.host_targets()[rows])


def as_batch(
    collated: Any,
    size: int,
    target_key: str | None = None,
    *,
    float64: bool = False,
    float64_targets: bool = False,
) -> Batch:
    """Convert the result of a ``collate_fn`` to a batch.

    The last element of a tuple or list is the targets, and the others are the inputs. A mapping holds its
    targets under one of ``TARGET_KEYS`` or else under ``target_key``, or has none. A lone tensor has none.
    A lone object with a method ``to`` is the model's argument, with its targets in an attribute of such a
    name.

    Args:
        collated: The collated samples. NumPy arrays become tensors.
        size: The number of samples.
        target_key: A further key that may hold a mapping's targets.
        float64: Whether float64 inputs are kept. Otherwise they become float32.
        float64_targets: Whether float64 targets are kept. Training needs them as float32.

    Returns:
        The batch. Floating-point targets of shape (size,) become (size, 1), to match a model with one output.

    Raises:
        DataError: If ``collated`` has another form, or the targets are neither a tensor with rows
            nor a dictionary or list of such things as tensors and dictionaries.
    """
    if is_movable(collated) and not isinstance(collated, Mapping | tuple | list):
        batch = _of_object(collated, size, target_key)
    else:
        batch = _of_tensors(collated, size, target_key)
    if not any(tensor.dtype is torch.float64 for tensor in batch.tensors()):
        return batch
    inputs = batch.inputs if float64 else _map(_without_float64, batch.inputs)
    targets = batch.targets if float64_targets else _map(_without_float64, batch.targets)
    return replace(batch, inputs=inputs, targets=targets, had_float64=True)


def _of_tensors(collated: Any, size: int, target_key: str | None) -> Batch:
    """Separate a collated tuple, list, dictionary or tensor into inputs and targets; see :func:`as_batch`."""
    inputs = _as_tensors(collated)
    targets = None
    if isinstance(inputs, tuple | list) and inputs:
        # A sequence of one element has no targets. A lone tensor or dictionary needs no tuple around it.
        *arguments, targets = inputs if len(inputs) > 1 else (*inputs, None)
        alone = len(arguments) == 1 and isinstance(arguments[0], Tensor | dict)
        inputs = arguments[0] if alone else tuple(arguments)
    elif not isinstance(inputs, Tensor | dict):
        raise DataError(
            f"a batch is a {type(collated).__name__}: collate_fn must return a tuple (inputs, ..., targets), "
            "a dictionary, a tensor, or an object with a method to(device)"
        )

    matched_key = None
    if targets is None and isinstance(inputs, dict):
        matched_key = next((name for name in (*TARGET_KEYS, target_key) if name in inputs), None)
        targets = None if matched_key is None else inputs.pop(matched_key)
    if targets is None:
        return Batch(inputs, None, size)

    if _is_structured(targets, size):
        # tuple(zip(*samples)) gives tuples, which would not be divided by sample.
        if isinstance(inputs, tuple):
            inputs = tuple(_per_sample_list(argument, size) for argument in inputs)
        return Batch(Labelled(inputs, _per_sample_list(targets, size)), None, size, matched_key)
    converted = _as_targets(targets, size)
    return Batch(inputs, converted, size, matched_key, flat_targets=converted.dim() != targets.dim())


def _of_object(collated: Any, size: int, target_key: str | None) -> Batch:
    """Make a batch of a lone object, whose targets are the first fitting attribute, if it has one."""
    for name in filter(None, (*TARGET_KEYS, target_key)):
        if isinstance(targets := getattr(collated, name, None), Tensor) and not targets.is_complex():
            converted = _as_targets(targets, size)
            return Batch((collated,), converted, size, name, flat_targets=converted.dim() != targets.dim())
    return Batch((collated,), targets=None, size=size, target_key="")


def are_probabilities(targets: Tensor, dim: int) -> bool:
    """Return whether the targets are probability distributions over several classes along ``dim``."""
    if not targets.is_floating_point() or not targets.numel() or targets.shape[dim] < 2:
        return False
    return bool((targets >= 0).all() and ((targets.sum(dim) - 1).abs() < _SUM_TOLERANCE).all())


def is_movable(value: Any) -> bool:
    """Return whether a value is no tensor, but has a method ``to`` that moves it to a device."""
    return not isinstance(value, Tensor) and callable(getattr(type(value), "to", None))


def _moved(value: Any, device: torch.device | str) -> Any:
    """Call ``to`` on a copy: PyG moves in place, and a collate_fn may return the data set's own object."""
    value = copy(value)
    moved = value.to(device)
    return value if moved is None else moved


def _is_structured(targets: Any, size: int) -> bool:
    """Return whether targets are a dictionary, or a list that is more than a number or text per sample."""
    if isinstance(targets, tuple | list):
        holds_more = any(isinstance(item, Tensor | dict | list | tuple) for item in targets)
        return holds_more and (len(targets) == size or all(isinstance(item, Tensor) for item in targets))
    return isinstance(targets, dict)


def _per_sample_list(value: Any, size: int) -> Any:
    """Turn a plain tuple with one entry per sample into a list. Return any other value as it is."""
    return list(value) if type(value) is tuple and len(value) == size else value


def _as_targets(targets: Any, size: int) -> Tensor:
    if not isinstance(targets, Tensor) or not targets.dim():
        described = f"of shape {tuple(targets.shape)}" if isinstance(targets, Tensor) else f"{targets!r:.60}"
        raise DataError(
            f"the targets of a batch of {size} samples are {described}: they must be one tensor with at "
            "least one dimension, and come last in a tuple. Number the classes 0, 1, 2, ..."
        )
    if targets.is_complex():
        raise DataError(
            f"the targets are {targets.dtype}, and would lose their imaginary parts: let the data set and "
            "the model return torch.view_as_real(...)"
        )
    if not targets.is_floating_point():
        return targets.long()
    floats = targets if targets.dtype is torch.float64 else targets.float()
    return floats.unsqueeze(1) if floats.dim() == 1 else floats


def _as_tensors(value: Any) -> Any:
    """Convert arrays to tensors, and mappings such as BatchEncoding to dictionaries."""
    if isinstance(value, np.ndarray) and value.dtype.kind in "biufc":
        require_unmasked(value, "an array of collate_fn")
        # The array is copied only if it is not contiguous or not writable.
        return torch.from_numpy(np.require(value, requirements=["C", "W"]))
    if isinstance(value, Mapping):
        return {name: _as_tensors(item) for name, item in value.items()}
    return _rebuilt(value, map(_as_tensors, value)) if isinstance(value, tuple | list) else value


def _without_float64(tensor: Tensor) -> Tensor:
    return tensor.float() if tensor.dtype is torch.float64 else tensor


def _rebuilt(like: tuple[Any, ...] | list[Any], items: Iterator[Any]) -> Any:
    """Return a sequence of the type of ``like``. A named tuple, such as PackedSequence, keeps its type."""
    return type(like)(*items) if hasattr(like, "_fields") else type(like)(items)


def _map(
    change: Callable[[Tensor], Tensor], value: Any, move: Callable[[Any], Any] = lambda item: item
) -> Any:
    """Rebuild a nested value with ``change`` applied to its tensors, and ``move`` to objects with ``to``."""
    if isinstance(value, torch.nn.utils.rnn.PackedSequence):  # Its batch sizes must stay on the host.
        data, sizes, *orders = value
        return type(value)(change(data), sizes, *_map(change, orders))
    if isinstance(value, Tensor):
        return change(value)
    if isinstance(value, dict):
        return {name: _map(change, item, move) for name, item in value.items()}
    if isinstance(value, tuple | list):
        return _rebuilt(value, (_map(change, item, move) for item in value))
    return move(value) if is_movable(value) else value


def _tensors(value: Any) -> Iterator[Tensor]:
    if isinstance(value, Tensor):
        yield value
    elif isinstance(value, dict | tuple | list):
        for item in value.values() if isinstance(value, dict) else value:
            yield from _tensors(item)


def _narrow(value: Any, size: int, rows: slice) -> Any:
    """Select ``rows`` of every tensor, and of every list that has one entry per sample."""
    if isinstance(value, Tensor) and value.dim():
        if len(value) != size:
            raise DataError(
                f"a batch of {size} samples holds a tensor of shape {tuple(value.shape)}, so it cannot be "
                "divided into micro-batches: let collate_fn put the samples in the first dimension, or "
                f"{_UNDIVIDED}"
            )
        return value[rows]
    if isinstance(value, dict):
        return {name: _narrow(item, size, rows) for name, item in value.items()}
    if isinstance(value, list) and len(value) == size:
        return value[rows]
    if isinstance(value, tuple | list):
        return _rebuilt(value, (_narrow(item, size, rows) for item in value))
    if is_movable(value):
        raise DataError(
            f"a batch holds a {type(value).__name__}, which cannot be divided into micro-batches: "
            f"{_UNDIVIDED}"
        )
    return value
