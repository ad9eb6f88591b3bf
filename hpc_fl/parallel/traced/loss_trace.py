"""Record the operations of a loss function, without the module's outputs and without waiting for a GPU.

The outputs are *placeholders*: a single number, expanded to their shape. Whatever is computed from a
placeholder is another one, so the trace of a whole batch needs no memory for its logits. Operations on the
targets alone run as usual. The trace ends at the first operation that is not listed here.
"""

import inspect
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional
from torch.overrides import TorchFunctionMode
from torch.utils import _pytree as pytree


def _names(text: str) -> frozenset[str]:
    return frozenset(text.split())


CLASS_LOSSES: Final = _names("cross_entropy nll_loss")
LOSSES: Final = CLASS_LOSSES | _names(
    "binary_cross_entropy binary_cross_entropy_with_logits huber_loss kl_div l1_loss mse_loss "
    "poisson_nll_loss smooth_l1_loss soft_margin_loss"
)
CASTS: Final = _names("bfloat16 bool clone contiguous cuda detach double float half long to type_as")
POINTWISE: Final = _names(
    "__and__ __eq__ __invert__ __or__ __rsub__ abs add clamp div eq exp ge gt le log log1p log_sigmoid lt "
    "masked_fill maximum minimum mul ne neg pow sigmoid softplus sqrt square sub tanh where"
)
RESHAPES: Final = _names("flatten reshape reshape_as squeeze unsqueeze view view_as")
PERMUTATIONS: Final = _names("movedim permute transpose")
SOFTMAXES: Final = _names("log_softmax softmax")
REDUCTIONS: Final = _names("mean sum")
_VIEWS: Final = RESHAPES | PERMUTATIONS | {"__getitem__"}
_KNOWN: Final = LOSSES | CASTS | POINTWISE | _VIEWS | SOFTMAXES | REDUCTIONS | {"pad", "tensor"}
_IN_PLACE: Final = _names("add_ div_ mul_ sub_")
_METADATA: Final = _names("__len__ device dim dtype is_cuda is_floating_point ndim numel shape size")
_SIGNATURES: Final = {name: inspect.signature(getattr(functional, name)) for name in LOSSES}


class UnprovenError(Exception):
    """A loss function does something that is not known to treat each sample by itself."""


def require(condition: object) -> None:
    """Raise UnprovenError unless the condition holds."""
    if not condition:
        raise UnprovenError


@dataclass(frozen=True)
class Ref:
    """A tensor's place in :attr:`LossTrace.tensors`."""

    index: int


class Operation(NamedTuple):
    """A call, with a :class:`Ref` for each tensor. One of torch's losses has only ``keywords``."""

    name: str
    arguments: tuple[Any, ...]
    keywords: dict[str, Any]
    result: Ref


def placeholder(like: Tensor, shape: Sequence[int]) -> Tensor:
    """Return a tensor with the dtype and device of ``like`` that stores a single number."""
    return like.new_zeros(()).expand(tuple(shape))


def loss_arguments(name: str, arguments: Sequence[Any], keywords: Mapping[str, Any]) -> dict[str, Any]:
    """Return all arguments of a call of one of torch's losses by name."""
    bound = _SIGNATURES[name].bind(*arguments, **keywords)
    bound.apply_defaults()
    return dict(bound.arguments)


def dims_of(ndim: int, arguments: Sequence[Any], keywords: Mapping[str, Any]) -> set[int]:
    """Return the dimensions over which a call of ``sum``, ``mean`` or ``softmax`` acts."""
    require(keywords.keys() <= {"dim", "keepdim", "dtype", "_stacklevel"})
    dim = arguments[1] if len(arguments) > 1 else keywords.get("dim")
    dims = [dim] if isinstance(dim, int) else dim or range(ndim)
    return {axis % ndim for axis in dims}


class LossTrace(TorchFunctionMode):
    """The operations of ``loss(outputs, targets)``, where the outputs are placeholders.

    Attributes:
        tensors: The tensors of the outputs, those of the targets, and then all others as they appear.
        placeholders: The tensors that depend on the outputs.
        captured: The ``id`` of each tensor from outside the function, such as class weights.
        operations: The calls, in order.
        result: What the function returned.

    Raises:
        UnprovenError: If the function uses an operation that is not listed.
    """

    def __init__(self, loss: Callable[[Any, Any], Tensor], outputs: Any, targets: Any) -> None:
        super().__init__()
        self.tensors: list[Tensor] = []
        self.captured: list[int] = []
        self.operations: list[Operation] = []
        self._refs: dict[int, Ref] = {}
        self._unfinished = 0  # The function may catch the error that should end the trace.
        self.placeholders = set(map(self._add, _tensors(outputs)))
        targets = pytree.tree_map_only(Tensor, Tensor.detach, targets)
        for target in _tensors(targets):
            self._add(target)
        with self:
            result = loss(outputs, targets)
        require(not self._unfinished)
        self.result = self._ref(result)

    def _add(self, tensor: Tensor) -> Ref:
        self._refs[id(tensor)] = ref = Ref(len(self.tensors))
        self.tensors.append(tensor)
        return ref

    def _ref(self, tensor: Tensor) -> Ref:
        if id(tensor) not in self._refs:
            self.captured.append(id(tensor))
            self._add(tensor)
        return self._refs[id(tensor)]

    def __torch_function__(
        self, func: Any, types: object, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        # Reading a property, such as x.shape, arrives as a call of its descriptor's __get__.
        name = func.__self__.__name__ if func.__name__ == "__get__" else func.__name__
        if name in _METADATA:
            return func(*args, **kwargs or {})
        self._unfinished += 1
        result = self._record(name, func, tuple(args), dict(kwargs or {}))
        self._unfinished -= 1
        return result

    def _record(self, name: str, func: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Tensor:
        """Append the call to ``operations`` and return its result, a placeholder if an operand is one."""
        # Only a scalar placeholder may be changed in place, as in `loss /= steps`.
        in_place = name in _IN_PLACE and not args[0].dim() and self._ref(args[0]) in self.placeholders
        if in_place:
            name = name.removesuffix("_")
        # Gradients are off inside an autograd.Function, whose backward pass could do anything.
        require(name in _KNOWN and "out" not in kwargs and torch.is_grad_enabled())
        if name in LOSSES:
            require(func is getattr(functional, name))
            args, kwargs = (), loss_arguments(name, args, kwargs)

        # In x.type_as(y) or x.view_as(y), the result does not depend on the values of y.
        operands = [args[0]] if name in CASTS or name in RESHAPES else _tensors((args, kwargs))
        require(name != "__getitem__" or len(operands) == 1)
        arguments, keywords = pytree.tree_map_only(Tensor, self._ref, (args, kwargs))
        is_placeholder = any(self._ref(operand) in self.placeholders for operand in operands)
        if in_place:
            result: Tensor = args[0]
        elif is_placeholder and name not in _VIEWS:
            result = _placeholder_result(name, func, args, kwargs, operands)
        else:
            result = func(*args, **kwargs)
        if not in_place and id(result) in self._refs and id(result) not in self.captured:
            result = result.detach()  # Whether contiguous() returns a new tensor depends on the batch size.

        self.operations.append(Operation(name, arguments, keywords, self._add(result)))
        if is_placeholder:
            self.placeholders.add(self._ref(result))
        return result


def _tensors(values: Any) -> list[Tensor]:
    return [leaf for leaf in pytree.tree_leaves(values) if isinstance(leaf, Tensor)]


def _placeholder_result(
    name: str, func: Any, args: tuple[Any, ...], kwargs: dict[str, Any], operands: Sequence[Tensor]
) -> Tensor:
    """Return a placeholder with the shape that the call's result would have."""
    require(name not in ("pad", "tensor"))
    first = operands[0]
    if name in LOSSES:
        # A loss over classes removes dimension 1, which holds the classes.
        unreduced_shape = (first.select(1, 0) if name in CLASS_LOSSES else first).shape
        return placeholder(first, unreduced_shape if kwargs["reduction"] == "none" else ())

    # Run the call on the first element of each tensor, and expand the result.
    corners, keywords = pytree.tree_map_only(
        Tensor, lambda tensor: tensor[(slice(1),) * tensor.dim()], (args, kwargs)
    )
    corner: Tensor = func(*corners, **keywords)
    if name not in REDUCTIONS:
        return corner.expand(np.broadcast_shapes(*(operand.shape for operand in operands)))
    dims = dims_of(first.dim(), args, kwargs)
    keepdim = corner.dim() == first.dim()
    return corner.expand(
        [1 if dim in dims else size for dim, size in enumerate(first.shape) if keepdim or dim not in dims]
    )
