"""Finds out whether a user's loss or metric takes one number per sample as targets (b,) or (b, 1).

Stores keep such targets as (b, 1), and code has been written for either shape. Torch does not reject the
wrong one: it broadcasts (b,) with (b, 1) to (b, b), which compares every output with every target.

A run therefore passes float targets in the shape that does not broadcast, with a notice, and rejects a loss
that broadcasts with both, or that has another meaning with each.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import replace
from typing import Any, Final, NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode
from torch.utils import _pytree as pytree

from hpc_fl.core.rng import GLOBAL_GENERATORS
from hpc_fl.errors import ModelError
from hpc_fl.training.objectives.losses import CustomLoss

Compare = Callable[[Tensor, Tensor], Any]
"""A function of (outputs, targets)."""

BROADCAST_ADVICE: Final = (
    "Give both one shape, as with targets.reshape(outputs.shape). If all pairs are meant, write "
    "outputs[:, None] and targets[None, :]."
)
_SIZES: Final = (2, 4)
"""The batch sizes of the trials. With only one, another dimension of that size could pass for the samples."""


class BroadcastWatch(TorchFunctionMode):
    """Notices an operation that broadcasts the samples of ``targets`` against those of another tensor.

    Attributes:
        found: A description of the first such operation, or None.
    """

    def __init__(self, targets: Tensor) -> None:
        super().__init__()
        self._rows = targets.shape[:1]
        self._of_targets = {id(targets): targets}  # Holding the tensors keeps their ids unique.
        self.first_broadcast: str | None = None

    def __torch_function__(
        self, func: Any, types: Any, args: Any = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        result = func(*args, **(kwargs or {}))
        operands = [tensor for tensor in _tensors((args, kwargs)) if tensor.shape[:1] == self._rows]
        from_targets = [tensor for tensor in operands if id(tensor) in self._of_targets]
        others = [tensor for tensor in operands if id(tensor) not in self._of_targets]
        if from_targets and not others:
            self._of_targets.update((id(tensor), tensor) for tensor in _tensors(result))

        pairs = ((target, other) for target in from_targets for other in others)
        for target, other in pairs:
            # Functions such as mse_loss reduce the pairs before they return.
            reduces = getattr(func, "__name__", "").endswith("_loss")
            shape = _crossed(target.shape, other.shape)
            if shape and (reduces or any(output.shape == shape for output in _tensors(result))):
                self.first_broadcast = self.first_broadcast or (
                    f"it broadcasts {tuple(other.shape)} with targets {tuple(target.shape)} "
                    f"to {tuple(shape)}, which compares each sample's output with the targets of all samples"
                )
        return result


def _tensors(tree: Any) -> list[Tensor]:
    return [leaf for leaf in pytree.tree_leaves(tree) if isinstance(leaf, Tensor)]


def _crossed(first: torch.Size, second: torch.Size) -> torch.Size | None:
    """Return the broadcast shape if it puts the two first dimensions in different places."""
    short, long = sorted((first, second), key=len)
    if len(short) < len(long) and long[len(long) - len(short)] == 1:
        with suppress(ValueError):
            return torch.Size(np.broadcast_shapes(first, second))
    return None


class TargetShape(NamedTuple):
    """Whether a function gets its targets as (b,), and a notice if that choice was not the obvious one."""

    flat: bool
    notice: str = ""


def with_target_shape(loss: CustomLoss, outputs: Tensor, targets: Tensor, *, flat: bool) -> CustomLoss:
    """Return the loss with the shape of targets that it was written for, which is the data's if both work.

    Args:
        loss: The user's loss.
        outputs: The model's outputs for a few samples.
        targets: The targets of these samples, as the stores keep them.
        flat: Whether the user gave targets (b, 1) as (b,).

    Raises:
        ModelError: If the loss broadcasts the outputs against the targets in every shape.
    """
    as_stored = loss.values
    as_flat = replace(loss, flat_targets=True).values
    with trying(outputs):
        if not is_column(targets):
            _refuse_broadcast(_problem(as_stored, outputs, targets))
            return loss

        # Keep the shape that the user gave if it works. Otherwise take the other one, if that works.
        forms = {False: as_stored, True: as_flat}
        problem = _problem(forms[flat], outputs, targets)
        if problem is None and not (flat and _mixes_samples(as_flat, outputs)):
            return replace(loss, flat_targets=flat)
        if _problem(forms[not flat], outputs, targets) is not None:
            _refuse_broadcast(problem)
            return replace(loss, flat_targets=flat)
        if problem is not None:
            return replace(loss, flat_targets=not flat, notice=_changed("training.loss", problem, not flat))
        return _with_shape_by_values(loss, outputs)


def _with_shape_by_values(loss: CustomLoss, outputs: Tensor) -> CustomLoss:
    """Choose for a loss that runs with both shapes of targets, and mixes the samples with (b,)."""
    flat_loss = replace(loss, flat_targets=True)
    if _same(_on_made_up(loss.per_sample, outputs), _on_made_up(flat_loss.per_sample, outputs)):
        return flat_loss
    if _ignores_pairing(flat_loss.per_sample, outputs):  # Code for (b, 1), such as targets[..., 0].
        problem = _Problem("it compares all outputs with one value")
        return replace(loss, notice=_changed("training.loss", problem, flat=False))
    return replace(loss, depends_on_shape=True)


def metric_target_shape(name: str, metric: Compare, outputs: Tensor, targets: Tensor) -> TargetShape:
    """Return the shape in which a metric gets ``targets`` (n, 1): that one, unless only (n,) suits it."""

    def as_flat(tensor: Tensor, column: Tensor) -> Any:
        return metric(tensor, column.squeeze(1))

    with trying(outputs):
        problem = _problem(metric, outputs, targets)
        if problem is None and _ignores_pairing(metric, outputs) and not _ignores_pairing(as_flat, outputs):
            problem = _Problem("it compares each output with all targets", broadcasts=True)  # as in NumPy
        if problem is None or _problem(as_flat, outputs, targets) is not None:
            return TargetShape(flat=False)
    return TargetShape(True, _changed(f"metric {name!r}", problem, flat=True))


def is_column(targets: Tensor | None) -> bool:
    """Return whether targets are floats (b, 1), which the user may have given as (b,)."""
    return targets is not None and targets.is_floating_point() and targets.shape[1:] == (1,)


class _Problem(NamedTuple):
    reason: str
    broadcasts: bool = False


def _changed(subject: str, problem: _Problem, flat: bool) -> str:
    used, other = ("(b,)", "(b, 1)") if flat else ("(b, 1)", "(b,)")
    return f"{subject} gets targets of shape {used}, because with {other} {problem.reason}"


def _refuse_broadcast(problem: _Problem | None) -> None:
    if problem is not None and problem.broadcasts:
        raise ModelError(f"training.loss cannot be used: {problem.reason}. {BROADCAST_ADVICE}")


@contextmanager
def trying(outputs: Tensor) -> Iterator[None]:
    """Keep the trials' warnings and random draws from the run."""
    gpus = [outputs.device] if outputs.is_cuda else []
    with GLOBAL_GENERATORS, torch.random.fork_rng(devices=gpus), warnings.catch_warnings():
        warnings.simplefilter("ignore")
        yield


def _problem(function: Compare, outputs: Tensor, targets: Tensor) -> _Problem | None:
    """Return why the function cannot take these samples, repeated to several batch sizes, or None."""
    broadcasts = []
    failure = None
    for size in _SIZES:
        rows = torch.arange(size, device=outputs.device) % len(outputs)
        trial_outputs = outputs[rows]
        trial_targets = targets[rows]
        watch = BroadcastWatch(trial_targets)
        try:
            with watch:
                function(trial_outputs, trial_targets)
        except Exception as error:  # The user's code may raise anything.
            failure = _Problem(f"it fails ({str(error).partition(chr(10))[0]})")
        broadcasts.append(watch.first_broadcast)
    # A broadcast counts only if it shows at every size.
    return _Problem(str(broadcasts[-1]), broadcasts=True) if all(broadcasts) else failure


def _on_made_up(function: Compare, like: Tensor, rows: Any = slice(None), order: Any = None) -> Any:
    """Return the result for ``rows`` of four made-up samples, or None if the function fails.

    Real samples may be equal or private. ``order`` rearranges the targets alone.
    """
    generator = torch.Generator().manual_seed(0)
    outputs = torch.rand(4, *like.shape[1:], dtype=torch.float32, generator=generator).to(like)
    # Some lie on either side of the outputs, or an absolute error would not depend on the pairing.
    targets = torch.tensor([[0.6], [0.01], [0.99], [0.3]], dtype=torch.float32, device=like.device)
    with suppress(Exception), torch.random.fork_rng(devices=[like.device] if like.is_cuda else []):
        return function(outputs[rows], targets[rows if order is None else order])
    return None


def _same(first: Any, second: Any) -> bool:
    try:
        torch.testing.assert_close(first, second, rtol=1e-4, atol=1e-6, equal_nan=True)
    except AssertionError, TypeError, ValueError:
        return False
    return True


def _mixes_samples(loss: Compare, like: Tensor) -> bool:
    """Return whether a sample's loss depends on the other samples of its batch. A scalar does not show."""
    whole = _on_made_up(loss, like)
    half = _on_made_up(loss, like, slice(2, None))
    return whole is not None and whole.dim() > 0 and not _same(whole[2:], half)


def _ignores_pairing(metric: Compare, like: Tensor) -> bool:
    """Return whether a metric or a loss is the same if the targets belong to other outputs."""
    return _same(_on_made_up(metric, like), _on_made_up(metric, like, order=[0, 2, 1, 3]))
