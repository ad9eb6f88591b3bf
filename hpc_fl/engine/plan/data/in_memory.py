"""The options that need more of the data or of the model than batches and their loss.

All such options are declared here, and each is rejected by name before training if its need is not met.
"""

from collections.abc import Mapping
from typing import cast

import torch
from torch import Tensor

from hpc_fl.config import Config
from hpc_fl.config.modes import Mode
from hpc_fl.config.split_choice import SplitKind, choose_split
from hpc_fl.core.forward import Labelled, ModelCall
from hpc_fl.data.batch import Batch
from hpc_fl.data.source import BatchSource, Source
from hpc_fl.data.stores.on_demand import example_of
from hpc_fl.errors import ConfigError, TraceError
from hpc_fl.strategies import Distil, Strategy


def options_needing_tensors(config: Config) -> list[str]:
    """Return the configured options whose code reads a party's samples as two whole tensors."""
    return _chosen(
        {
            "training.executor: vmap": config.training.executor == "vmap",
            "training.solver: cocoa": _solver(config) == "cocoa",
            "partition: vertical": config.mode is Mode.VERTICAL,
        }
    )


def options_needing_random_access(config: Config, strategy: Strategy) -> list[str]:
    """Return the configured options that read all of a party's samples or chosen ones, unlike a stream."""
    training = config.training
    return _chosen(
        {
            "training.dp": training.dp is not None,
            "training.solver: svrg": _solver(config) == "svrg",
            "training.balance_classes": training.balance_classes,
            "training.steps_by without training.speeds": bool(training.steps_by and training.speeds is None),
            "cohort: power_of_choice": config.cohort.name == "power_of_choice",
            f"strategy: {config.strategy.name} with full gradients": strategy.whole_gradient,
            "strategy: distil without strategy.shared": strategy.is_of_family("distillation")
            and not cast(Distil, strategy).shared,
            "student": config.student is not None,
        }
    )


def require_splittable_batches(config: Config, source: Source) -> None:
    """Raise ConfigError if a split needs a trace, but that would be fixed to one batch's samples."""
    needs_trace = config.parallel.total > 1 and choose_split(config).kind is SplitKind.TRACED
    if needs_trace and (cause := _why_batches_untraceable(source)):
        advice = "Let collate_fn return tensors with the samples first, and pad and stack the targets."
        raise ConfigError(f"parallel: {TraceError(cause, advice)}")


def _why_batches_untraceable(source: Source) -> str | None:
    """Return why no trace holds for all batches of ``source``, or None."""
    if not isinstance(source, BatchSource):
        return None
    example = example_of(source, 2, torch.device("cpu"))
    if example.has_objects:
        return "the batches hold an object, such as a batch of graphs, and a trace needs batches of tensors"
    if isinstance(example.inputs, Labelled) and isinstance(example.inputs.targets, list):
        return "the batches hold a list with each sample's targets, and a trace needs batches of tensors"
    return None


def require_supported_batches(
    config: Config,
    strategy: Strategy,
    example: Batch,
    call: ModelCall,
    *,
    collated: bool,
    classes_first: bool = False,
    ends_in_softmax: bool = False,
) -> None:
    """Raise ConfigError for an option that cannot work with such batches, or with a model that is so called.

    Args:
        config: The configuration.
        strategy: The server's strategy.
        example: A batch of the training data.
        call: How the model takes a batch.
        collated: Whether a ``collate_fn`` makes the batches, so that their shapes may vary.
        classes_first: Whether a cross-entropy takes the classes from the logits' second dimension.
        ends_in_softmax: Whether the model returns the probabilities of classes.
    """
    inputs = example.inputs
    distilling = _chosen(
        {"strategy: distil": strategy.is_of_family("distillation"), "student": bool(config.student)}
    )
    combining = [*distilling, *_chosen({"strategy: ensemble": strategy.is_of_family("ensemble")})]
    balancing = _chosen({"training.balance_classes": config.training.balance_classes})
    # Whether the inputs are one tensor of a fixed shape, with a row for each sample.
    stacks = isinstance(inputs, Tensor) and (inputs.is_floating_point() or not collated) and not call.shifted
    stacks = stacks and example.rows == len(example)

    # Each need that is not met, with the chosen options that have it.
    unmet = {
        "a model that does not compute its own loss (if its labels are optional, name training.loss)": (
            [] if call.plain else options_needing_tensors(config)
        ),
        "inputs that are one tensor of a fixed shape": [] if stacks else distilling,
        "logits with the classes last, such as logits.movedim(1, -1)": distilling if classes_first else [],
        "logits, and no final softmax": [*combining, *balancing] if ends_in_softmax else [],
        "logits for a built-in loss, which the model's own loss does not match": (
            combining if call.own_loss and call.task is None else []
        ),
    }
    for need, options in unmet.items():
        if options:
            raise ConfigError(
                f"{options[0]} needs {need}. Remove the option, or change the model or the data."
            )


def _chosen(options: Mapping[str, bool]) -> list[str]:
    """Return the names of the options whose value is True."""
    return [option for option, chosen in options.items() if chosen]


def _solver(config: Config) -> str | None:
    return None if config.training.solver is None else config.training.solver.name
