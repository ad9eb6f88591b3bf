"""A tensor that holds no data and recomputes its value for each operation."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from copy import deepcopy
from typing import Any, ClassVar, Final

import torch
from torch import Tensor, UntypedStorage, nn
from torch.nn.parameter import is_lazy

from hpc_fl.models.deferred.graph import Geometry, evaluate
from hpc_fl.models.deferred.operators import Operator
from hpc_fl.models.deferred.storage import DeferredStorage, Loan

DATA: Final[Any] = vars(torch._C.TensorBase)["data"]
"""The descriptor of ``Tensor.data``."""
_PLAIN_CLASS: Final = "_hpc_fl_plain_class"
"""The attribute in which a deferred parameter remembers a subclass of ``nn.Parameter`` that it was."""


@contextmanager
def unrecorded() -> Iterator[None]:
    """Run operations on plain tensors directly, without autocast, recording or any other mode."""
    guards: Any = torch._C
    with guards._DisableTorchDispatch(), guards.DisableTorchFunction(), guards._DisableAutocast():
        yield


def _exposing(name: str) -> Callable[..., Any]:
    """Return an override for a method of Tensor that hands out the tensor's memory."""

    def method(self: DeferredTensor, *args: Any, **kwargs: Any) -> Any:
        with unrecorded():
            return getattr(self.expose().requires_grad_(self.requires_grad), name)(*args, **kwargs)

    return method


class DeferredTensor(Tensor):
    """A tensor with a shape, a dtype and a device, whose data exists only during an operation.

    Views and casts are deferred too, and in-place operations are recorded. Every other operation returns
    plain tensors. Assigning a plain tensor to ``data`` turns the object into an ordinary tensor or parameter.
    """

    deferred_storage: DeferredStorage
    handler: ClassVar[Callable[..., Any]]
    """Applies an operator; set by the dispatch module, which builds on this class."""

    __torch_function__: ClassVar[Any] = torch._C._disabled_torch_function_impl

    @staticmethod
    def over(storage: DeferredStorage, geometry: Geometry) -> DeferredTensor:
        """Return a view of ``storage``."""
        tensor = _without_memory(geometry, storage.device)
        tensor.deferred_storage = storage
        _join_loan(tensor)
        return tensor

    @classmethod
    def __torch_dispatch__(  # type: ignore[override]
        cls, func: Operator, types: object, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        return cls.handler(func, args, kwargs)

    @property
    def data(self) -> Tensor:
        detached: Tensor = DATA.__get__(self)
        return detached

    @data.setter
    def data(self, value: Tensor) -> None:
        assign_data(self, value)

    def expose(self) -> Tensor:
        """Return a plain tensor that shares this tensor's data, which stays in memory from now on."""
        with unrecorded():
            return Geometry.of(self).view(self.deferred_storage.expose())

    numpy = _exposing("numpy")
    share_memory_ = _exposing("share_memory_")
    __dlpack__ = _exposing("__dlpack__")

    def data_ptr(self) -> int:
        """Return 0 without memory, also at an offset. cuDNN would move weights with distinct addresses."""
        if (lend := self.deferred_storage.lend) is not None:
            lend(self)
        address = super().data_ptr()
        return 0 if address == self.storage_offset() * self.itemsize else address

    def tolist(self) -> Any:
        with unrecorded():
            return materialize(self).tolist()

    def __reduce_ex__(self, protocol: Any) -> Any:
        plain = self.expose().requires_grad_(self.requires_grad)
        restored: Any = nn.Parameter(plain, self.requires_grad) if isinstance(self, nn.Parameter) else plain
        return restored.__reduce_ex__(protocol)

    def __deepcopy__(self, memo: dict[int, Any]) -> Tensor:
        source = self.deferred_storage
        with unrecorded():
            storage = DeferredStorage(source.snapshot(), source.nbytes, source.device, source.residents)
        if isinstance(self, nn.Parameter):  # torch copies neither a parameter's aliasing nor its attributes.
            parameter = nn.Parameter(self.over(storage, Geometry.of(self)), self.requires_grad)
            if _PLAIN_CLASS in vars(self):  # A subclass needs its attributes.
                memo[id(self)] = parameter
                vars(parameter).update(deepcopy(own_attributes(self), memo))
            return parameter
        copied = self.over(memo.setdefault(id(source), storage), Geometry.of(self))
        vars(copied).update(deepcopy(vars(self), memo))
        return copied.requires_grad_(self.requires_grad)

    def __repr__(self, *, tensor_contents: Any = None) -> str:  # type: ignore[override]
        return f"DeferredTensor(shape={tuple(self.shape)}, dtype={self.dtype}, device={self.device})"


def _without_memory(geometry: Geometry, device: torch.device) -> DeferredTensor:
    dtype, offset, shape, stride = geometry
    return Tensor._make_wrapper_subclass(DeferredTensor, shape, stride, offset, dtype=dtype, device=device)


@contextmanager
def _repointing(tensor: Tensor) -> Iterator[None]:
    """Let the block make a tensor whose memory ``tensor`` can take, whichever transform is running."""
    guards: Any = torch._C
    with torch.inference_mode(tensor.is_inference()), unrecorded(), guards._DisableFuncTorch():
        yield


def begin_loan(tensor: DeferredTensor) -> None:
    """Give ``tensor`` memory until :func:`end_loan`, and also the views and casts that are made meanwhile."""
    storage = tensor.deferred_storage
    if storage.loan is None:
        with _repointing(tensor):
            storage.loan = Loan(storage.load(read_only=True))
    _join_loan(tensor)


def renew_loan(storage: DeferredStorage, data: UntypedStorage) -> None:
    """Point the tensors of a storage's loan, if it has one, to the contents that a write has produced."""
    if (loan := storage.loan) is not None:
        storage.loan = Loan(data, casts=loan.casts)
        for tensor in _borrowers(loan, storage):
            _join_loan(tensor)


def end_loan(storage: DeferredStorage) -> None:
    """Take back the memory of a storage's tensors, if they have any."""
    if (loan := storage.loan) is None:
        return
    storage.loan = None
    for tensor in _borrowers(loan, storage):
        with _repointing(tensor):
            DATA.__set__(tensor, _without_memory(Geometry.of(tensor), storage.device))
    for cast in loan.casts:
        end_loan(cast)


def _join_loan(tensor: DeferredTensor) -> None:
    loan = tensor.deferred_storage.loan
    if loan is not None and id(tensor) not in loan.tensors:
        loan.tensors[id(tensor)] = tensor
        with _repointing(tensor):
            DATA.__set__(tensor, Geometry.of(tensor).view(loan.data))


def _borrowers(loan: Loan, storage: DeferredStorage) -> list[DeferredTensor]:
    """Return the loan's tensors, without those that have been assigned other data since."""
    deferred = [tensor for tensor in loan.tensors.values() if isinstance(tensor, DeferredTensor)]
    return [tensor for tensor in deferred if tensor.deferred_storage is storage]


def assign_data(tensor: Tensor, value: Tensor) -> None:
    """Implement ``tensor.data = value`` where either side is deferred.

    The Python object keeps its identity, attributes and hooks, so ties and other references stay valid. A
    subclass of ``nn.Parameter`` gets its class back with its data.
    """
    if isinstance(tensor, DeferredTensor) and isinstance(value, DeferredTensor):
        with unrecorded():
            DATA.__set__(tensor, value)
        tensor.deferred_storage = value.deferred_storage
        _join_loan(tensor)
        return

    # The tensor changes between plain and deferred. Build the tensor that it should become, and swap the
    # two objects' implementations, classes and attributes.
    is_parameter = isinstance(tensor, nn.Parameter)
    trainable = tensor.requires_grad
    other = nn.Parameter(value.data, trainable) if is_parameter else value.data.requires_grad_(trainable)
    attributes = own_attributes(tensor)
    if not isinstance(value, DeferredTensor):
        other.__class__ = attributes.pop(_PLAIN_CLASS, type(other))
    elif is_parameter and type(tensor) is not nn.Parameter and not is_lazy(tensor):
        attributes[_PLAIN_CLASS] = type(tensor)

    # torch.utils.swap_tensors rejects weakly referenced tensors, such as the weights of nn.LSTM.
    torch._C._swap_tensor_impl(tensor, other)
    tensor.__class__, other.__class__ = other.__class__, tensor.__class__
    tensor.__dict__, other.__dict__ = attributes | vars(other), vars(tensor)
    for name in ("_backward_hooks", "_post_accumulate_grad_hooks"):
        if hooks := getattr(tensor, name):
            setattr(tensor, name, hooks)  # The setter registers the hooks with the new implementation.
    if isinstance(tensor, DeferredTensor):
        _join_loan(tensor)


def own_attributes(tensor: Tensor) -> dict[str, Any]:
    """Return the attributes that a tensor keeps whether it is deferred or not."""
    return {key: item for key, item in vars(tensor).items() if key not in ("deferred_storage", "_is_param")}


def plain_class(tensor: Tensor) -> type[Tensor]:
    """Return a tensor's class, or the subclass of ``nn.Parameter`` that it had before it was deferred."""
    remembered: type[Tensor] = vars(tensor).get(_PLAIN_CLASS, type(tensor))
    return remembered


def materialize(tensor: Tensor) -> Tensor:
    """Compute the value of a deferred tensor, without using the global random generators.

    Args:
        tensor: Any tensor.

    Returns:
        A new plain CPU tensor, or ``tensor.detach()`` if the tensor is not deferred.

    Raises:
        ModelError: If the file that the tensor was loaded from has been modified since.
    """
    if not isinstance(tensor, DeferredTensor):
        return tensor.detach()
    with unrecorded():
        residents = tensor.deferred_storage.residents
        # A copy, because another thread may drop residents meanwhile.
        known = {} if residents is None else residents.loaded.copy()
        storage = evaluate(tensor.deferred_storage.snapshot(copy=False), known)
        return Geometry.of(tensor).view(storage).to("cpu", copy=tensor.nbytes < storage.nbytes())
