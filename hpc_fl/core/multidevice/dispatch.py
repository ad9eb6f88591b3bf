"""Route each ATen operator to its device-local rule, or to the host if it has none.

A rule is a function that computes an operator on a tensor that is split across devices, part by part.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from typing import Any, Final

import torch
from torch import Tensor

from hpc_fl.errors import HpcFlError

POINTWISE: Final = "<pointwise>"
FOREACH: Final = "<foreach>"
_COMPOSITE: Final = torch._C.DispatchKey.CompositeImplicitAutograd


class MultiDeviceError(HpcFlError, RuntimeError):
    """An operation is impossible on a tensor that is split across devices."""


class HostFallbackWarning(UserWarning):
    """An operation on a split tensor was computed in host memory, which is correct but slow."""


class Operator:
    """An ATen overload and its schema. In-place variants share the ``name`` of the functional operator."""

    def __init__(self, overload: Any) -> None:
        schema = overload._schema
        self.overload = overload
        self.name: str = schema.name.removeprefix("aten::")
        if not self.name.endswith("__"):
            self.name = self.name.removesuffix("_")
        self.parameters = [arg.name for arg in schema.arguments]
        self.defaults = {arg.name: arg.default_value for arg in schema.arguments if arg.has_default_value()}
        self.written = [arg.name for arg in schema.arguments if arg.alias_info and arg.alias_info.is_write]
        self.outs = [arg.name for arg in schema.arguments if arg.is_out]
        self.returns_written = any(
            result.alias_info and result.alias_info.is_write for result in schema.returns
        )
        self.changes_view = overload.is_view or torch.Tag.inplace_view in overload.tags
        self.composite = torch._C._dispatch_has_kernel(overload.name()) and (
            torch._C._dispatch_has_kernel_for_dispatch_key(overload.name(), _COMPOSITE)
        )
        self.rule = _RULES.get(self.name) or self._family_rule()

    @property
    def functional(self) -> Any:
        """The overloads of this operator that are not in-place."""
        return getattr(torch.ops.aten, self.name, None)

    def _family_rule(self) -> Rule | None:
        """Return the generic rule of a pointwise operator or of its ``_foreach_`` form, or else None."""
        if self.name.startswith("_foreach_"):
            base = getattr(torch.ops.aten, self.name.removeprefix("_foreach_"), None)
            return _RULES[FOREACH] if _is_pointwise(base) else None
        return _RULES[POINTWISE] if _is_pointwise(self.functional) else None


def _is_pointwise(packet: Any) -> bool:
    return packet is not None and any(torch.Tag.pointwise in getattr(packet, name).tags for name in packet)


@dataclass(frozen=True, slots=True)
class OperatorCall:
    """One call of an operator, with its arguments by name."""

    operator: Operator
    arguments: Mapping[str, Any]

    def __getitem__(self, name: str) -> Any:
        """Return an argument, its default, or None if this overload has no such parameter."""
        return self.arguments.get(name, self.operator.defaults.get(name))

    def run(self, /, **replaced: Any) -> Any:
        """Call the operator with some arguments replaced."""
        return self.operator.overload(**{**self.arguments, **replaced})

    def replace(self, /, **replaced: Any) -> OperatorCall:
        """Return this call with some arguments replaced."""
        return OperatorCall(self.operator, {**self.arguments, **replaced})

    def tensors(self, names: Iterable[str] | None = None) -> list[Tensor]:
        """Return the tensors among the named arguments (by default all), including those in lists."""
        values = self.arguments.values() if names is None else map(self.__getitem__, names)
        return [item for value in values for item in _items(value) if isinstance(item, Tensor)]

    def map(self, convert: Callable[[Tensor], Tensor]) -> OperatorCall:
        """Return this call with ``convert`` applied to each tensor argument."""
        return OperatorCall(
            self.operator, {name: _map(convert, value) for name, value in self.arguments.items()}
        )


Rule = Callable[[OperatorCall], Any]
"""Computes a call on the devices, or returns NotImplemented before it has written anything."""

_RULES: Final[dict[str, Rule]] = {}
_operator: Final = cache(Operator)


def rule[R: Rule](*names: str) -> Callable[[R], R]:
    """Register a rule for operators, including their in-place and ``out=`` variants."""

    def register(function: R) -> R:
        _RULES.update(dict.fromkeys(names, function))
        return function

    return register


def dispatch(split_type: type[Tensor], overload: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
    """Compute an operator of which at least one argument is an instance of ``split_type``."""
    operator = _operator(overload)
    if operator.composite:  # torch decomposes it into other operators, each of which comes back here.
        return overload._op_dk(_COMPOSITE, *args, **kwargs)

    call = OperatorCall(operator, {**dict(zip(operator.parameters, args, strict=False)), **kwargs})
    result: Any = NotImplemented
    # Only the pointwise rule handles out= itself. Without a result, out= variants go through the functional
    # operator, and all others through the host.
    if operator.rule and (not operator.outs or operator.rule is _RULES[POINTWISE]):
        result = operator.rule(call)
    if result is NotImplemented and operator.outs:
        _compute_then_copy(call)
    elif result is NotImplemented:
        result = _compute_on_host(call, split_type)

    if operator.returns_written:  # In-place and out= variants return the very tensors that they wrote.
        written = call.tensors(operator.written)
        return written[0] if len(written) == 1 else tuple(written)
    return result


def _compute_then_copy(call: OperatorCall) -> None:
    """Compute an ``out=`` variant through the functional operator."""
    operator = call.operator
    outs = call.tensors(operator.outs)
    inputs = {name: value for name, value in call.arguments.items() if name not in operator.outs}
    if "dtype" in operator.parameters and call["dtype"] is None:
        inputs["dtype"] = outs[0].dtype
    elif not call.tensors(inputs):  # a factory such as torch.randn(n, out=x)
        inputs |= {"dtype": outs[0].dtype, "device": outs[0].device}
    for out, result in zip(outs, _items(operator.functional(**inputs)), strict=True):
        if not torch.can_cast(result.dtype, out.dtype):
            raise MultiDeviceError(f"{operator.name}: cannot write a {result.dtype} result to {out.dtype}.")
        if out.shape != result.shape:
            out.resize_(result.shape)
        out.copy_(result)


def _compute_on_host(call: OperatorCall, split_type: type[Tensor]) -> Any:
    """Run a call on host copies with a warning, and copy what it writes or returns back to the devices."""
    operator = call.operator
    split = next(tensor for tensor in call.tensors() if isinstance(tensor, split_type))
    if operator.changes_view:
        raise MultiDeviceError(
            f"{operator.name} cannot make this view of {split!r}, because the elements are on several "
            "devices. Apply it to each of parts_of(tensor), or to the copy that tensor.cpu() returns."
        )
    warnings.warn(
        f"{operator.overload} has no device-local rule for these arguments, so the tensor that is split "
        "across devices is copied to the host and back. Work on parts_of(tensor) to avoid the copies.",
        HostFallbackWarning,
        stacklevel=4,
    )

    on_host = call.map(lambda tensor: tensor.cpu())
    results = on_host.run()
    for target, value in zip(call.tensors(operator.written), on_host.tensors(operator.written), strict=True):
        target.copy_(value)

    def to_devices(result: Tensor) -> Tensor:
        return split.new_empty(result.shape, dtype=result.dtype).copy_(result)

    return None if operator.returns_written else _map(to_devices, results)


def _items(value: Any) -> Sequence[Any]:
    return value if isinstance(value, list | tuple) else (value,)


def _map(convert: Callable[[Tensor], Tensor], value: Any) -> Any:
    if isinstance(value, list | tuple):
        return type(value)(_map(convert, item) for item in value)
    return convert(value) if isinstance(value, Tensor) else value
