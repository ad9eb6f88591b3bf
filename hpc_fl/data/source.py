"""The :class:`Source` protocol for reading samples, sources over arrays, and the :class:`Dataset`.

A rank knows the labels and groups of all samples, which a partition needs, but reads only the rows of the
parties that it hosts.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from copy import copy
from dataclasses import dataclass, field
from mmap import mmap
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol, Self

import numpy as np
import numpy.typing as npt

from hpc_fl.data.loading.loader_options import DEFAULT_LOADING, LoaderOptions
from hpc_fl.data.masked import require_unmasked
from hpc_fl.data.provenance import AS_GIVEN, Provenance
from hpc_fl.errors import DataError

if TYPE_CHECKING:
    import torch

    from hpc_fl.data.batch import Batch

Array = npt.NDArray[Any]
Int64Array = npt.NDArray[np.int64]
Float32Array = npt.NDArray[np.float32]


def repeatable[Method: Callable[..., Any]](rows: Method) -> Method:
    """Mark a source's ``rows`` method as always giving the same values, so that a run may read them once."""
    vars(rows)["repeatable"] = True
    return rows


class Source(Protocol):
    """A collection of n samples with random access by row index.

    A run reads your own source one batch at a time. It seeds the global generators of torch, NumPy and
    :mod:`random` for each batch, so ``rows`` may use them for augmentation.

    Attributes:
        shape: The shape of one sample's input.
        labels: Each sample's class (n,), or None if the targets are not one label per sample.
        groups: Each sample's natural owner (n,), such as a writer or a hospital, or None.
    """

    def __len__(self) -> int: ...

    @property
    def shape(self) -> tuple[int, ...]: ...

    @property
    def labels(self) -> Int64Array | None: ...

    @property
    def groups(self) -> Int64Array | None: ...

    def rows(self, indices: Int64Array) -> tuple[Array, Array]:
        """Return C-contiguous copies of the requested rows, in the requested order.

        Args:
            indices: The row indices, from 0 to n - 1.

        Returns:
            The inputs ``(len(indices), *shape)`` as float32 or int64, and the targets as int64 (labels or
            tokens) or float32.

        Raises:
            DataError: If an index is out of range.
        """
        ...


class Form(NamedTuple):
    """The form of a batch.

    Attributes:
        text: Describes the form to the user.
        signature: Differs for forms that differ in a container, in a tensor's dimensions, or between
            boolean and other values. A tuple counts as a list, since both are unpacked and indexed alike.
    """

    text: str
    signature: object


class Forms(NamedTuple):
    """The forms in which a source's batches reach the user's functions, by ``training.batches``."""

    converted: Form
    loader: Form


class BatchSource(ABC):
    """A :class:`Source` whose samples are collated to batches of any form, such as padded dictionaries.

    Attributes:
        shape: The shape of one sample's input in an example batch, or () if there are several inputs.
        plain_inputs: Whether the inputs are a bare tensor, rather than a tuple or a dictionary.
        one_class_per_sample: Whether the targets are integers (n,).
        flat_targets: Whether the targets were collated as floats (n,), which batches hold as (n, 1).
        labels: See :class:`Source`.
        groups: See :class:`Source`.
        labels_are_targets: Whether ``labels`` are what the model learns, rather than only a partition's key.
        coded_labels: Whether the samples have class labels, which batches hold as floats (n, k), for k > 1.
        soft_labels: Whether those floats are the probabilities of the classes.
        collated_apart: Whether these are test samples whose batches may differ in form from training's.
        sequential: Whether the samples are a stream, which has no random access through :meth:`batch`.
        class_names: The names of the classes in the order of their numbers, if the data set declares them.
        forms: The forms in which the user's functions can get a batch, if they are known.
        refusal: Why the batches cannot be divided into inputs and targets, if they cannot.
        label_refusal: Why the labels are no classes, although they are the targets.
        ignores_rows: Whether the run has lifted that refusal, because it ignores all negative labels.
    """

    shape: tuple[int, ...]
    labels: Int64Array | None = None
    groups: Int64Array | None = None
    plain_inputs = True
    one_class_per_sample = False
    flat_targets = False
    labels_are_targets = False
    coded_labels = False
    soft_labels = False
    collated_apart = False
    sequential = False
    class_names: list[str] | None = None
    forms: Forms | None = None
    refusal: str | None = None
    label_refusal: str | None = None
    ignores_rows = False

    @abstractmethod
    def __len__(self) -> int: ...

    def integer_targets(self) -> Int64Array | None:
        """Return each sample's label (n,) as its batch has it, if that is known without reading them all."""
        return None

    @abstractmethod
    def batch(self, indices: Int64Array) -> "Batch":
        """Read and collate at least one sample. Raise DataError, naming the sample, if that fails."""

    def peek(self, indices: Int64Array) -> "Batch":
        """Like :meth:`batch`, for a check before training. It leaves nothing open for workers to inherit."""
        return self.batch(indices)

    @abstractmethod
    def example(self, count: int) -> "Batch":
        """Return a batch of ``count`` samples that are known to be readable, repeating them if needed."""

    @abstractmethod
    def rows(self, indices: Int64Array) -> tuple[Array, Array]:
        """See :meth:`Source.rows`. Raise DataError if a non-empty batch is not a pair of tensors."""

    @abstractmethod
    def form(self) -> str:
        """Describe the structure of a batch, which all samples of a run must share."""

    def described(self) -> str:
        """Describe a batch for an error message, with the columns that are no tensors too."""
        return self.form()

    def unmixed(self) -> Self:
        """Return the source from which these samples are scored: without MixUp, if that can be left out."""
        return self

    def in_float64(self) -> Self:
        """Return a source with these samples that does not round float64 inputs to float32."""
        return self

    def unrounded(self) -> Self | None:
        """Like :meth:`in_float64`, for the targets too. None means that the samples hold no float64."""
        return None


class GivenPair(NamedTuple):
    """The container and the dtypes of a batch of the two arrays, inputs and targets, that a user has given.

    ``training.batches: loader`` builds its batches in this form, which is the one that a DataLoader yields.

    Attributes:
        container: The type of the pair, or None if the DataLoader yields no pair of tensors.
        dtypes: The dtypes of the two tensors, or None if they are those of the arrays.
    """

    container: type | None = list
    dtypes: "tuple[torch.dtype, torch.dtype] | None" = None


class ArraySource:
    """A :class:`Source` over two arrays or memory maps, of which only the requested rows are read.

    Args:
        x: The inputs (n, ...). Floats are served as float32, except float64 to a float64 model. Integers of
            at least 16 bits (tokens) are served as int64.
        y: The targets (n, ...). Integers and booleans are served as int64, and floats as float32. Floats of
            shape (n,) are served as (n, 1), to match a model with one output.
        groups: Each sample's owner, as integers (n,).
        transform: Converts the selected rows of ``x``, which may then have any dtype. Its result is served as
            float32.
        people: Each sample's person, as integers (n,). Held-out shares, minimum counts and confidence
            intervals then go by person.
        given: Set if the arrays are the user's own, which ``training.batches: loader`` yields as they are.
            Only the run then knows whether their labels must be classes.

    Raises:
        DataError: If the shapes or dtypes are invalid, or a label is negative and ``given`` is not set.
    """

    label_refusal: str | None = None
    """Why the integer targets are no classes. ``labels`` then only numbers them for a partition."""
    ignores_rows = False
    """See :class:`BatchSource`."""
    coded_labels = False
    """See :class:`BatchSource`."""
    soft_labels = False
    """See :class:`BatchSource`."""

    def __init__(
        self,
        x: Array,
        y: Array,
        groups: Array | None = None,
        *,
        transform: Callable[[Array], Array] | None = None,
        people: Array | None = None,
        given: GivenPair | None = None,
    ) -> None:
        require_unmasked(x, "x")
        require_unmasked(y, "y")
        if x.ndim < 2:
            raise DataError(f"x must have the shape (samples, ...), not {x.shape}: use x.reshape(-1, 1)")
        if y.ndim < 1 or len(y) != len(x):
            raise DataError(
                f"x has {len(x)} rows and y has the shape {y.shape}: they need one row per sample each"
            )

        self._x = x
        self.flat_targets = y.dtype.kind == "f" and y.ndim == 1
        self._y = y[:, None] if self.flat_targets else y
        self._x_dtype = np.dtype(np.float32) if transform else _input_dtype(x.dtype)
        self._y_dtype = _target_dtype(y.dtype)
        self._transform = transform
        self.shape: tuple[int, ...] = x.shape[1:]
        self.given = given
        self.labels = np.array(y, np.int64) if self._y_dtype == np.int64 and y.ndim == 1 else None
        if self.labels is not None and (smallest := self.labels.min(initial=0)) < 0:
            self.label_refusal = (
                f"label {smallest} is negative: number the classes 0, 1, 2, ..., or give the targets of a "
                "regression as floats"
            )
            if given is None:
                raise DataError(self.label_refusal)
            self.labels = np.unique(self.labels, return_inverse=True)[1].astype(np.int64)
        self.groups = None if groups is None else _one_integer_each("groups", groups, len(x))
        self.people = None if people is None else _one_integer_each("people", people, len(x))

    def __len__(self) -> int:
        return len(self._x)

    def integer_targets(self) -> Int64Array | None:
        """See :meth:`BatchSource.integer_targets`."""
        return None if self.labels is None else np.asarray(self._y, np.int64)

    def in_float64(self) -> Self:
        """Return a source over the same arrays that does not round float64 inputs to float32."""
        exact = copy(self)
        if self._transform is None and self._x.dtype == np.float64:
            exact._x_dtype = self._x.dtype
        return exact

    def unrounded(self) -> Self | None:
        """Like :meth:`in_float64`, for the targets too. None means that nothing is wider than float32."""
        exact = copy(self)
        if self._transform is None and self._x.dtype.kind == "f" and self._x.itemsize > 4:
            exact._x_dtype = np.dtype(np.float64)
        if self._y.dtype.kind == "f" and self._y.itemsize > 4:
            exact._y_dtype = np.dtype(np.float64)
        return exact if np.float64 in (exact._x_dtype, exact._y_dtype) else None

    @property
    def mapped_bytes(self) -> int:
        """The size of all inputs as they are served, if they are a memory map, and otherwise 0."""
        # Follow the views to the object that owns the memory.
        owner: Any = self._x
        while isinstance(owner, np.ndarray):
            owner = owner.base
        return self._x.size * self._x_dtype.itemsize if isinstance(owner, mmap) else 0

    @repeatable
    def rows(self, indices: Int64Array) -> tuple[Array, Array]:
        indices = check_indices(indices, len(self))
        x = self._x[indices]
        if self._transform is not None:
            x = self._transform(x)
        return np.ascontiguousarray(x, self._x_dtype), np.ascontiguousarray(self._y[indices], self._y_dtype)

    def unconverted_rows(self, indices: Int64Array) -> tuple[Array, Array]:
        """Like :meth:`rows`, in the dtypes of the arrays and without the transform."""
        indices = check_indices(indices, len(self))
        x, y = (
            np.ascontiguousarray(part[indices], part.dtype.newbyteorder("=")) for part in (self._x, self._y)
        )
        return x, y


class ConcatSource:
    """The concatenation of several sources whose samples have the same shape.

    Args:
        parts: The sources.
        apart: Make each source a group, numbered from 0, in place of its samples' own groups.
        groups: Make each source a group, with these group numbers.
    """

    def __init__(
        self, parts: Sequence[Source], *, apart: bool = False, groups: Sequence[int] | None = None
    ) -> None:
        shapes = {part.shape for part in parts if not isinstance(part, BatchSource)}
        if len(shapes) > 1 or not parts:
            raise DataError(f"sources of one data set must have one sample shape, not {sorted(shapes)}")
        self.parts = tuple(parts)
        self._ends = np.cumsum([len(part) for part in parts])
        self.shape = parts[0].shape
        self.labels = _concatenate_or_none([part.labels for part in parts])
        self.people = _joined_people(parts)
        numbers = range(len(parts)) if apart else groups
        if numbers is None:
            self.groups = _concatenate_or_none([part.groups for part in parts])
        else:
            self.groups = np.repeat(np.array(numbers, np.int64), [len(part) for part in parts])

    def __len__(self) -> int:
        return int(self._ends[-1])

    def rows(self, indices: Int64Array) -> tuple[Array, Array]:
        indices = check_indices(indices, len(self))
        x, y = self.parts[0].rows(indices[:0])  # Only for the shapes and dtypes.
        x = np.empty((len(indices), *x.shape[1:]), x.dtype)
        y = np.empty((len(indices), *y.shape[1:]), y.dtype)

        for part, positions, part_rows in self.divide(indices):
            x[positions], y[positions] = part.rows(part_rows)
        return x, y

    def divide(self, indices: Int64Array) -> list[tuple[Source, Int64Array, Int64Array]]:
        """Return each part that has some of these rows, their positions in ``indices``, and its own rows."""
        owner = np.searchsorted(self._ends, indices, side="right")  # the part that has each row
        divided = []
        for number, part in enumerate(self.parts):
            in_part = np.flatnonzero(owner == number)
            if len(in_part):
                part_start = self._ends[number] - len(part)
                divided.append((part, in_part, indices[in_part] - part_start))
        return divided


@dataclass(frozen=True, slots=True)
class Dataset:
    """A data set with training and test samples. :func:`from_arrays` creates one from arrays.

    Attributes:
        name: The data set's name.
        train: The training samples.
        test: The test samples.
        classes: The number of classes, or the vocabulary size for tokens. None for regression and multi-label
            data.
        notes: What was assumed to read the data, one line each.
        columns: Each party's feature indices into a flattened sample, if parties own different features.
        party_test: Test samples whose groups identify their party, if the groups of ``test`` do not.
        provenance: The data-dependent steps that produced the samples.
        loading: How batches are read, if the samples are read on demand.
        group_names: The name of each group by its number, such as a site's, if the groups have names.
        as_in_format_8: Reads the data as runs of format 8 did, if those had other samples.
        groups_name_parties: Whether a party that is one whole group takes that group's name.
        held_out_files: The files that were given for training, and that are held out whole for testing.
        test_overlap: Says how the held-out samples overlap the training samples, and what to do, if they do.
        groups_are_sites: Whether the user has named each group, so that a number means a name before an id.
        reordered: Says why the training samples lack their source's indices, and what to do, if they do.

    Raises:
        DataError: If the two parts differ in sample shape, a part is empty, or a label is not below
            ``classes``.
    """

    name: str
    train: Source
    test: Source
    classes: int | None
    notes: tuple[str, ...] = ()
    columns: Sequence[Int64Array] | None = field(default=None, compare=False)
    party_test: Source | None = None
    provenance: Provenance = AS_GIVEN
    loading: LoaderOptions = DEFAULT_LOADING
    group_names: tuple[str, ...] = field(default=(), compare=False, repr=False)
    as_in_format_8: "Callable[[], Dataset] | None" = field(default=None, compare=False, repr=False)
    groups_name_parties: bool = field(default=False, compare=False, repr=False)
    held_out_files: tuple[str, ...] = field(default=(), compare=False, repr=False)
    test_overlap: str = field(default="", compare=False, repr=False)
    groups_are_sites: bool = field(default=False, compare=False, repr=False)
    reordered: str = field(default="", compare=False, repr=False)

    def __post_init__(self) -> None:
        collated = isinstance(self.train, BatchSource) or isinstance(self.test, BatchSource)
        if self.train.shape != self.test.shape and not collated:
            raise DataError(f"{self.name}: x is {self.train.shape} in train and {self.test.shape} in test")
        for part, source in (("train", self.train), ("test", self.test)):
            if len(source) == 0:
                raise DataError(f"{self.name}: the {part} part has no samples; give it at least one")
            labels = target_labels(source)
            if self.classes is not None and (top := label_beyond(labels, self.classes)) is not None:
                raise DataError(
                    f"{self.name}: label {top} in {part}, but classes is {self.classes}: use 0..classes-1"
                )


def label_beyond(labels: Int64Array | None, classes: int) -> int | None:
    """Return the largest label if several are no classes. A single one may be the run's ignored label."""
    if labels is None or labels.max(initial=0) < classes:
        return None
    beyond = labels[labels >= classes]
    return int(beyond.max()) if beyond.min() < beyond.max() else None


def ignores_rows(source: Source) -> bool:
    """Return whether some samples have a negative label, which the run ignores."""
    if isinstance(source, ConcatSource):
        return any(map(ignores_rows, source.parts))
    return isinstance(source, ArraySource | BatchSource) and source.ignores_rows


def target_labels(source: Source) -> Int64Array | None:
    """Return the source's labels if the model learns them, and None if they only serve a partition."""
    if isinstance(source, ConcatSource) and any(target_labels(part) is None for part in source.parts):
        return None
    if label_refusal(source) is not None or ignores_rows(source):
        return None
    return None if isinstance(source, BatchSource) and not source.labels_are_targets else source.labels


def are_sparse(largest: int, distinct: int) -> bool:
    """Return whether labels fill less than a tenth of their range from 0, as codes do and indices do not."""
    return largest >= 10 * distinct


def label_refusal(source: Source) -> str | None:
    """Return why the source's integer targets are no classes, which only the user's functions can take."""
    return source.label_refusal if isinstance(source, ArraySource | BatchSource) else None


def has_flat_targets(source: Source) -> bool:
    """Return whether the source serves targets (n, 1) that the user gave as (n,)."""
    if isinstance(source, ConcatSource):
        return all(map(has_flat_targets, source.parts))
    return isinstance(source, ArraySource | BatchSource) and source.flat_targets


def has_coded_labels(source: Source) -> bool:
    """Return whether the source's targets are rows of floats that stand for its samples' class labels."""
    if isinstance(source, ConcatSource):
        return all(map(has_coded_labels, source.parts))
    return isinstance(source, ArraySource | BatchSource) and source.coded_labels


def has_soft_labels(source: Source) -> bool:
    """Return whether the source's targets are probabilities that stand for its samples' class labels."""
    if isinstance(source, ConcatSource):
        return all(map(has_soft_labels, source.parts))
    return isinstance(source, ArraySource | BatchSource) and source.soft_labels


def float_label_advice(source: Source) -> str:
    """Return a sentence for an error about classes if the source has one float target a sample, or ""."""
    if isinstance(source, ConcatSource):
        return next(filter(None, map(float_label_advice, source.parts)), "")
    y = source._y if isinstance(source, ArraySource) else source.rows(np.empty(0, np.int64))[1]
    advice = f" The targets are {y.dtype}, which means regression. Give classes as int64 of shape (n,)."
    return advice if y.dtype.kind == "f" and y.shape[1:] == (1,) else ""


def is_lazy(source: Source) -> bool:
    """Return whether reading runs the user's code, which may be slow or random and so runs for each batch.

    The built-in sources mark their ``rows`` method with :func:`repeatable`, which a subclass does not inherit
    if it overrides the method.
    """
    if isinstance(source, ConcatSource):
        return any(is_lazy(part) for part in source.parts)
    return not getattr(source.rows, "repeatable", False)


def mapped_bytes(source: Source) -> int:
    """Return the bytes that the source's memory-mapped inputs would take in memory."""
    if isinstance(source, ConcatSource):
        return sum(mapped_bytes(part) for part in source.parts)
    return source.mapped_bytes if isinstance(source, ArraySource) else 0


def overlap_bytes(source: Source) -> int:
    """Return the bytes that the source's overlapping windows of text would take in memory."""
    if isinstance(source, ConcatSource):
        return sum(overlap_bytes(part) for part in source.parts)
    return getattr(source, "overlap_bytes", 0)


def check_indices(indices: Int64Array, n: int) -> Int64Array:
    """Return ``indices`` as a 1-d int64 array. Raise DataError if one is negative or not below ``n``."""
    indices = np.asarray(indices, np.int64)
    if indices.ndim != 1:
        raise DataError(f"row indices must be a 1-d array, not of shape {indices.shape}")
    if len(indices) and (indices.min() < 0 or indices.max() >= n):
        raise DataError(
            f"rows {indices.min()}..{indices.max()} were asked of a source that has rows 0..{n - 1}"
        )
    return indices


def _input_dtype(dtype: np.dtype[Any]) -> np.dtype[Any]:
    if dtype.kind == "f":
        return np.dtype(np.float32)
    if dtype.kind in "iu" and dtype.itemsize > 1:
        return np.dtype(np.int64)
    raise DataError(f"x is {dtype}: store features or images as float32 (images / 255), tokens as int64")


def _target_dtype(dtype: np.dtype[Any]) -> np.dtype[Any]:
    if dtype.kind == "f":
        return np.dtype(np.float32)
    if dtype.kind in "iub":
        return np.dtype(np.int64)
    raise DataError(f"y is {dtype}: store labels or tokens as int64, targets as float32")


def _one_integer_each(name: str, values: Array, n: int) -> Int64Array:
    if values.shape != (n,) or values.dtype.kind not in "iu":
        raise DataError(
            f"{name} must be {n} integers, one per sample, not {values.dtype} of shape {values.shape}"
        )
    return np.array(values, np.int64)


def _joined_people(parts: Sequence[Source]) -> Int64Array | None:
    """Concatenate the parts' people. In a part that names none, every row gets a negative code of its own."""
    known = [getattr(part, "people", None) for part in parts]
    if all(people is None for people in known):
        return None
    joined = np.iinfo(np.int64).min + np.arange(sum(map(len, parts)))
    start = 0
    for part, people in zip(parts, known, strict=True):
        if people is not None:
            joined[start : start + len(part)] = people
        start += len(part)
    return joined


def _concatenate_or_none(arrays: Sequence[Int64Array | None]) -> Int64Array | None:
    known = [array for array in arrays if array is not None]
    return np.concatenate(known) if len(known) == len(arrays) else None
