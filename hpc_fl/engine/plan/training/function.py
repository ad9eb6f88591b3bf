"""Finds the user's functions for local training and evaluation, and decides what holds with them."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import torch

from hpc_fl.checkpoint.identity import StoredTensors
from hpc_fl.config import Config
from hpc_fl.config.functions import import_function
from hpc_fl.config.training import FROM_PYTHON
from hpc_fl.core.flat import personal_names
from hpc_fl.core.signatures import signature
from hpc_fl.core.slots import running_statistics
from hpc_fl.engine.plan.components import has_parameter
from hpc_fl.engine.trials.module import BuiltModule
from hpc_fl.errors import ConfigError
from hpc_fl.training.evaluation.function import EvaluationFunction
from hpc_fl.training.executors.function import LocalFunction
from hpc_fl.training.server_function import ServerFunction


def local_function(config: Config, given: LocalFunction | None) -> LocalFunction | None:
    """Return the ``given`` function or the configured one, if any. Raises ConfigError for a bad one."""
    return _function(config, "training.local", config.training.local, "local", given)


def evaluation_function(config: Config, given: EvaluationFunction | None) -> EvaluationFunction | None:
    """Return the ``given`` function or the configured one, if any. Raises ConfigError for a bad one."""
    return _function(config, "evaluate.function", config.evaluate.function, "evaluate", given)


def server_function(config: Config, given: ServerFunction | None) -> ServerFunction | None:
    """Return the ``given`` function or the configured one, if any. Raises ConfigError for a bad one."""
    return _function(config, "training.server", config.training.server, "server", given)


def _function(
    config: Config, key: str, name: str | None, argument: str, given: Callable[..., Any] | None
) -> Callable[..., Any] | None:
    """Return the ``given`` function or import the configured one, and check its signature.

    Args:
        config: The run's configuration, which a configured function gets if it asks for ``run_config``.
        key: The configuration key, for error messages.
        name: The value of that key.
        argument: The argument of ``train`` that takes the function, for error messages.
        given: The function that was passed to ``train``, if any.
    """
    if (name == FROM_PYTHON) != (given is not None):
        raise ConfigError(
            f"{key}: the run has {name}, but this rank was given {'a' if given else 'no'} function "
            f"from Python. Pass the same {argument}= to hpc_fl.train on every rank, and when you resume."
        )
    if name is None:
        return None
    function = import_function(name, key) if given is None else given
    if given is None and has_parameter(function, "run_config"):
        function = partial(function, run_config=config)
    try:
        signature(function).bind(None, None, None)
    except TypeError, ValueError:
        second = "messages" if argument == "server" else "batches"
        raise ConfigError(
            f"{key}: got {function!r:.80}, expected a function of (model, {second}, context)"
        ) from None
    return function


def trained_by_function(built: BuiltModule, stored: StoredTensors | None) -> BuiltModule:
    """Correct the trial's findings for a model whose ``forward`` may only score it, as a GAN's does.

    A scalar from ``forward`` is the model's loss even if the data have labels. Normalisation layers that
    ``forward`` does not call may still be trained, so their running statistics are averaged, unless the
    ``stored`` checkpoint of a resumed run does not share them.
    """
    module = built.module.train()
    trial = built.trial
    if not trial.outputs.dim():  # A scalar. Empty outputs stand for a model that returns only its loss.
        trial = replace(
            trial, outputs=torch.zeros(0, dtype=torch.float32), call=replace(trial.call, own_loss=True)
        )

    # The layer of each running statistic, by the buffer's name.
    layers = {name: module.get_submodule(name.rpartition(".")[0]) for name in running_statistics(module)}
    statistics = {name for name in layers if layers[name].training}
    if stored is not None:
        # Counters and personal statistics stay with their party, so no checkpoint shares them.
        floating = {name for name in statistics if module.get_buffer(name).is_floating_point()}
        averaged = floating - personal_names(built.personal, module)
        statistics -= averaged - stored.shared_among(averaged)
    return replace(built, trial=replace(trial, changing=trial.changing | statistics))


def keeps_metrics_private(config: Config) -> bool:
    """Return whether a function's metrics must stay on their rank, because no mask or noise covers them."""
    return config.data.local or config.exchange.secure is not None or config.exchange.noise is not None


def why_no_epsilon(config: Config, placement: Sequence[Sequence[int]]) -> str | None:
    """Return why a party's update could depend on another party's samples, which no clipping bounds."""
    if config.training.local is None or config.exchange.noise is None:
        return None
    if config.data.local and max(map(len, placement)) <= 1:
        return None
    return (
        "nothing can check that training.local keeps the parties of a process apart (use data.local with one "
        "party per rank, or the built-in training)"
    )
