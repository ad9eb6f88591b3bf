"""Recognises class labels that reach the batch as probabilities, as under MixUp or label smoothing."""

from collections.abc import Mapping
from numbers import Integral, Real
from typing import Any

import numpy as np
import torch
from torch import Tensor

from hpc_fl.data.batch import TARGET_KEYS, are_probabilities


def have_class_labels(samples: Any, target_key: str | None) -> bool:
    """Return whether each of these samples holds one integer where a batch has its targets."""
    return isinstance(samples, list) and all(_is_integer(_target(sample, target_key)) for sample in samples)


def are_codes(targets: Tensor | None) -> bool:
    """Return whether a batch's targets are several floats for each row, such as an ordinal code."""
    return targets is not None and targets.is_floating_point() and targets.dim() == 2 and targets.shape[1] > 1


def are_soft_labels(targets: Tensor | None) -> bool:
    """Return whether a batch's targets are probabilities (rows, classes)."""
    return targets is not None and targets.dim() == 2 and are_probabilities(targets, -1)


def bring_probabilities(samples: Any, classes: int) -> bool:
    """Return whether each sample has probabilities of its own, which no collator made from a label."""
    if isinstance(samples, list):
        return all(_holds_probabilities(sample, classes) for sample in samples)
    return _holds_probabilities(samples, classes)


def _holds_probabilities(value: Any, classes: int) -> bool:
    if isinstance(value, Mapping):
        return any(_holds_probabilities(part, classes) for part in value.values())
    if isinstance(value, tuple | list):
        if not all(isinstance(part, Real) for part in value):
            return any(_holds_probabilities(part, classes) for part in value)
        value = np.array(value, np.float64)
    if isinstance(value, np.ndarray) and value.dtype.kind == "f":
        value = torch.from_numpy(value.astype(np.float64))
    return isinstance(value, Tensor) and value.shape[-1:] == (classes,) and are_probabilities(value, -1)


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
