"""Validation of kernel arguments against the annotations of the kernel's reference implementation.

Arguments that pass cannot cause an out-of-bounds access. Outputs must not overlap inputs unless the kernel
allows it; overlap is not checked.
"""

import inspect
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from operator import index
from typing import Annotated, Any, Final, get_args, get_origin, get_type_hints

from hpc_fl.compression.backends.refusal import Refusal
from hpc_fl.core.arithmetic import ceil_div
from hpc_fl.errors import CodecError

Array = Any
"""A NumPy or CuPy array. Each backend also accepts other arrays on its device through DLPack."""
AsBackendArray = Callable[[Any], Array | None]
"""Returns a zero-copy view in the backend's array type, or None for an object that is not on its device."""
Sizes = Mapping[str, int]
"""The named array lengths and the numeric arguments of one kernel call."""
MAX_N: Final = 2**31 - 1


@dataclass(frozen=True)
class In:
    """Annotation for a contiguous input array of shape (length,), or (m >= 1, length) with two dimensions.

    ``length`` is either a name, which must have one value throughout the call, or a function of such values.
    The number of rows m has one value too.
    """

    dtype: str
    length: str | Callable[[Sizes], int]
    dimensions: int = 1


@dataclass(frozen=True)
class Out(In):
    """Annotation for an array that the kernel writes, and may also read."""


@dataclass(frozen=True)
class Number:
    """Annotation for a number that must satisfy ``allows``. ``expected`` describes the range in errors."""

    allows: Callable[[Any], bool]
    expected: str


def bitmask_bytes(size: Sizes) -> int:
    """Return ceil(n / 8), the number of bytes that hold n bits."""
    return ceil_div(size["n"], 8)


Update = Annotated[Array, In("float32", "n")]
Residual = Annotated[Array | None, In("float32", "n")]
"""The error-feedback residual of earlier updates. None means zeros."""
NextResidual = Annotated[Array | None, Out("float32", "n")]
"""The output for the next residual. None disables it."""
Sum = Annotated[Array, Out("float32", "n")]
"""An array that a kernel adds to."""


class Signature:
    """The argument rules of one kernel, read from the annotations of its reference method ``definition``."""

    def __init__(self, definition: Callable[..., Any]) -> None:
        self._signature = inspect.signature(definition)
        self._names = tuple(self._signature.parameters)[1:]
        hints = get_type_hints(definition, include_extras=True)
        # Each parameter has a (type, rule) pair. The rule is None for a type without ``Annotated``.
        kinds: dict[str, tuple[Any, ...]] = {
            name: get_args(hints[name]) if get_origin(hints[name]) is Annotated else (hints[name], None)
            for name in self._names
        }
        self._numbers: list[Any] = [(name, *kind) for name, kind in kinds.items() if kind[0] in (int, float)]
        arrays: list[Any] = [(name, *kind) for name, kind in kinds.items() if isinstance(kind[1], In)]
        # Arrays that define a named length come before arrays whose length is derived from it.
        self._arrays = sorted(arrays, key=lambda array: callable(array[2].length))
        self.outputs = [name for name, _, rule in arrays if isinstance(rule, Out)]
        """The names of the arrays that the kernel writes."""

    def bind(self, given: Sequence[Any], named: Mapping[str, Any]) -> dict[str, Any]:
        """Return all arguments of a call by name and in order, without validating them."""
        if named or len(given) != len(self._names):
            bound = self._signature.bind(None, *given, **named)
            bound.apply_defaults()
            # The None stood for ``self``.
            given = bound.args[1:]
        return dict(zip(self._names, given, strict=True))

    def check(
        self, take: AsBackendArray, given: Sequence[Any], named: Mapping[str, Any], native: type | None = None
    ) -> Iterable[Any]:
        """Validate a call and return its arguments in order, as Python numbers and backend arrays.

        Arrays of the backend's ``native`` type need not pass through ``take``.

        Raises:
            CodecError: If an argument has the wrong type, shape or value.
        """
        is_positional = len(given) == len(self._names) and not named
        arguments = dict(zip(self._names, given, strict=True)) if is_positional else self.bind(given, named)
        # The numbers come first, because the length of an array may depend on them.
        sizes: dict[str, Any] = {}
        for name, kind, rule in self._numbers:
            arguments[name] = sizes[name] = _number(name, arguments[name], kind, rule)
        for name, kind, rule in self._arrays:
            x = arguments[name]
            # None is accepted only if the annotation allows it. Otherwise _array raises the error.
            if x is not None or type(None) not in get_args(kind):
                arguments[name] = _array(name, x, x if type(x) is native else take(x), rule, sizes)
        if "g" in arguments:
            _check_update(arguments, sizes)
        return arguments.values()


def _number(name: str, x: Any, kind: type, rule: Number | None) -> Any:
    try:
        number = index(x) if kind is int else float(x)
    except TypeError, ValueError:
        number = None
    if number is None or (rule and not rule.allows(number)):
        raise CodecError(f"{name}: {x!r} given, {rule.expected if rule else kind.__name__} expected")
    return number


def _array(name: str, x: Any, array: Array | None, rule: In, sizes: dict[str, Any]) -> Array:
    """Return ``array``, the backend's view of the argument ``x``, if it satisfies the rule."""
    if array is None:
        raise CodecError(f"{name}: {type(x).__name__} given, which is no array of this backend's device")
    size = array.shape[-1] if array.ndim else 0
    # The first array with a named length defines that length, and all later ones must match it.
    wanted = rule.length(sizes) if callable(rule.length) else sizes.setdefault(rule.length, size)
    is_contiguous = array.flags.c_contiguous
    matches = array.ndim == rule.dimensions and array.dtype == rule.dtype and size == wanted
    if matches and rule.dimensions == 2:
        matches = len(array) > 0 and len(array) == sizes.setdefault("m", len(array))

    if not is_contiguous or not matches:
        gaps_note = "" if is_contiguous else " with gaps"
        shape = f"({wanted},)" if rule.dimensions == 1 else f"({sizes.get('m', '1 or more')}, {wanted})"
        raise CodecError(
            f"{name}: {array.dtype} {tuple(array.shape)}{gaps_note} given, "
            f"contiguous {rule.dtype} {shape} expected"
        )
    if isinstance(rule, Out) and not getattr(array.flags, "writeable", True):  # CuPy's always are
        raise CodecError(f"{name}: a read-only array given, it is to be written")
    return array


def _check_update(arguments: Mapping[str, Any], sizes: Mapping[str, int]) -> None:
    """Check the constraints that are common to all kernels that read an update ``g``."""
    n = sizes["n"]
    k = sizes.get("k", 0)
    if n > MAX_N:
        raise CodecError(f"update: {n} elements, at most {MAX_N}: split the buffer")
    if k > n:
        raise CodecError(f"top-k: k = {k} of a buffer of {n} elements; at most {n}")
    if arguments.get("c") is not None and arguments["c"] is arguments["e"]:
        raise Refusal.RESIDUAL_WRITTEN()
    if "e_scales" in arguments and (arguments["e"] is None) != (arguments["e_scales"] is None):
        raise CodecError("sign: the residual e and its scales go together: give both or neither")
