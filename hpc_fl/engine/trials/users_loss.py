"""Loads the user's own loss function, and tries it while the model still holds what ``forward`` stores."""

from __future__ import annotations

from dataclasses import replace

import torch
from torch import nn

from hpc_fl.config import Config
from hpc_fl.config.functions import import_function
from hpc_fl.config.split_choice import SplitKind, choose_split
from hpc_fl.config.training import FROM_PYTHON
from hpc_fl.core.rng import GLOBAL_GENERATORS
from hpc_fl.data import Dataset
from hpc_fl.data.stores.on_demand import example_of
from hpc_fl.engine.plan.training.loss import make_loss
from hpc_fl.engine.trials.module import BuiltModule
from hpc_fl.engine.trials.probe import attempt_with_graph
from hpc_fl.errors import ConfigError
from hpc_fl.models.state import undo
from hpc_fl.training.objectives.losses import LOSSES, CustomLoss, LossFunction


def with_users_loss(
    config: Config, built: BuiltModule, dataset: Dataset, given: LossFunction | None, *, resumed: bool
) -> BuiltModule:
    """Return ``built`` with the ``given`` or configured loss function, if there is one.

    Raises:
        ConfigError: If the function cannot be loaded, or a setting cannot work with it.
        ModelError: If the model's outputs cannot enter it.
    """
    function = _function(config.training.loss, given)
    if function is None or not config.calls_model:
        return built
    module = built.module
    trial = replace(built.trial, call=replace(built.trial.call, dtype=built.dtype))
    if trial.targets is not None and trial.targets.is_floating_point():
        trial = replace(trial, targets=trial.targets.to(built.dtype))
    with GLOBAL_GENERATORS, undo.trial(module), torch.enable_grad():
        attempt_with_graph(module.train(), trial.call, example_of(dataset.train, 2, trial.outputs.device))
        loss = make_loss(config, dataset, trial, function)
    assert isinstance(loss, CustomLoss)

    read = {name for name, parameter in module.named_parameters() if id(parameter) in loss.reached}
    if loss.reduces and config.training.dp is not None:
        raise ConfigError(
            "training.dp needs each sample's loss, but training.loss returns one number for a batch. Let it "
            "return one value per sample, as with reduction='none'."
        )
    if read and not resumed and (remedy := _why_model_is_unreadable(config, built)):
        raise ConfigError(f"training.loss reads the model's own tensors, but {remedy}.")
    warnings = built.warnings
    if len(loss.reached) > len(read):
        warnings += (
            "warning: training.loss has parameters of its own, which the run does not train. Freeze them, or "
            "make them part of the model.",
        )
    unreached = tuple(name for name in built.unreached if name not in read)
    return replace(built, loss=loss, warnings=warnings, unreached=unreached)


def _function(name: str, given: LossFunction | None) -> LossFunction | None:
    if (name == FROM_PYTHON) != (given is not None):
        raise ConfigError(
            f"training.loss: the run has {name}, but this rank was given {'no' if given is None else 'a'} "
            "function from Python. Pass the same loss= to hpc_fl.train on every rank, and when you resume."
        )
    if name == "auto" or name in LOSSES:
        return None
    function: object = import_function(name, "training.loss") if given is None else given
    if isinstance(function, type) and issubclass(function, nn.Module):  # such as torch.nn:L1Loss
        try:
            function = function()
        except TypeError as error:
            raise ConfigError(f"training.loss: give an instance of the class ({error})") from error
    if not callable(function):
        raise ConfigError(f"loss: got {function!r:.60}; expected a function. A name goes into training.loss.")
    return function


def _why_model_is_unreadable(config: Config, built: BuiltModule) -> str | None:
    """Say why a loss would find other values in the model than those of its step, and what to do."""
    if config.mode.trains_in_background:
        return "this mode trains a copy of the model. Compute the loss in forward(x, labels) instead"
    if built.sets_attributes and config.training.executor == "hogwild":
        return "hogwild's threads overwrite each other's attributes. Set training.executor=loop"
    if built.sets_attributes and config.parallel.splits and choose_split(config).kind is SplitKind.TRACED:
        return "a traced split stores no attributes. Set parallel.trace=false"
    return None
