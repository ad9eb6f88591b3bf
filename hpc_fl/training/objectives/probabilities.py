"""Finds out whether a binary classifier returns probabilities in place of logits.

Values between 0 and 1 prove nothing, so the operations decide: the outputs come from a sigmoid or a softmax,
or the loss hands them to torch's ``binary_cross_entropy``. All other outputs count as logits.
"""

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final
from weakref import WeakValueDictionary

from torch import Tensor, nn, no_grad
from torch.overrides import TorchFunctionMode
from torch.utils import _pytree as pytree

from hpc_fl.data.batch import Batch
from hpc_fl.models.compiled import eager_trial
from hpc_fl.models.trials.forward import TrialResult
from hpc_fl.models.trials.preserve import preserved_buffers
from hpc_fl.training.objectives.losses import CustomLoss
from hpc_fl.training.objectives.probe import attempt
from hpc_fl.training.objectives.target_shapes import trying

_ACTIVATIONS: Final = ("sigmoid", "special_expit", "softmax")
_KEEPING: Final = (
    "getitem", "cat", "clamp", "clip", "clone", "contiguous", "double", "flatten", "float", "mean", "permute",
    "reshape", "reshape_as", "squeeze", "stack", "to", "transpose", "unsqueeze", "view", "view_as",
    "amax", "max",
)  # fmt: skip
"""The operations whose result holds probabilities if their first argument does."""


class _Watch(TorchFunctionMode):
    """Follows the results of ``sources`` through the operations that keep them probabilities."""

    def __init__(self, sources: tuple[str, ...]) -> None:
        super().__init__()
        self._sources = sources
        self.followed = WeakValueDictionary[int, Tensor]()
        self.reached_bce = False

    def __torch_function__(
        self, func: Any, types: Any, args: Any = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        result = func(*args, **(kwargs or {}))
        name = getattr(func, "__name__", "").strip("_")
        is_followed = bool(args) and all(id(leaf) in self.followed for leaf in pytree.tree_leaves(args[0]))
        self.reached_bce |= is_followed and name == "binary_cross_entropy"
        # Cubic interpolation overshoots.
        resizes = name == "interpolate" and (kwargs or {}).get("mode") != "bicubic"
        if name in self._sources or (is_followed and (resizes or name in _KEEPING)):
            values = result[0] if isinstance(result, tuple) else result  # max also returns indices.
            self.followed[id(values)] = values
        else:
            self.followed.pop(id(result), None)  # The operation may have worked in place.
        return result


@no_grad()
def with_probabilities(trial: TrialResult, module: nn.Module, batch: Batch) -> TrialResult:
    """Return ``trial`` with the modes in which the module returns probabilities. The module is unchanged."""
    modes = {layer: layer.training for layer in module.modules()}
    # Training mode is tried only if evaluation mode gives probabilities.
    for mode in ("eval", "train"):
        watch = _Watch(_ACTIVATIONS)
        with preserved_buffers(module), eager_trial(), watch:
            module.train(mode == "train")
            outputs = attempt(module, trial.call, batch).logits
        if id(outputs) not in watch.followed:
            break
        trial = replace(trial, probabilities=(*trial.probabilities, mode), calls_bce=watch.reached_bce)
    for layer, training in modes.items():
        layer.training = training
    return trial


def calls_bce(loss: CustomLoss, outputs: Tensor, targets: Tensor) -> bool:
    """Return whether a user's loss hands the outputs to ``binary_cross_entropy``, as ``nn.BCELoss`` does."""
    watch = _Watch(())
    outputs = outputs.clone()
    watch.followed[id(outputs)] = outputs
    with suppress(Exception), trying(outputs), watch:  # check_outputs reports a loss that fails.
        loss.per_sample(outputs, targets.clone())
    return watch.reached_bce
