"""Weight the micro-batches of torch's own losses without probing them, and so without waiting for a GPU.

A loss function is *standard* if it returns the result of one call of a function below, whatever it does to
the outputs and targets first. That call's arguments say what its mean divides by. For a class-index loss,
this is the weight of the labels that are not ignored, which stays on the device and may change with every
batch.
"""

import inspect
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor
from torch.nn import functional
from torch.overrides import TorchFunctionMode

_BY_CLASS: Final = (functional.cross_entropy, functional.nll_loss)
_ELEMENTWISE: Final = (
    functional.binary_cross_entropy,
    functional.binary_cross_entropy_with_logits,
    functional.huber_loss,
    functional.kl_div,
    functional.l1_loss,
    functional.mse_loss,
    functional.poisson_nll_loss,
    functional.smooth_l1_loss,
    functional.soft_margin_loss,
)
_SIGNATURES: Final = {one: inspect.signature(one) for one in (*_BY_CLASS, *_ELEMENTWISE)}
_DIVIDE_BY_WEIGHT: Final = (functional.l1_loss, functional.mse_loss)
"""With ``weight``, their mean divides by the sum of the weights."""


class Intercept(TorchFunctionMode):
    """Hands each call of a standard loss to ``replace``, with its arguments by name."""

    def __init__(self, replace: Callable[[Any, dict[str, Any]], Tensor]) -> None:
        super().__init__()
        self._replace = replace

    def __torch_function__(
        self, func: Any, types: object, args: Iterable[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        if func not in _SIGNATURES:
            return func(*args, **kwargs or {})
        bound = _SIGNATURES[func].bind(*args, **kwargs or {})
        bound.apply_defaults()
        return self._replace(func, dict(bound.arguments))


class Denominator(NamedTuple):
    """The ``value`` by which a standard loss divides. It is None for a sum."""

    value: Tensor | int | None


def denominator_of(loss: Callable[[], Tensor]) -> Denominator | None:
    """Call a loss function without computing the loss itself. Return None unless it is standard."""
    calls: list[tuple[Tensor, Denominator | None]] = []

    def note(function: Any, given: dict[str, Any]) -> Tensor:
        if (found := _denominator(function, given)) is None:
            calls.append((function(**given), None))
        else:
            calls.append((given["input"].new_empty(()), found))
        return calls[-1][0]

    with torch.no_grad(), Intercept(note):
        result = loss()
    is_one_call = len(calls) == 1 and result is calls[0][0] and not result._version
    return calls[0][1] if is_one_call else None


def _denominator(function: Any, given: Mapping[str, Any]) -> Denominator | None:
    outputs, target, weight = given["input"], given["target"], given.get("weight")
    has_legacy_options = given.get("size_average") is not None or given.get("reduce") is not None
    if (
        given["reduction"] == "none"
        or has_legacy_options
        or (function in _DIVIDE_BY_WEIGHT and weight is not None)
    ):
        return None
    if given["reduction"] != "mean":
        return Denominator(len(outputs) if given["reduction"] == "batchmean" else None)
    if function in _ELEMENTWISE:
        return Denominator(torch.broadcast_shapes(outputs.shape, target.shape).numel())  # type: ignore[no-untyped-call]
    if target.is_floating_point():  # Class probabilities are averaged over all but the classes' dimension.
        return Denominator(target.numel() // outputs.shape[min(1, outputs.ndim - 1)])
    counted = target != given["ignore_index"]
    return Denominator(
        counted.sum()
        if weight is None
        else (weight[target.long() * counted] * counted).sum(dtype=torch.float64)
    )


def share_of_mean(function: Any, given: dict[str, Any], total: Tensor) -> Tensor:
    """Return a micro-batch's part of a class-index mean over the ``total`` weight of the whole batch."""
    losses: Tensor = function(**given | {"reduction": "none"})
    # A sum of many 16-bit losses could overflow.
    return (losses.sum(dtype=torch.promote_types(losses.dtype, torch.float32)) / total).to(losses.dtype)
