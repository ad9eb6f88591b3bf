"""Refuses a run whose model or targets have two readings, of which the loss would have to guess one."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from math import prod
from typing import Final

from torch import Tensor

from hpc_fl.comm.control import allgather_json
from hpc_fl.comm.gate import declare
from hpc_fl.comm.gate.kinds.control import MODEL_CALL
from hpc_fl.comm.transport import Transport
from hpc_fl.config import Config
from hpc_fl.config.accept import UNAPPLIED_MASKS
from hpc_fl.core.telemetry.run_warnings import recorded
from hpc_fl.engine.parties.parties import Parties
from hpc_fl.engine.plan.data.resume_info import ResumeInfo
from hpc_fl.engine.plan.models.graphs import mask_faults
from hpc_fl.engine.plan.training.binary_targets import binary_target_faults
from hpc_fl.engine.plan.training.loss import FIRST_IS_SCORED, built_in_modes, takes_second_softmax
from hpc_fl.engine.trials.forward import TrialResult
from hpc_fl.engine.trials.module import BuiltModule
from hpc_fl.errors import ModelError
from hpc_fl.training.objectives.losses import (
    LOSSES,
    CrossEntropy,
    CustomLoss,
    Loss,
    NegativeLogLikelihood,
    one_output_each,
    scores_classes,
)
from hpc_fl.training.objectives.objective import OwnLoss

_log = logging.getLogger(__name__)
_NAME_THE_OUTPUT: Final = "If they are predictions, return them as {'logits': ...}."


def require_one_reading(
    config: Config, built: BuiltModule, loss: Loss, parties: Parties, transport: Transport, before: ResumeInfo
) -> None:
    """Raise ModelError on every rank if one cannot tell what the user means. Every rank must call this.

    A stored run that began with a guess continues with a warning.
    """
    if not config.calls_model:
        return
    trial = built.trial
    faults = [
        *_ignored_loss_faults(config, trial),
        *_output_faults(config, trial, loss, parties.dataset.classes),
        *_probability_faults(config, trial, loss, parties),
    ]
    if built.has_node_masks and UNAPPLIED_MASKS not in config.accept:
        faults += mask_faults(config, trial.call, parties)
    newer_faults = [*_later_loss_faults(config, trial), *_autoencoder_faults(config, trial, loss, parties)]
    if before.resumed:
        for fault in newer_faults:
            _log.warning("warning: %s", recorded(fault))
    else:
        faults += newer_faults
    if before.guessed_loss:
        for fault in faults:
            _log.warning("warning: %s", recorded(fault))
        return
    faults += binary_target_faults(config, trial, loss, parties, transport)

    # A site's own text stays with it, because it may quote an error about its samples.
    sent = faults[:1]
    if faults and config.data.local:
        sent = [f"rank {transport.rank} cannot tell what the loss should be. Its own error says why."]
    for rank_faults in allgather_json(declare(transport, MODEL_CALL), sent):
        faults += rank_faults
    if faults:
        raise ModelError(faults[0])


def _ignored_loss_faults(config: Config, trial: TrialResult) -> Iterator[str]:
    """Yield a sentence if a built-in loss would replace something that ``forward`` does for training."""
    call = trial.call
    if config.training.loss != "auto" or config.training.local is not None:
        return
    if call.unused_loss:
        yield (
            "the model returns a scalar that does not depend on the targets, and may be a term of the loss. "
            "To train on it, give forward() an argument 'labels', and return the whole loss. To ignore it, "
            "name the loss in training.loss."
        )
    if call.unused_labels:
        yield (
            f"the model {call.unused_labels}. To train on its own loss, return that as {{'loss': ...}}. To "
            "give it the targets in every call, make that argument required. To train without passing them, "
            "name the loss in training.loss."
        )


def _later_loss_faults(config: Config, trial: TrialResult) -> Iterator[str]:
    if trial.call.later_loss and config.training.loss == "auto":
        yield (
            "the model returns several scalars, and the first would be the loss. It does not depend on the "
            "targets, but a later one does. Return the whole loss first, or as {'loss': ...}."
        )


def _autoencoder_faults(config: Config, trial: TrialResult, loss: Loss, parties: Parties) -> Iterator[str]:
    """Yield a sentence if only a guess scores the outputs of a model under ``local=`` as those of classes."""
    is_guess = config.training.loss == "auto" and built_in_modes(config) == {"eval"}
    if not is_guess or not isinstance(loss, CrossEntropy) or trial.outputs.dim() != 2:
        return
    dataset = parties.dataset
    width = trial.outputs.shape[1]
    if width == prod(dataset.train.shape) and width != dataset.classes:
        yield (
            f"the model has {width} outputs, as many as inputs, so it may be an autoencoder and no "
            "classifier. Pass a function that scores it as evaluate=. If the outputs are the logits of "
            "classes, set training.loss=cross_entropy."
        )


def _output_faults(config: Config, trial: TrialResult, loss: Loss, classes: int | None) -> Iterator[str]:
    """Yield a sentence if the tensor that is read as the prediction may be something else."""
    if trial.targets is None or (isinstance(loss, OwnLoss) and not loss.classifies):
        return
    if isinstance(loss, OwnLoss) and "eval" not in built_in_modes(config):
        return  # Nothing reads that tensor.
    if _has_later_prediction(trial, loss, classes):
        yield (
            f"the model's first tensor, of shape {tuple(trial.outputs.shape[1:])} for a sample, may hold "
            f"features, and a later one the prediction. {FIRST_IS_SCORED}"
        )
    if isinstance(loss, OwnLoss):
        return
    if trial.outputs.is_complex():
        yield (
            "the model's outputs are complex, and the loss would get only their real parts. Return "
            "outputs.real, or torch.view_as_real(outputs) with targets of that form."
        )
    if isinstance(loss, CustomLoss):  # The user's own loss knows which outputs it gets.
        if loss.depends_on_shape:
            yield (
                "training.loss gives different values for targets (b,) and (b, 1). Let it begin with "
                "targets = targets.reshape(-1), or with targets = targets.reshape(-1, 1)."
            )
        return
    if trial.call.may_return_losses:
        yield (
            f"the model needs {trial.call.label_key!r}, and returns values that change with them. If these "
            f"values are losses, return them as {{'loss': ...}}. {_NAME_THE_OUTPUT}"
        )
    has_class_scores = not loss.classes_first and scores_classes(trial.outputs, trial.targets, -1)
    if trial.may_be_hidden_states and has_class_scores and trial.outputs.shape[-1] != classes:
        yield (
            f"the model's outputs have the width of its embeddings, {trial.outputs.shape[-1]}. If they are "
            "hidden states, load the model with its head, as AutoModelForCausalLM does. "
            f"{_NAME_THE_OUTPUT}"
        )


def _has_later_prediction(trial: TrialResult, loss: Loss, classes: int | None) -> bool:
    """Return whether a later tensor suits the targets, and is a head's or has a better number of classes."""
    assert trial.targets is not None
    labels = loss.labels_of(trial.targets)
    dim = 1 if loss.classes_first else -1

    def scored_classes(outputs: Tensor) -> int:
        if scores_classes(outputs, labels, dim):
            return outputs.shape[dim]
        return 2 if one_output_each(outputs, labels) else 0  # A single logit scores two classes.

    if not scores_classes(trial.outputs, labels, dim):
        return any(one_output_each(outputs, labels) for outputs in trial.head_outputs)
    if any(scored_classes(outputs) >= (classes or 2) for outputs in trial.head_outputs):
        return True
    later_fits = any(scored_classes(outputs) == classes for outputs in trial.other_outputs)
    return later_fits and scored_classes(trial.outputs) != classes


def _probability_faults(config: Config, trial: TrialResult, loss: Loss, parties: Parties) -> Iterator[str]:
    """Yield a sentence if the model returns probabilities where the run needs logits."""
    is_scored = "eval" in built_in_modes(config)
    is_auto_softmax = config.training.loss == "auto" and takes_second_softmax(trial, loss)
    if trial.probabilities == ("eval",) and (is_auto_softmax or loss is LOSSES["bce"]):
        if is_scored:
            yield (
                "in evaluation mode alone, the model returns probabilities and no logits, so its scores "
                "would be wrong. Apply the sigmoid or softmax in both modes or in neither, or pass evaluate=."
            )
    elif is_auto_softmax:
        yield (
            "the model's outputs look like probabilities, and cross-entropy would apply a softmax to them "
            "again. Return their logarithm. If they are logits, set training.loss=cross_entropy."
        )
    takes_probabilities = loss.scores_probabilities or isinstance(loss, NegativeLogLikelihood)
    if takes_probabilities and parties.recipe is not None and is_scored:
        yield (
            "the model returns probabilities, but the scores of a table's single targets and its predictions "
            "need logits. Remove the model's final sigmoid or softmax."
        )
