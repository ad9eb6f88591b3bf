"""Finds out whether a classifier returns probabilities in place of logits.

Values between 0 and 1 prove nothing, so the operations decide: they bound the outputs to [0, 1] whatever the
inputs, or the loss hands the outputs to torch's ``binary_cross_entropy``. All other outputs count as logits.
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from math import inf
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor, nn, no_grad
from torch.overrides import TorchFunctionMode
from torch.utils import _pytree as pytree
from torch.utils.weak import WeakTensorKeyDictionary

from hpc_fl.data.batch import Batch
from hpc_fl.engine.trials.forward import TrialResult
from hpc_fl.engine.trials.probe import attempt
from hpc_fl.models.compiled import eager_trial
from hpc_fl.models.state import undo
from hpc_fl.training.objectives.losses import CustomLoss, scores_classes
from hpc_fl.training.objectives.target_shapes import trying


class _Bounds(NamedTuple):
    low: float
    high: float


_UNBOUNDED: Final = _Bounds(-inf, inf)
_UNIT: Final = _Bounds(0.0, 1.0)
_SOFTMAXES: Final = {"softmax": _UNIT, "log_softmax": _Bounds(-inf, 0.0)}
_ELEMENTWISE: Final = (
    "sigmoid", "special_expit", "hardsigmoid", "tanh", "exp", "clamp", "clip", "neg", "reciprocal",
    "add", "radd", "sub", "rsub", "mul", "rmul", "div", "rdiv", "truediv", "rtruediv",
)  # fmt: skip
"""The operations whose result is extreme where each argument is at one of its bounds, or is 0."""
_KEEPING: Final = (
    "getitem", "cat", "clamp", "clip", "clone", "contiguous", "double", "flatten", "float", "mean", "permute",
    "reshape", "reshape_as", "squeeze", "stack", "to", "transpose", "unsqueeze", "view", "view_as",
    "amax", "max",
)  # fmt: skip
"""The operations whose result stays within the bounds of their first argument."""
_SUM_TOLERANCE: Final = 1e-5


class _Watch(TorchFunctionMode):
    """Follows the bounds of tensors through torch's operations. Without ``computes``, none get new bounds."""

    def __init__(self, *, computes: bool) -> None:
        super().__init__()
        self._computes = computes
        self.bounds: Any = WeakTensorKeyDictionary()
        self.reached_bce = False

    def holds_probabilities(self, tensor: object) -> bool:
        low, high = self._bounds_of(tensor)
        return isinstance(tensor, Tensor) and 0 <= low < high <= 1

    def __torch_function__(
        self, func: Any, types: Any, args: Any = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        result = func(*args, **(kwargs or {}))
        name = getattr(func, "__name__", "").strip("_")
        if name == "binary_cross_entropy" and args:
            self.reached_bce |= self.holds_probabilities(args[0])
        values = result[0] if name == "max" and isinstance(result, tuple) else result  # It may add indices.
        if isinstance(values, Tensor):
            self.bounds[values] = self._result_bounds(name, func, args, kwargs or {})
        return result

    def _bounds_of(self, value: object) -> _Bounds:
        if isinstance(value, int | float):
            return _Bounds(value, value)
        bounds: _Bounds = self.bounds.get(value, _UNBOUNDED) if isinstance(value, Tensor) else _UNBOUNDED
        return bounds

    def _result_bounds(
        self, name: str, func: Callable[..., Tensor], args: Sequence[Any], kwargs: Mapping[str, Any]
    ) -> _Bounds:
        if self._computes and name in _SOFTMAXES:
            return _SOFTMAXES[name]
        if self._computes and name in _ELEMENTWISE and "out" not in kwargs:
            return _elementwise_bounds(func, list(map(self._bounds_of, args)), kwargs)
        resizes = name == "interpolate" and kwargs.get("mode") != "bicubic"  # Cubic interpolation overshoots.
        if args and (resizes or name in _KEEPING):
            parts = list(map(self._bounds_of, pytree.tree_leaves(args[0])))
            return _Bounds(min(part.low for part in parts), max(part.high for part in parts))
        return _UNBOUNDED


def _elementwise_bounds(
    func: Callable[..., Tensor], arguments: Sequence[_Bounds], kwargs: Mapping[str, Any]
) -> _Bounds:
    """Return the extremes of ``func`` over all combinations of its arguments' bounds and poles."""
    points = [
        torch.tensor([low, min(max(0.0, low), high), high], dtype=torch.float32, device="cpu")
        for low, high in arguments
    ]
    with suppress(Exception):
        grids = [grid.clone() for grid in torch.meshgrid(points, indexing="ij")]  # func may work in place.
        values = func(*grids, **kwargs)
        if not values.isnan().any():
            return _Bounds(float(values.min()), float(values.max()))
    return _UNBOUNDED


def sum_to_one(outputs: Tensor, dim: int) -> bool:
    """Return whether the outputs are probability distributions along ``dim``, up to their own rounding."""
    if not outputs.is_floating_point() or not outputs.numel():
        return False
    tolerance = max(_SUM_TOLERANCE, torch.finfo(outputs.dtype).eps)
    return bool((outputs >= 0).all() and ((outputs.float().sum(dim) - 1).abs() <= tolerance).all())


def class_dims(outputs: Tensor, targets: Tensor | None) -> list[int]:
    """Return the dimensions in which the outputs could hold the classes of integer targets."""
    return [dim for dim in (1, -1) if targets is not None and scores_classes(outputs, targets, dim)]


@no_grad()
def with_probabilities(trial: TrialResult, module: nn.Module, batch: Batch) -> TrialResult:
    """Return ``trial`` with the modes in which the module returns probabilities. The module is unchanged."""
    modes = {layer: layer.training for layer in module.modules()}
    # Training mode is tried only if evaluation mode gives probabilities.
    for mode in ("eval", "train"):
        watch = _Watch(computes=True)
        for layer in modes:  # The model's own train() may do more, such as merging an adapter.
            layer.training = mode == "train"
        with undo.trial(module, weights=False), eager_trial(), watch:
            outputs = attempt(module, trial.call, batch).logits
        if outputs is None or not watch.holds_probabilities(outputs):
            break
        dims = class_dims(outputs, trial.targets)
        if dims and not any(sum_to_one(outputs, dim) for dim in dims):
            break
        trial = replace(trial, probabilities=(*trial.probabilities, mode), calls_bce=watch.reached_bce)
    for layer, training in modes.items():
        layer.training = training
    return trial


def calls_bce(loss: CustomLoss, outputs: Tensor, targets: Tensor) -> bool:
    """Return whether a user's loss hands the outputs to ``binary_cross_entropy``, as ``nn.BCELoss`` does."""
    watch = _Watch(computes=False)
    outputs = outputs.clone()
    watch.bounds[outputs] = _UNIT
    with suppress(Exception), trying(outputs), watch:  # check_outputs reports a loss that fails.
        loss.per_sample(outputs, targets.clone())
    return watch.reached_bce
