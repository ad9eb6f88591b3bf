"""The tensor subclass, and access to its parts."""

from __future__ import annotations

from collections.abc import Sequence
from copy import deepcopy
from itertools import accumulate
from math import prod
from typing import Any, NamedTuple, NoReturn

import torch
from torch import Tensor, nn

from hpc_fl.core.multidevice.dispatch import MultiDeviceError, dispatch
from hpc_fl.errors import listed


class DeviceSpan(NamedTuple):
    """The positions ``start:stop`` of the split dimension, which are stored on ``device``."""

    start: int
    stop: int
    device: torch.device

    @property
    def length(self) -> int:
        """The number of positions."""
        return self.stop - self.start


class MultiDeviceTensor(Tensor):
    """A tensor with the value of ``torch.cat(parts, dim)`` whose parts stay on their own devices.

    ``device`` is the device of the first part, and ``to(self.device)`` moves nothing. Moving the tensor to
    another device gathers it there. A view within one part is a plain tensor on the device of that part.
    Never assign it to the ``data`` of a plain tensor: torch does not check that, and the next read crashes.

    Args:
        parts: Plain tensors of one dtype whose shapes differ only in ``dim``. They are aliased, not copied.
        dim: The split dimension.
        strides: The strides to report. A view passes those that it would have without the split, so that
            ``reshape`` and ``contiguous`` copy in the same cases.

    Raises:
        ValueError: If the parts cannot be concatenated along ``dim``.
    """

    parts: tuple[Tensor, ...]
    spans: tuple[DeviceSpan, ...]
    split_dim: int

    def __new__(
        cls, parts: Sequence[Tensor], dim: int = -1, strides: Sequence[int] | None = None
    ) -> MultiDeviceTensor:
        dim = _check_parts(parts, dim)
        parts = [part for part in parts if part.shape[dim]] or parts[:1]  # An empty tensor keeps one part.
        bounds = [0, *accumulate(part.shape[dim] for part in parts)]
        first = parts[0]
        shape = resized(first.shape, dim, bounds[-1])
        if strides is None and not all(part.is_contiguous() for part in parts):
            # Strides with gaps in every dimension make contiguous() and reshape() copy.
            strides = [2 * prod(size + 1 for size in shape[d + 1 :]) for d in range(len(shape))]

        # A view of a normal tensor must be a normal tensor, even in inference mode.
        with torch._C._InferenceMode(first.is_inference()):
            self = Tensor._make_wrapper_subclass(cls, shape, strides, dtype=first.dtype, device=first.device)
        torch._C._set_throw_on_mutable_data_ptr(self)
        self.parts = tuple(part.detach() if part.requires_grad else part for part in parts)
        self.spans = tuple(DeviceSpan(bounds[i], bounds[i + 1], part.device) for i, part in enumerate(parts))
        self.split_dim = dim
        return self

    def __init__(self, parts: Sequence[Tensor], dim: int = -1, strides: Sequence[int] | None = None) -> None:
        """Accept the arguments of ``__new__``, which builds the tensor."""

    @classmethod
    def __torch_dispatch__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:  # type: ignore[override]
        return dispatch(cls, func, args, kwargs or {})

    @property
    def data(self) -> Tensor:
        """A detached alias. Assigning another split tensor makes this tensor an alias of that one."""
        return self.detach()

    @data.setter
    def data(self, value: Tensor) -> None:
        if len(self.parts) == 1 and not isinstance(value, MultiDeviceTensor):
            value = MultiDeviceTensor([value])
        if not isinstance(value, MultiDeviceTensor):
            raise MultiDeviceError(f"Cannot assign a plain tensor to the data of {self!r}. Use copy_().")
        # Call torch's own setter, which this property hides.
        vars(torch._C.TensorBase)["data"].__set__(self, value)
        self.parts = value.parts
        self.spans = value.spans
        self.split_dim = value.split_dim

    def cpu(self, memory_format: torch.memory_format = torch.preserve_format) -> Tensor:
        """Return a plain copy in host memory."""
        return gather(self, torch.device("cpu")).to(memory_format=memory_format)

    def tolist(self) -> Any:
        """Return the elements as nested lists."""
        return self.cpu().tolist()

    def numpy(self, *, force: bool = False) -> Any:
        """Return a copy as an array if ``force`` is true, and raise otherwise, as a CUDA tensor does."""
        return self.cpu().numpy() if force else self._refuse_memory_access()

    def _refuse_memory_access(self, *args: Any, **kwargs: Any) -> NoReturn:
        raise MultiDeviceError(
            f"{self!r} has no single address, storage or array view. Use each of "
            "hpc_fl.core.multidevice.parts_of(tensor), or the copy that tensor.cpu() returns."
        )

    data_ptr = untyped_storage = __dlpack__ = _refuse_memory_access
    __cuda_array_interface__ = property(_refuse_memory_access)

    def __deepcopy__(self, memo: dict[int, Any]) -> Tensor:
        if isinstance(self, nn.Parameter):
            return nn.Parameter(self.detach().clone(), self.requires_grad)
        copy = MultiDeviceTensor(deepcopy(self.parts, memo), self.split_dim, self.stride())
        copy.grad = deepcopy(self.grad, memo)
        return copy.requires_grad_(self.requires_grad)

    def __reduce_ex__(self, protocol: Any) -> Any:
        if isinstance(self, nn.Parameter):
            return nn.Parameter, (self.detach(), self.requires_grad)
        return MultiDeviceTensor, (self.parts, self.split_dim, self.stride())

    def __repr__(self, *, tensor_contents: Any = None) -> str:  # type: ignore[override]
        spans = listed(f"{span.start}:{span.stop} on {span.device}" for span in self.spans)
        return f"MultiDeviceTensor({tuple(self.shape)}, {self.dtype}, dim {self.split_dim}: {spans})"


def _check_parts(parts: Sequence[Tensor], dim: int) -> int:
    """Validate the parts and return ``dim`` as a non-negative number."""
    if parts and all(-p.ndim <= dim < p.ndim and not isinstance(p, MultiDeviceTensor) for p in parts):
        dim %= parts[0].ndim
        if len({(p.dtype, p.ndim, resized(p.shape, dim, 0)) for p in parts}) == 1:
            return dim
    described = listed(f"{type(p).__name__} {tuple(p.shape)} {p.dtype}" for p in parts) or "none"
    raise ValueError(
        f"Expected plain tensors of one dtype that differ only in dimension {dim}, got {described}."
    )


def parts_of(tensor: Tensor) -> list[Tensor]:
    """Return the plain views that make up ``tensor``, in order, or ``[tensor]`` if it is plain."""
    return list(tensor.parts) if isinstance(tensor, MultiDeviceTensor) else [tensor]


def from_parts(parts: Sequence[Tensor], dim: int = -1, strides: Sequence[int] | None = None) -> Tensor:
    """Join plain tensors without copying them. The arguments are those of :class:`MultiDeviceTensor`.

    Returns:
        The only non-empty part if there is just one, and a :class:`MultiDeviceTensor` otherwise.
    """
    filled = [part for part in parts if part.shape[dim]] or parts[:1]
    return filled[0] if len(filled) == 1 else MultiDeviceTensor(filled, dim, strides)


def join_results(results: Sequence[Any], dim: int) -> Any:
    """Join an operator's newly allocated results for each span: tensors, or sequences of tensors."""
    if isinstance(results[0], Tensor):
        return from_parts([result.contiguous() for result in results], dim)
    return type(results[0])(join_results(column, dim) for column in zip(*results, strict=True))


def located(tensor: MultiDeviceTensor) -> list[tuple[DeviceSpan, Tensor]]:
    """Return each part with its span."""
    return list(zip(tensor.spans, tensor.parts, strict=True))


def resized(shape: Sequence[int], dim: int, size: int) -> tuple[int, ...]:
    """Return ``shape`` with ``size`` in the non-negative dimension ``dim``."""
    return (*shape[:dim], size, *shape[dim + 1 :])


def gather(tensor: Tensor, device: torch.device) -> Tensor:
    """Return ``tensor`` as a plain tensor on ``device``, copying only if necessary."""
    if not isinstance(tensor, MultiDeviceTensor):
        return tensor.to(device)
    whole = torch.empty(tensor.shape, dtype=tensor.dtype, device=device)
    for span, part in located(tensor):
        whole.narrow(tensor.split_dim, span.start, span.length).copy_(part)
    return whole


def section(tensor: Tensor, dim: int, span: DeviceSpan) -> Tensor:
    """Return a view of the positions of ``span`` along ``dim``, wherever they are stored."""
    if (
        isinstance(tensor, MultiDeviceTensor)
        and dim % tensor.ndim == tensor.split_dim
        and span in tensor.spans
    ):
        return tensor.parts[tensor.spans.index(span)]
    return tensor.narrow(dim, span.start, span.length)


def fetch(tensor: Tensor, dim: int, span: DeviceSpan) -> Tensor:
    """Return the positions of ``span`` along ``dim`` as a plain tensor on the span's device."""
    return gather(section(tensor, dim, span), span.device)


def fetch_broadcast(tensor: Tensor, dim: int, span: DeviceSpan) -> Tensor:
    """Like :func:`fetch`, for an operand that may be broadcast along the negative dimension ``dim``."""
    if tensor.ndim >= -dim and tensor.shape[dim] != 1:
        return fetch(tensor, dim, span)
    return tensor if tensor.ndim == 0 and tensor.is_cpu else gather(tensor, span.device)


def wrap_index(index: int, size: int, what: str = "dimension") -> int:
    """Return a possibly negative index or dimension as a non-negative one, or raise IndexError."""
    if not -size <= index < size:
        raise IndexError(f"{what} {index} is out of range: expected {-size} to {size - 1}.")
    return index % size
