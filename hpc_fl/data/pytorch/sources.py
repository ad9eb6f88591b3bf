"""Sources over map-style and iterable data sets."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from copy import copy
from dataclasses import replace
from functools import cached_property
from itertools import islice
from typing import Any, Final, NamedTuple, Self

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import ConcatDataset, get_worker_info

from hpc_fl.data.batch import Batch
from hpc_fl.data.loading.forking import in_fork, open_files
from hpc_fl.data.loading.reading import describe
from hpc_fl.data.loading.seeded import seeded
from hpc_fl.data.pytorch.collate import Collator, Examined
from hpc_fl.data.pytorch.columns import class_names, numbered, transformed_labels, transforms_targets
from hpc_fl.data.pytorch.generators import OwnGenerators
from hpc_fl.data.pytorch.nesting import attributes, cached_items, held_objects
from hpc_fl.data.pytorch.soft_labels import are_soft_labels, bring_probabilities, have_class_labels
from hpc_fl.data.source import (
    Array,
    BatchSource,
    ConcatSource,
    GivenPair,
    Int64Array,
    Source,
    check_indices,
    ignores_rows,
)
from hpc_fl.data.stores.streams import StreamSource
from hpc_fl.errors import DataError, few

_PROBED: Final = 2
"""The number of samples that are decoded to learn the form of a batch."""
_COMPARED: Final = 16
"""The number of further samples whose targets are compared with labels that the user passed, or are soft."""


class _Probed(BatchSource):
    """A source that knows the form of its batches from one example, of which it keeps no sample."""

    _collate: Collator

    def in_float64(self) -> Self:
        exact = copy(self)
        exact._collate = replace(self._collate, float64=True)
        with seeded(0):
            exact._learn(exact.example(1), self.class_names)
        return exact

    def unrounded(self) -> Self | None:
        exact = copy(self)
        exact._collate = replace(self._collate, float64=True, float64_targets=True)
        return exact if self._has_float64 else None

    def unmixed(self) -> Self:
        if not self.soft_labels or self._collate.test_collate_fn is None:
            return self
        scored = copy(self)
        scored._collate = self._collate.of_tests()
        return scored

    def collate_as_loader(self, samples: Any, description: str) -> Any:
        """Collate samples exactly as a DataLoader does. An error message calls them ``description``."""
        return self._collate.as_loader(samples, description)

    def _learn_forms(self, examined: Examined) -> None:
        """Note the forms of a batch. Only the run knows whether it needs the converted one."""
        self.forms = examined.forms
        self.refusal = examined.refusal
        self.soft_labels = examined.soft_labels
        self.coded_labels = examined.coded_labels or examined.soft_labels
        self.collated_apart = self._collate.for_tests and self._collate.test_collate_fn is not None
        self._collate = self._collate.adapted_to(examined)

    def _learn(self, example: Batch, names: list[str] | None) -> None:
        """Set the attributes that describe a batch from ``example``. ``names`` are the class names."""
        inputs = example.inputs
        targets = example.targets
        self.class_names = names
        self.flat_targets = example.flat_targets
        self._has_float64 = example.had_float64
        self._form = f"inputs {_structure(inputs)}, targets {_structure(targets)}"
        if self.refusal is not None:
            self._form = "no division into inputs and targets"
        entries = inputs.items() if isinstance(inputs, dict) else ()
        self._other_columns = [str(name) for name, value in entries if not isinstance(value, Tensor)]
        self.plain_inputs = isinstance(inputs, Tensor)
        self.one_class_per_sample = (
            targets is not None and targets.dim() == 1 and not targets.is_floating_point()
        )

        if isinstance(inputs, dict) and len(inputs) == 1:  # such as {"image": x, "label": y}
            (inputs,) = inputs.values()
        self.shape = tuple(inputs.shape[1:]) if isinstance(inputs, Tensor) else ()
        dtype = inputs.dtype if isinstance(inputs, Tensor) else torch.float32
        # What ``rows`` returns for no indices: empty arrays that show the dtypes and the sample shapes.
        self._no_rows = (
            np.empty((0, *self.shape), _as_rows(torch.empty(0, dtype=dtype)).dtype),
            np.empty(0, np.int64) if targets is None else _without_rows(targets).numpy(),
        )

    def form(self) -> str:
        return self._form

    def described(self) -> str:
        if self._other_columns:
            return f"{self._form} and the columns {few(self._other_columns)}"
        return self._form

    def rows(self, indices: Int64Array) -> tuple[Array, Array]:
        if not len(indices):
            return self._no_rows
        if self.refusal is not None:
            raise DataError(self.refusal)
        batch = self.peek(check_indices(indices, len(self)))
        if not isinstance(batch.inputs, Tensor) or batch.targets is None:
            raise DataError(
                f"a batch has {self.described()}, but one tensor of inputs and one of targets are needed. "
                "Pass from_torch a collate_fn that returns (x, y)."
            )
        if not len(batch.inputs) == batch.rows == len(indices):
            raise DataError(
                f"a batch of {len(indices)} samples has {batch.rows} rows, but one row for each sample is "
                "needed: leave on_demand out"
            )
        if batch.inputs.is_complex():
            raise DataError(
                f"the inputs are {batch.inputs.dtype}, and would lose their imaginary parts in memory: leave "
                "on_demand out, or let the data set return torch.view_as_real(x)"
            )
        return _as_rows(batch.inputs), batch.targets.cpu().numpy()


class _Findings(NamedTuple):
    """Some readable rows, the shapes and dtypes of their batch, and whether the labels are its targets."""

    readable: Int64Array
    examined: Examined
    labels_are_targets: bool


class MapSource(_Probed):
    """A map-style data set with at least one sample, which :func:`probe` makes ready for use.

    Args:
        dataset: Has ``__len__``, and ``__getitem__`` or ``__getitems__``.
        collate: Makes a batch of samples.
        labels: One integer or text per sample, or None.
        groups: Each sample's group number, or None.
        labels_given: Whether the user chose the labels, which are then often only the key of a partition.
        renewed: Whether the data set's own generators are seeded for each batch.

    Attributes:
        pair: How a DataLoader yields a batch. It is only found out if the source is not ``renewed``.
    """

    pair = GivenPair(container=None)

    def __init__(
        self,
        dataset: Any,
        collate: Collator,
        labels: Array | None,
        groups: Int64Array | None,
        *,
        labels_given: bool,
        renewed: bool,
    ) -> None:
        self._dataset = dataset
        self._collate = collate
        self._length = len(dataset)
        self.groups = groups
        self._values = labels
        self._signed_labels: Int64Array | None = None
        self._labels_given = labels_given
        self._generators = OwnGenerators(dataset, collate.collate_fn) if renewed else None
        self._probed = False
        self._opens_lazily = False

    def _examine(self) -> _Findings:
        """Read a few samples. Raise DataError if none of the first, middle and last ones can be collated."""
        with seeded(0):
            readable, examined = self._first_readable()
        self._collate = replace(self._collate, hides_groups=examined.hides_groups)
        example = examined.batch
        # The labels count as the targets if they agree in the samples that are read here.
        labels_are_targets = (
            self._values is not None
            and not transforms_targets(self._dataset)
            and _has_targets(example, self._values[readable])
            and self._more_targets_equal(self._values, _COMPARED if self._labels_given else 0)
        )
        if example.targets is not None and are_soft_labels(example.targets):
            examined = examined._replace(soft_labels=self._softens_labels(example.targets.shape[1]))
        # The pair's type may not be picklable, and only samples that are kept in memory need it.
        pair = examined.pair if self._generators is None else None
        emptied = Batch((), None, len(example)) if examined.refusal else example.map(_without_rows)
        return _Findings(readable, examined._replace(batch=emptied, pair=pair), labels_are_targets)

    def _adopt(self, findings: _Findings, *, opens_lazily: bool) -> None:
        """Take over the results of :meth:`_examine`, which may have run in a forked process.

        ``opens_lazily`` says that reading opens a file or a connection, which the workers must not inherit.
        """
        self._readable, examined, self.labels_are_targets = findings
        self.pair = examined.pair or self.pair
        self._learn_forms(examined)
        self._learn(examined.batch, class_names(self._dataset, self._collate.target_key))
        labels = self._values
        self._values = None
        self._probed = True
        self._opens_lazily = opens_lazily
        if labels is None:
            return
        self.labels = labels.astype(np.int64) if self.labels_are_targets else numbered(labels)[0]
        if self.labels.min() < 0:
            self._signed_labels = self.labels
            self.label_refusal = (
                f"sample {self.labels.argmin()} has the label {self.labels.min()}. Number the classes "
                "from 0, and name the label of rows that do not count in training.ignore_label. Give the "
                "targets of a regression as floats."
            )
            self.labels = numbered(labels)[0]

    def __len__(self) -> int:
        return self._length

    def batch(self, indices: Int64Array) -> Batch:
        return self._collate(self.samples(indices), len(indices), f"samples {few(indices.tolist())}")

    def samples(self, indices: Int64Array) -> Any:
        """Read the samples of one batch. Raise DataError, naming the sample, if that fails."""
        if self._generators is not None:
            self._generators.seed(indices)
        return self._samples(indices.tolist())

    def kept_in_process(self, *, with_workers: bool) -> str | None:
        """Name what reading leaves behind in the data set, as far as a few samples show, or return None."""
        # This comes first, because reading a sample would advance such a generator.
        if not with_workers and self._generators is not None and self._generators.has_unseeded():
            return "its own random generator"
        with suppress(Exception):
            return "a cache" if self._has_cache else None
        return "objects that cannot be searched for a cache"

    @cached_property
    def _has_cache(self) -> bool:
        """Whether reading two new samples makes a container of the data set grow."""

        def grows() -> bool:
            before = cached_items(self._dataset)
            with suppress(DataError), seeded(0):  # The other probes read the ends and evenly spaced rows.
                self.batch(np.array([1, self._length - 2]) % self._length)
            return cached_items(self._dataset) > before

        return in_fork(grows) if self._opens_lazily else grows()

    def peek(self, indices: Int64Array) -> Batch:
        if self._opens_lazily and get_worker_info() is None:
            return in_fork(lambda: self.batch(indices))
        return self.batch(indices)

    def example(self, count: int) -> Batch:
        return _example(lambda size: self.peek(np.resize(self._readable, size)), count)

    def integer_targets(self) -> Int64Array | None:
        if self.labels_are_targets:
            return self.labels if self._signed_labels is None else self._signed_labels
        if not transforms_targets(self._dataset):
            return None
        with suppress(DataError), seeded(0):  # Training reports a bad sample, along with its party.
            if (labels := transformed_labels(self._dataset)) is not None:
                rows = self._compared_rows(labels, _COMPARED)
                return labels if _has_targets(self.peek(rows), labels[rows]) else None
        return None

    def _compared_rows(self, labels: Array, spread: int) -> Int64Array:
        """Return ``spread`` rows, and that of the largest label, which sets the number of classes."""
        return np.append(np.linspace(0, self._length - 1, spread).astype(np.int64), labels.argmax())

    def _softens_labels(self, classes: int) -> bool:
        """Return whether the collator turns the class labels of further samples into probabilities.

        A few samples could deceive: other codes, such as an ordinal one, are one-hot for a single class.
        """
        declares_labels = self._values is not None and not self._labels_given
        spread = np.linspace(0, self._length - 1, _COMPARED).astype(np.int64)
        if self._values is not None:
            spread[1] = self._values.argmax()
        lacks_probabilities = False
        for rows in spread.reshape(-1, _PROBED):
            with suppress(DataError), seeded(0):  # Training reports a bad sample, along with its party.
                samples = self.samples(rows)
                has_labels = declares_labels or have_class_labels(samples, self._collate.target_key)
                if not has_labels:
                    return False
                lacks_probabilities |= not bring_probabilities(samples, classes)
                targets = self._collate(samples, len(rows), "samples").targets
                if targets is not None and targets.is_floating_point() and not are_soft_labels(targets):
                    return False
        return lacks_probabilities

    def _more_targets_equal(self, labels: Array, spread: int) -> bool:
        """Compare the largest label and ``spread`` others with the targets."""
        rows = self._compared_rows(labels, spread)
        with suppress(DataError), seeded(0):  # Training reports a bad sample, along with its party.
            return _has_targets(self.batch(rows), labels[rows])
        return True

    def _samples(self, rows: list[int]) -> Any:
        if not getattr(self._dataset, "__getitems__", None):
            return [self._sample(row) for row in rows]
        try:
            return self._dataset.__getitems__(rows)
        except Exception as error:
            culprit = next((f"sample {row}" for row in rows if self._fails(row)), f"samples {few(rows)}")
            raise DataError(f"{culprit} cannot be read: {describe(error)}") from error

    def _sample(self, row: int) -> Any:
        try:
            return self._dataset[row]
        except Exception as error:
            raise DataError(f"sample {row} cannot be read: {describe(error)}") from error

    def _fails(self, row: int) -> bool:
        with suppress(Exception):
            self._dataset.__getitems__([row])
            return False
        return True

    def _first_readable(self) -> tuple[Int64Array, Examined]:
        """Return some readable rows and their batch. Training reports a bad sample, along with its party."""

        def examine(rows: list[int]) -> tuple[Int64Array, Examined]:
            indices = np.array(rows)
            return indices, self._collate.examine(self.samples(indices), len(rows), f"samples {few(rows)}")

        last = self._length - 1
        for rows in ([0, last], [last // 2] * _PROBED):
            with suppress(DataError):
                readable, examined = examine(rows)
                if examined.refusal is None:
                    return readable, examined
        return examine([0] * _PROBED)


def collated_together(source: Source) -> Source:
    """Make pooled parties of one ``from_torch`` a single source, whose batches may mix their samples.

    Any other source is returned as it is.
    """
    if not isinstance(source, ConcatSource):
        return source
    parts = [part for part in source.parts if isinstance(part, MapSource)]
    if len(parts) < len(source.parts):
        return source
    # The parties share a collator, so what the first has learned about its batches holds for all.
    joined = copy(parts[0])
    joined._dataset = ConcatDataset([part._dataset for part in parts])
    joined._length = len(source)
    joined._generators = OwnGenerators(joined._dataset, joined._collate.collate_fn)
    joined.labels = source.labels
    joined.ignores_rows = ignores_rows(source)
    joined.groups = source.groups
    return joined


class IterableSource(_Probed, StreamSource):
    """An iterable data set.

    Args:
        dataset: Its ``__iter__`` starts a pass. ``set_epoch`` is called before each pass, if it exists.
        collate: Makes a batch of samples.
        weight: The number of samples that the stream counts as, or None if that is unknown.

    Raises:
        DataError: If the first samples cannot be read and collated.
    """

    def __init__(self, dataset: Any, collate: Collator, weight: int | None) -> None:
        self._dataset = dataset
        self._collate = collate
        self.weight = weight
        with seeded(0):
            try:
                self._first = list(islice(self.open(0), _PROBED))
            except Exception as error:
                raise DataError(f"the first samples cannot be read: {describe(error)}") from error
            if not self._first:
                raise DataError("the iterable data set has no samples")
            examined = collate.examine(self._first_samples(_PROBED), _PROBED, "samples of the stream")
            has_labels = have_class_labels(self._first, collate.target_key)
            targets = examined.batch.targets
            soft_labels = False
            if has_labels and targets is not None and are_soft_labels(targets):
                soft_labels = not bring_probabilities(self._first, targets.shape[1])
            self._learn_forms(examined._replace(soft_labels=soft_labels))
            self._learn(examined.batch, class_names(dataset, collate.target_key))

    def open(self, pass_: int) -> Iterator[Any]:
        if hasattr(self._dataset, "set_epoch"):
            self._dataset.set_epoch(pass_)
        samples: Iterator[Any] = iter(self._dataset)
        return samples

    def collate(self, samples: list[Any]) -> Batch:
        return self._collate(samples, len(samples), "samples of the stream")

    def example(self, count: int) -> Batch:
        return _example(lambda size: self.collate(self._first_samples(size)), count)

    def _first_samples(self, count: int) -> list[Any]:
        # Copies, because a collate_fn may change its samples, for example by popping their labels.
        return [copy(self._first[number % len(self._first)]) for number in range(count)]


def probe(sources: Mapping[str, object], *, for_workers: bool) -> None:
    """Let each new :class:`MapSource` learn the form of its batches. An error begins with the source's key.

    A data set may open its file or connection on first use, so that each worker gets its own. With
    ``for_workers``, one forked process therefore reads the samples. If that leaves anything open, the rank
    does not read these sources later either.
    """
    unprobed = {
        name: source
        for name, source in sources.items()
        if isinstance(source, MapSource) and not source._probed
    }

    def examine() -> Iterator[_Findings]:
        for name, source in unprobed.items():
            with about(name):
                yield source._examine()

    def examine_and_watch() -> tuple[list[_Findings], bool]:
        """Examine the sources, and also return whether that has opened a file or set an attribute."""
        held = held_objects(source._dataset for source in unprobed.values())
        datasets = [value for value in held if hasattr(type(value), "__getitem__")]
        before = _handles(datasets)
        return list(examine()), not _handles(datasets) <= before

    if for_workers and unprobed:
        all_findings, opens_lazily = in_fork(examine_and_watch)
    else:
        all_findings = list(examine())
        opens_lazily = False

    for (name, source), findings in zip(unprobed.items(), all_findings, strict=True):
        with about(name):
            source._adopt(findings, opens_lazily=opens_lazily)


@contextmanager
def about(name: str) -> Iterator[None]:
    """Begin the message of a DataError with the name of the data set."""
    try:
        yield
    except DataError as error:
        raise DataError(f"{name}: {error}") from error.__cause__


def _example(read: Callable[[int], Batch], count: int) -> Batch:
    """Return a batch of ``count`` samples, even if ``collate_fn`` takes only pairs, as timm's Mixup does."""
    try:
        return read(count)
    except DataError:
        if count % 2:
            with suppress(DataError):
                return read(count + 1).narrow(0, count)
        raise


def _handles(datasets: list[Any]) -> set[object]:
    """Return this process's open files, and the data sets' attributes that are set and are not samples."""
    return {
        *open_files(),
        *(
            (id(dataset), name)
            for dataset in datasets
            for name, value in attributes(dataset).items()
            if not issubclass(type(value), Tensor | np.ndarray | list | None)  # isinstance may run a proxy
        ),
    }


def _without_rows(tensor: Tensor) -> Tensor:
    """Return a plain tensor of this dtype and sample shape. Subclasses such as MetaTensor may need rows."""
    if tensor.is_nested:
        return tensor
    return torch.empty((0, *tensor.shape[1:]) if tensor.dim() else (), dtype=tensor.dtype, device="cpu")


def _as_rows(inputs: Tensor) -> Array:
    """Return inputs as int64 or float32, or as float64 if the batch has kept that."""
    floats = torch.promote_types(inputs.dtype, torch.float32)
    return inputs.detach().to("cpu", floats if inputs.is_floating_point() else torch.int64).numpy()


def _has_targets(batch: Batch, labels: Array) -> bool:
    targets = batch.targets
    return targets is not None and not targets.is_floating_point() and targets.tolist() == labels.tolist()


def _structure(value: Any) -> str:
    """Describe the types and numbers of dimensions of a batch's tensors. Their sizes may vary."""
    if isinstance(value, Tensor):
        return f"{value.dim()}-d {'float' if value.is_floating_point() else 'integer'}"
    if isinstance(value, dict):
        tensors = sorted((str(name), item) for name, item in value.items() if isinstance(item, Tensor))
        return "{" + ", ".join(f"{name}: {_structure(item)}" for name, item in tensors) + "}"
    if isinstance(value, tuple):
        return f"({', '.join(map(_structure, value))})"
    return "none" if value is None else type(value).__name__
