"""Recognises class labels that reach the batch as probabilities, as under MixUp or label smoothing."""

from collections.abc import Mapping
from numbers import Integral
from typing import Any

from torch import Tensor

from hpc_fl.data.batch import TARGET_KEYS, are_probabilities


def have_class_labels(samples: Any, target_key: str | None) -> bool:
    """Return whether each of these samples holds one integer where a batch has its targets."""
    return isinstance(samples, list) and all(_is_integer(_target(sample, target_key)) for sample in samples)


def are_soft_labels(targets: Tensor | None) -> bool:
    """Return whether a batch's targets are probabilities (rows, classes)."""
    return targets is not None and targets.dim() == 2 and are_probabilities(targets, -1)


def _target(sample: Any, target_key: str | None) -> Any:
    if isinstance(sample, Mapping):
        return next((sample[key] for key in (*TARGET_KEYS, target_key) if key in sample), None)
    if isinstance(sample, tuple | list) and len(sample) > 1:
        return sample[-1]
    return None


def _is_integer(value: Any) -> bool:
    if isinstance(value, Tensor):
        return not value.dim() and not value.is_floating_point()
    return isinstance(value, Integral)
