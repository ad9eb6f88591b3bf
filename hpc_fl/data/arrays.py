"""A data set from arrays in memory, or from a function of the user's that returns them."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, Final

import numpy as np

from hpc_fl.data.local import LocalData, LocalParty
from hpc_fl.data.provenance import AS_GIVEN, Provenance, of_inferred_classes
from hpc_fl.data.source import Array, ArraySource, Dataset
from hpc_fl.errors import DataError

if TYPE_CHECKING:
    from torch import Tensor

_PARTS: Final = ("x", "y", "x_test", "y_test")


def from_arrays(
    name: str,
    x: Array | Tensor,
    y: Array | Tensor,
    x_test: Array | Tensor,
    y_test: Array | Tensor,
    *,
    groups: Array | Tensor | None = None,
    classes: int | None = None,
    groups_test: Array | Tensor | None = None,
) -> Dataset:
    """A data set over arrays or tensors (see ArraySource for the dtypes); `groups` belongs to the training
    part, and `groups_test` to the test part: with the natural partition, a party is tested on its own groups.
    Tensors on a GPU are copied to host memory, from which each rank uploads only its own rows.

    classes: None reads it off: the largest label + 1; for tokens (integer y of the shape of x) the largest
    token + 1; floating y is a regression and has none, and neither has integer or bool y (n, k) of 0 and 1: k
    labels that a sample has or not. Raises DataError where the arrays do not fit together.
    """
    x, y, x_test, y_test = (
        _array(name, part, value) for part, value in zip(_PARTS, (x, y, x_test, y_test), strict=True)
    )
    groups = None if groups is None else _array(name, "groups", groups)
    groups_test = None if groups_test is None else _array(name, "groups_test", groups_test)
    train, test = ArraySource(x, y, groups), ArraySource(x_test, y_test, groups_test)
    if y.dtype.kind != y_test.dtype.kind and "f" in y.dtype.kind + y_test.dtype.kind:
        raise DataError(f"{name}: y is {y.dtype} and y_test is {y_test.dtype}: give both the same dtype")
    if y.dtype.kind == "f":
        if classes is not None:
            raise DataError(
                f"{name}: classes={classes} but y is {y.dtype}: store labels as int64, or leave classes out"
            )
        return Dataset(name, train, test, None)
    if y.ndim > 1 and (y.shape != x.shape or (x.dtype.kind == "f" and classes is None)):
        if y.ndim > 2 or classes is not None or not all(_binary(part) for part in (y, y_test)):
            raise DataError(
                f"{name}: integer y of shape {y.shape}: labels are (n,), several labels a sample (n, k) of 0 "
                f"and 1 (without classes), token targets have x's shape {x.shape}"
            )
        return Dataset(name, train, test, None)
    provenance = AS_GIVEN
    if classes is None:
        in_test_set = _classes_in(x_test, y_test)
        classes = max(_classes_in(x, y), in_test_set)
        provenance = of_inferred_classes(
            classes, in_test_set, "pass classes to from_arrays, or set data.classes"
        )
    return Dataset(name, train, test, classes, provenance=provenance)


def _classes_in(x: Array, y: Array) -> int:
    return 1 + max(int(part.max(initial=0)) for part in ((y, x) if y.ndim > 1 else (y,)))


def _binary(y: Array) -> bool:
    return bool(y.min(initial=0) >= 0 and y.max(initial=0) <= 1)


def function(fn: Callable[..., Any], args: Mapping[str, Any]) -> Dataset | LocalData:
    """`fn(**args)`: a Dataset, or a tuple (x, y, x_test, y_test) of numpy arrays or tensors; or
    several parties' data: a dict of those by the parties' names, or a LocalData. Raises DataError for
    anything else.

    Every rank calls `fn`: it must return the same data on each, except under `data.local`.
    """
    made, name = fn(**args), getattr(fn, "__name__", type(fn).__name__)
    if isinstance(made, LocalData):
        return made
    if not isinstance(made, Mapping):
        return _dataset(name, made)
    sets = {str(party): _dataset(str(party), one) for party, one in made.items()}
    parties = {party: LocalParty(one.train, one.test) for party, one in sets.items()}
    classes = max((one.classes for one in sets.values() if one.classes), default=None)
    provenance = Provenance.combined(one.provenance for one in sets.values())
    return LocalData(name, parties, classes, provenance=provenance)


def _dataset(name: str, made: Any) -> Dataset:
    if isinstance(made, Dataset):
        return made
    if not isinstance(made, tuple) or len(made) != len(_PARTS):
        raise DataError(
            f"{name} returned {type(made).__name__}: return a Dataset or the tuple (x, y, x_test, y_test)"
        )
    return from_arrays(name, *made)


def _array(name: str, part: str, value: Any) -> Array:
    if not hasattr(value, "__array__"):
        raise DataError(f"{name}: {part} is a {type(value).__name__}, not a numpy array or a tensor")
    try:
        return np.asarray(value.cpu() if getattr(value, "is_cuda", False) else value)
    except (TypeError, RuntimeError) as error:
        raise DataError(
            f"{name}: {part} is no array on the CPU: use {part}.detach().cpu() ({error})"
        ) from error
