"""Turns a list of samples into a :class:`Batch`."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

import torch
from torch.utils.data import default_collate

from hpc_fl.data.batch import Batch, as_batch
from hpc_fl.data.loading.reading import describe
from hpc_fl.data.masked import require_unmasked
from hpc_fl.errors import DataError, few


@dataclass(frozen=True)
class Collator:
    """Applies the user's ``collate_fn``, or torch's default.

    Attributes:
        collate_fn: The user's function, or None.
        target_key: See :func:`as_batch`.
        float64: See :func:`as_batch`.
        float64_targets: See :func:`as_batch`.
    """

    collate_fn: Callable[[list[Any]], Any] | None
    target_key: str | None
    float64: bool = False
    float64_targets: bool = False

    def __call__(self, samples: Any, size: int, which: str) -> Batch:
        """Collate ``size`` samples, which an error message calls ``which``."""
        try:
            if self.collate_fn is not None:
                collated = self.collate_fn(samples)
            else:
                collated = default_collate([_with_tensors(sample) for sample in samples])
        except Exception as error:
            if self.collate_fn is not None:
                raise DataError(
                    f"collate_fn failed on {which}: {describe(error)}{_columns(samples)}"
                ) from error
            if isinstance(error, DataError):
                raise DataError(f"{which}: {error}") from None
            raise DataError(
                f"{which} cannot be stacked ({describe(error)}). Let the data set return tensors, "
                "and pass from_torch a collate_fn that pads if the sizes differ"
                f"{_columns(samples)}."
            ) from error
        return as_batch(
            collated, size, self.target_key, float64=self.float64, float64_targets=self.float64_targets
        )


def _columns(samples: Any) -> str:
    """Return a clause that names the samples' columns, if they have any, beginning with those of text."""
    first = samples[0] if isinstance(samples, list) and samples else None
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
        except (TypeError, ValueError):  # such as [features, label]
            pass
    return [_field(item) for item in value]


def _first_item(value: Any) -> Any:
    while isinstance(value, list) and value:
        value = value[0]
    return value
