"""Turns a list of samples into a :class:`Batch`."""

from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any, Final, NamedTuple

import torch
from torch.utils.data import default_collate

from hpc_fl.data.batch import Batch, as_batch
from hpc_fl.data.loader_form import LoaderBatch, form_of
from hpc_fl.data.loading.reading import describe
from hpc_fl.data.masked import require_unmasked
from hpc_fl.data.pytorch.soft_labels import are_codes, have_class_labels
from hpc_fl.data.source import Forms, GivenPair
from hpc_fl.errors import DataError, few

_TEST_ADVICE: Final = (
    "Test samples can have their own collate function, as from_torch(test_collate_fn=...), and their own "
    "batch size: evaluate.batch_size=1 scores samples of unequal sizes one at a time"
)


class Examined(NamedTuple):
    """A first batch, and what it shows of the batches that the user's functions can get.

    Attributes:
        batch: The converted batch, or the unconverted one if there is a ``refusal``.
        forms: Both forms of the batch, if it has both.
        pair: How a DataLoader yields the batch, if that is a pair of tensors.
        refusal: Why the batch cannot be converted, or None.
        hides_groups: Whether ``collate_fn`` took the samples only without the column of their groups.
        coded_labels: Whether the samples have class labels, of which the batch holds several floats each.
        soft_labels: Whether the batch holds the samples' class labels as probabilities.
    """

    batch: Batch
    forms: Forms | None = None
    pair: GivenPair | None = None
    refusal: str | None = None
    hides_groups: bool = False
    coded_labels: bool = False
    soft_labels: bool = False


@dataclass(frozen=True)
class Collator:
    """Applies the user's ``collate_fn``, or torch's default.

    Attributes:
        collate_fn: The user's function, or None.
        target_key: See :func:`as_batch`.
        float64: See :func:`as_batch`.
        float64_targets: See :func:`as_batch`.
        converts: Whether batches are divided into inputs and targets.
        group_key: The column that holds the samples' groups, if any.
        hides_groups: Whether ``collate_fn`` gets the samples without that column.
        for_tests: Whether the samples are test samples.
        argument: The argument of ``from_torch`` that has given ``collate_fn``.
        test_collate_fn: The user's function for test samples, if there is a separate one.
    """

    collate_fn: Callable[[list[Any]], Any] | None
    target_key: str | None
    float64: bool = False
    float64_targets: bool = False
    converts: bool = True
    group_key: str | None = None
    hides_groups: bool = False
    for_tests: bool = False
    argument: str = "collate_fn"
    test_collate_fn: Callable[[list[Any]], Any] | None = None

    def of_tests(self) -> "Collator":
        """Return the collator for test samples."""
        if self.test_collate_fn is None:
            return replace(self, for_tests=True)
        return replace(self, for_tests=True, collate_fn=self.test_collate_fn, argument="test_collate_fn")

    def __call__(self, samples: Any, size: int, description: str) -> Batch:
        """Collate ``size`` samples, which an error message calls ``description``."""
        if not self.converts:
            return LoaderBatch.of(self.as_loader(samples, description), size)
        return self._converted(self._collated(samples, description, _with_tensors), size)

    def as_loader(self, samples: Any, description: str) -> Any:
        """Collate samples exactly as a DataLoader does."""
        return self._collated(samples, description, lambda sample: sample)

    def examine(self, samples: Any, size: int, description: str) -> Examined:
        """Collate a first batch. If ``collate_fn`` fails, try it again without the column of the groups."""
        first = _first_sample(samples)
        if self.collate_fn is None or not (isinstance(first, Mapping) and self.group_key in first):
            return self._examine(samples, size, description)

        # These copies are made first, because a call that fails may have changed its samples.
        without_groups = _without_column(samples, self.group_key)
        try:
            return self._examine(samples, size, description)
        except DataError as error:
            first_failure = describe(error.__cause__ or error)
        try:
            examined = self._examine(without_groups, size, description)
        except DataError as error:
            raise DataError(
                f"{error}. This was without {self.group_key!r}, the column of groups, which can stay in the "
                f"data set. With that column, {self.argument} had failed too: {first_failure}"
            ) from error.__cause__
        return examined._replace(hides_groups=True)

    def adapted_to(self, examined: Examined) -> "Collator":
        """Return the collator for all later batches, given what :meth:`examine` has found."""
        return replace(self, converts=examined.refusal is None, hides_groups=examined.hides_groups)

    def _examine(self, samples: Any, size: int, description: str) -> Examined:
        """Collate samples in both forms, with only one call of ``collate_fn``, which may keep state."""
        has_labels = have_class_labels(samples, self.target_key)  # collate_fn may take them out.
        collated = self._collated(samples, description, _with_tensors)
        try:
            batch = self._converted(collated, size)
        except DataError as error:
            return Examined(LoaderBatch.of(collated, size), refusal=str(error))
        examined = Examined(batch, coded_labels=has_labels and are_codes(batch.targets))

        # The forms only serve a notice, which is not worth ending a run.
        with suppress(Exception):
            if self.collate_fn is None:
                collated = self.as_loader(samples, description)
            forms = Forms(form_of(batch.as_collated()), form_of(collated))
            return examined._replace(forms=forms, pair=_pair(collated))
        return examined

    def _converted(self, collated: Any, size: int) -> Batch:
        return as_batch(
            collated, size, self.target_key, float64=self.float64, float64_targets=self.float64_targets
        )

    def _collated(self, samples: Any, description: str, prepare: Callable[[Any], Any]) -> Any:
        """Apply ``collate_fn`` to the samples, or else torch's default to the prepared samples."""
        if self.hides_groups:
            samples = _without_column(samples, self.group_key)
        try:
            if self.collate_fn is not None:
                return self.collate_fn(samples)
            return default_collate([prepare(sample) for sample in samples])
        except Exception as error:
            advice = _columns(samples)
            if self.for_tests:
                advice += f". {_TEST_ADVICE}"
            if self.collate_fn is not None:
                raise DataError(
                    f"{self.argument} failed on {description}: {describe(error)}{advice}"
                ) from error
            if isinstance(error, DataError):
                raise DataError(f"{description}: {error}") from None
            raise DataError(
                f"{description} cannot be stacked ({describe(error)}). Let the data set return tensors, "
                f"and pass from_torch a collate_fn that pads if the sizes differ{advice}."
            ) from error


def _pair(collated: Any) -> GivenPair | None:
    if not isinstance(collated, tuple | list) or len(collated) != 2:
        return None
    x, y = collated
    are_tensors = isinstance(x, torch.Tensor) and isinstance(y, torch.Tensor)
    return GivenPair(type(collated), (x.dtype, y.dtype)) if are_tensors else None


def _first_sample(samples: Any) -> Any:
    return samples[0] if isinstance(samples, list) and samples else None


def _without_column(samples: list[Any], column: str | None) -> list[Any]:
    """Return the samples without one column. The data set's own dictionaries stay as they are."""
    stripped = []
    for sample in samples:
        if isinstance(sample, Mapping):
            stripped.append({name: value for name, value in sample.items() if name != column})
        else:
            stripped.append(sample)
    return stripped


def _columns(samples: Any) -> str:
    """Return a clause that names the samples' columns, if they have any, beginning with those of text."""
    first = _first_sample(samples)
    if not isinstance(first, Mapping):
        return ""
    names = sorted(first, key=lambda name: not isinstance(first[name], str | None))
    listed = few([f"{name} ({type(first[name]).__name__})" for name in names], 12)
    return f". The samples have the columns {listed}: remove any that the model does not need, such as an id"


def _with_tensors(sample: Any) -> Any:
    """Convert a sample's lists of numbers to tensors, which torch's default would transpose instead."""
    if isinstance(sample, Mapping):
        return {name: _field(value) for name, value in sample.items()}
    if isinstance(sample, tuple):
        return [_field(value) for value in sample]
    return _field(sample)


def _field(value: Any) -> Any:
    """Convert one field of a sample: a list of numbers becomes a tensor, also inside lists and mappings."""
    for part in value if isinstance(value, tuple) else (value,):
        require_unmasked(part, "an array")
    if not isinstance(value, list):
        return _with_tensors(value) if isinstance(value, Mapping) else value
    if isinstance(first := _first_item(value), int | float):
        try:
            # Python's floats are float64. as_batch decides later whether to round them.
            return torch.tensor(value, dtype=torch.float64 if isinstance(first, float) else None)
        except TypeError, ValueError:  # such as [features, label]
            pass
    return [_field(item) for item in value]


def _first_item(value: Any) -> Any:
    while isinstance(value, list) and value:
        value = value[0]
    return value
