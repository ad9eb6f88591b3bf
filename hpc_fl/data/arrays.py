"""Data sets from in-memory arrays, or from a user's function that returns them."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, Final, TypeAlias

import numpy as np

from hpc_fl.data.loading.loader_options import DEFAULT_LOADING
from hpc_fl.data.local import LocalData, LocalParty
from hpc_fl.data.masked import require_unmasked
from hpc_fl.data.provenance import AS_GIVEN, Provenance, of_inferred_classes
from hpc_fl.data.pytorch.kinds import unwrapped_advice
from hpc_fl.data.source import Array, ArraySource, Dataset, GivenPair
from hpc_fl.errors import DataError

if TYPE_CHECKING:
    from torch import Tensor

DataLike: TypeAlias = Dataset | LocalData | Callable[..., Any]
"""The data of a run, or a function that returns them; see :func:`function`."""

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
    """Create a data set from NumPy arrays or tensors.

    Tensors on a GPU are copied to host memory, from which each rank uploads only its own rows. See
    :class:`ArraySource` for the accepted dtypes.

    Args:
        name: The data set's name.
        x: The training inputs, of shape (n, ...).
        y: The training targets: integer labels (n,), integer tokens of the shape of ``x``, masks
            (n, height, width) of classes, multi-label targets (n, k) of 0 and 1, or regression targets.
        x_test: The test inputs.
        y_test: The test targets.
        groups: The owner of each training sample, as integers (n,), for the ``natural`` partition.
        classes: The number of classes, or the vocabulary size. By default the largest label or token plus
            one. Regression and multi-label data have none, and masks need none.
        groups_test: The owner of each test sample. With the ``natural`` partition, each party is then tested
            on its own groups.

    Returns:
        The data set.

    Raises:
        DataError: If the arrays' shapes or dtypes are inconsistent, or an array has masked entries.

    Example:
        ```python
        dataset = hpc_fl.from_arrays("mine", x[:500], y[:500], x[500:], y[500:])
        result = hpc_fl.train(config, dataset=dataset)
        ```
    """
    x, y, x_test, y_test = (
        _as_numpy(name, part, value) for part, value in zip(_PARTS, (x, y, x_test, y_test), strict=True)
    )
    groups = None if groups is None else _as_numpy(name, "groups", groups)
    groups_test = None if groups_test is None else _as_numpy(name, "groups_test", groups_test)
    train = ArraySource(x, y, groups, given=GivenPair())
    test = ArraySource(x_test, y_test, groups_test, given=GivenPair())

    # Floating-point targets mean regression, so the two sets must agree on that. Integer kinds may differ.
    if y.dtype.kind != y_test.dtype.kind and "f" in y.dtype.kind + y_test.dtype.kind:
        raise DataError(f"{name}: y is {y.dtype} and y_test is {y_test.dtype}: give both the same dtype")
    if y.dtype.kind == "f":
        if classes is not None:
            raise DataError(
                f"{name}: classes={classes} but y is {y.dtype}: store labels as int64, or leave classes out"
            )
        return Dataset(name, train, test, None)
    if train.label_refusal is not None:
        return Dataset(name, train, test, classes)
    # Masks and multi-label targets: unlike tokens, they have no number of classes to infer.
    if y.ndim > 1 and (y.shape != x.shape or (x.dtype.kind == "f" and classes is None)):
        if classes is not None and y.shape[-1] not in x.shape[1:] and y.ndim == 2:
            raise DataError(
                f"{name}: integer y of shape {y.shape}: labels are (n,), several labels a sample (n, k) of 0 "
                f"and 1 (without classes), and masks or tokens have a label for each position of x {x.shape}"
            )
        return Dataset(name, train, test, classes)

    # Labels or tokens. The provenance records whether the number of classes was read from the data.
    provenance = AS_GIVEN
    if classes is None:
        in_test_set = _classes_in(x_test, y_test)
        classes = max(_classes_in(x, y), in_test_set)
        provenance = of_inferred_classes(
            classes, in_test_set, "pass classes to from_arrays, or set data.classes"
        )
    return Dataset(name, train, test, classes, provenance=provenance)


def _classes_in(x: Array, y: Array) -> int:
    parts = (y, x) if y.ndim > 1 else (y,)  # The vocabulary of tokens must also cover the inputs.
    return 1 + max(int(part.max(initial=0)) for part in parts)


def function(fn: Callable[..., Any], args: Mapping[str, Any]) -> Dataset | LocalData:
    """Load data by calling a user's function.

    Every rank calls ``fn``. It must return the same data on each rank, except under ``data.local``.

    Args:
        fn: Returns a :class:`Dataset`, a tuple (x, y, x_test, y_test) of arrays or tensors, a dictionary of
            either by party name, or a :class:`LocalData`.
        args: The keyword arguments for ``fn``.

    Returns:
        A :class:`LocalData` if ``fn`` returned data by party, otherwise a :class:`Dataset`.

    Raises:
        DataError: If ``fn`` returns anything else.
    """
    return as_run_data(fn(**args), getattr(fn, "__name__", type(fn).__name__), "{} returned")


def as_run_data(given: Any, name: str, origin: str = "dataset: got") -> Dataset | LocalData:
    """Convert any form of data that :func:`function` accepts.

    An error message begins with ``origin``, in which ``{}`` stands for ``name`` or a party's name.
    """
    if isinstance(given, LocalData):
        return given
    if not isinstance(given, Mapping) or unwrapped_advice(given):
        return _as_dataset(name, given, origin.format(name))

    datasets = {
        str(party): _as_dataset(str(party), party_data, f"party {party}: {origin.format(name)}")
        for party, party_data in given.items()
    }
    parties = {party: LocalParty(dataset.train, dataset.test) for party, dataset in datasets.items()}
    classes = max((dataset.classes for dataset in datasets.values() if dataset.classes), default=None)
    provenance = Provenance.combined(dataset.provenance for dataset in datasets.values())
    loader_options = (dataset.loading for dataset in datasets.values())
    loading = max(loader_options, key=lambda options: options.workers, default=DEFAULT_LOADING)
    return LocalData(name, parties, classes, provenance=provenance, loading=loading)


def _as_dataset(name: str, given: Any, origin: str) -> Dataset:
    if isinstance(given, Dataset):
        return given
    if advice := unwrapped_advice(given):
        raise DataError(f"{origin} {type(given).__name__}, which a run cannot use as it is. {advice}")
    if not isinstance(given, tuple) or len(given) != len(_PARTS):
        raise DataError(
            f"{origin} {type(given).__name__}: return a Dataset or the tuple (x, y, x_test, y_test), or wrap "
            "data sets with hpc_fl.from_torch"
        )
    return from_arrays(name, *given)


def _as_numpy(name: str, part: str, value: Any) -> Array:
    if not hasattr(value, "__array__"):
        raise DataError(f"{name}: {part} is a {type(value).__name__}, not a numpy array or a tensor")
    require_unmasked(value, f"{name}: {part}")
    try:
        return np.asarray(value.cpu() if getattr(value, "is_cuda", False) else value)
    except (TypeError, RuntimeError) as error:
        raise DataError(
            f"{name}: {part} is no array on the CPU: use {part}.detach().cpu() ({error})"
        ) from error
