"""Chooses a run's loss, and checks that the model's outputs and the data's targets suit it."""

from __future__ import annotations

from typing import Final

import numpy as np
import torch
from torch import Tensor

from hpc_fl import data
from hpc_fl.comm.control import allgather_integers
from hpc_fl.comm.gate import declare, gate_of
from hpc_fl.comm.gate.kinds.updates import CLASS_COUNTS, LABELS_KNOWN
from hpc_fl.comm.transport import Transport
from hpc_fl.config import Config
from hpc_fl.core.forward import OWN_FUNCTIONS_ADVICE, ModelCall
from hpc_fl.data.batch import are_probabilities
from hpc_fl.data.source import float_label_advice, has_flat_targets, has_soft_labels
from hpc_fl.data.stores.on_demand import store_of
from hpc_fl.data.stores.parties import PartyStore
from hpc_fl.engine.parties.parties import Parties
from hpc_fl.engine.trials.forward import TrialResult
from hpc_fl.engine.trials.heads import parameters_behind
from hpc_fl.engine.trials.probabilities import calls_bce, class_dims, sum_to_one
from hpc_fl.engine.trials.probe import labels_repeat_inputs
from hpc_fl.errors import ConfigError, DataError, ModelError
from hpc_fl.privacy.opened import OpenedSums
from hpc_fl.privacy.statistics import statistics_sum
from hpc_fl.training.evaluation.measure import rank_sample_indices
from hpc_fl.training.objectives.losses import (
    CLASSES_FIRST,
    IGNORED,
    LOSSES,
    ONE_CLASS,
    BalancedCrossEntropy,
    CrossEntropy,
    CustomLoss,
    Hinge,
    Loss,
    LossFunction,
    NegativeLogLikelihood,
    ProbabilityCrossEntropy,
    one_output_each,
    scores_classes,
)
from hpc_fl.training.objectives.objective import OwnLoss, ignoring, standard_loss
from hpc_fl.training.objectives.target_shapes import with_target_shape

_CHECKED_PARTIES: Final = 100
"""The number of parties whose targets are checked before the start, if rows are read lazily."""
_CHECKED_SAMPLES: Final = 64
"""The number of samples on which a language model's labels are compared with its inputs."""
FIRST_IS_SCORED: Final = (
    "Of a tuple, the first tensor is scored: return the logits first, or as {'logits': ...}."
)
_NO_LABELS: Final = "For a regression, set training.loss=mse. Classes are one integer per sample or position."


def make_loss(
    config: Config, dataset: data.Dataset, trial: TrialResult, function: LossFunction | None = None
) -> Loss:
    """Return the configured loss.

    ``auto`` is the model's own loss if it has one. Otherwise it is cross-entropy for classes, also as soft
    labels, binary cross-entropy for multi-label data, and the mean squared error for regression.

    Args:
        config: The configuration.
        dataset: The data.
        trial: The model's trial forward pass, on which the loss is tried.
        function: The user's own loss, if ``training.loss`` stands for one.

    Raises:
        ConfigError: If the named loss does not suit the data set's targets.
        ModelError: If the model's outputs cannot enter the loss.
    """
    name = config.training.loss
    if not config.calls_model:
        return OwnLoss(None)
    try:
        if name == "auto" and trial.call.own_loss:
            loss: Loss = OwnLoss(_own_task(dataset, trial), trial.call.classes_first)
        else:
            loss = _loss_of_logits(name, dataset, trial, function)
        loss = _with_ignored_label(config, loss, trial)
        values = check_outputs(trial, loss, dataset)
    except ModelError as error:
        raise ModelError(f"{str(error).rstrip('.')}. {OWN_FUNCTIONS_ADVICE}") from error
    if isinstance(loss, CustomLoss) and values is not None:
        loss.reduces = not values.dim()
        loss.reached = parameters_behind(values)
    return _for_probabilities(config, loss, trial)


def _with_ignored_label(config: Config, loss: Loss, trial: TrialResult) -> Loss:
    """Let the loss and the scores ignore ``training.ignore_label``, or else a criterion's own such label."""
    label = config.training.ignore_label
    has_classes = _has_class_scores(loss, trial)
    if label is not None and not has_classes:
        raise ConfigError(
            "training.ignore_label: needs integer labels, an output for each class, and cross-entropy or "
            "your own loss. Remove it, and leave such targets out in a loss function of your own."
        )
    if label is None and has_classes and isinstance(loss, CustomLoss):
        label = getattr(loss.function, "ignore_index", None)
    return ignoring(loss, label) if isinstance(label, int) else loss


def with_ignored_rows(loss: Loss, trial: TrialResult) -> Loss:
    """Return the loss for data in which some samples have an ignored label, or raise DataError."""
    if not _has_class_scores(loss, trial):
        raise DataError(
            f"some samples have the label {IGNORED}, which needs an output for each class, and cross-entropy "
            "or your own loss. Remove these samples."
        )
    loss = ignoring(loss, loss.ignored)
    loss.ignores_rows = True
    standard_loss(loss).ignores_rows = True
    return loss


def counting_labelled_rows(config: Config) -> Loss:
    """Return the loss of a run that never calls the model. It only keeps ignored rows out of the weights."""
    label = config.training.ignore_label
    loss = ignoring(OwnLoss("cross_entropy"), IGNORED if label is None else label)
    loss.ignores_rows = True
    standard_loss(loss).ignores_rows = True
    return loss


def _has_class_scores(loss: Loss, trial: TrialResult) -> bool:
    return loss.classifies and bool(class_dims(trial.outputs, trial.targets)) and not isinstance(loss, Hinge)


def loss_name(loss: Loss) -> str:
    """Return the name of a loss that ``training.loss=auto`` may have taken, for the run's header."""
    if isinstance(loss, OwnLoss):
        return "the model's own"
    if isinstance(loss, CrossEntropy):
        return "cross_entropy"
    return "mse" if loss is LOSSES["mse"] else "bce"


def _own_task(dataset: data.Dataset, trial: TrialResult) -> str | None:
    """Return the built-in loss whose notion of a prediction applies to a model with its own loss."""
    if trial.call.task is None and has_soft_labels(dataset.train) and _has_logit_for_each_target(trial):
        return "cross_entropy"
    # Without its targets, a model may return embeddings and no class scores.
    is_other_width = trial.outputs.dim() == 2 and dataset.classes not in (None, trial.outputs.shape[1])
    if trial.call.logits_apart and trial.call.task == "cross_entropy" and is_other_width:
        return None
    return trial.call.task


def _has_logit_for_each_target(trial: TrialResult) -> bool:
    return trial.targets is not None and trial.outputs.shape == trial.targets.shape


def _soft_cross_entropy(targets: Tensor) -> Loss | None:
    """Return the cross-entropy for float targets, or None if no dimension of theirs can hold classes."""
    if targets.dim() == 2:
        return LOSSES["cross_entropy"] if targets.shape[1] > 1 else None
    if are_probabilities(targets, 1):
        return CLASSES_FIRST
    return LOSSES["cross_entropy"] if are_probabilities(targets, -1) else None


def built_in_modes(config: Config) -> set[str]:
    """Return the modes, of "train" and "eval", in which no function of the user replaces the loss."""
    functions = {"train": config.training.local, "eval": config.evaluate.function}
    return {mode for mode, function in functions.items() if function is None}


def _for_probabilities(config: Config, loss: Loss, trial: TrialResult) -> Loss:
    """Return the loss that scores the outputs as probabilities if they are, and otherwise ``loss``."""
    targets = trial.targets
    if targets is None:
        return loss
    gets_probabilities = built_in_modes(config) <= set(trial.probabilities)
    is_chosen_for_classes = config.training.loss == "auto" and not targets.is_floating_point()
    if isinstance(loss, CrossEntropy) and is_chosen_for_classes and gets_probabilities:
        return ignoring(NegativeLogLikelihood(loss), loss.ignored)
    if not one_output_each(trial.outputs, loss.labels_of(targets)):
        return loss
    if not isinstance(loss, CustomLoss | OwnLoss):
        return ProbabilityCrossEntropy() if loss is LOSSES["bce"] and gets_probabilities else loss
    aligned = trial.call.align(trial.outputs, targets)
    is_bce = calls_bce(loss, *aligned) if isinstance(loss, CustomLoss) else trial.calls_bce
    if is_bce or (loss.classifies and trial.probabilities):
        loss.classifies = loss.scores_probabilities = True
    return loss


def takes_second_softmax(trial: TrialResult, loss: Loss) -> bool:
    """Return whether the loss applies a softmax to outputs that are probabilities in some mode."""
    if not isinstance(loss, CrossEntropy) or isinstance(loss, NegativeLogLikelihood):
        return False
    return bool(trial.probabilities) or sum_to_one(trial.outputs, 1 if loss.classes_first else -1)


def _task(dataset: data.Dataset, targets: Tensor) -> str:
    """Return the name of the usual loss for such targets."""
    if targets.is_floating_point():
        return "mse"
    return "cross_entropy" if dataset.classes is not None or targets.dim() == 1 else "bce"


def _loss_of_logits(
    name: str, dataset: data.Dataset, trial: TrialResult, function: LossFunction | None
) -> Loss:
    outputs = trial.outputs
    targets = trial.targets
    if targets is None:
        raise ModelError(
            f"training.loss: {name} has nothing to compare the model's outputs with, because the batches of "
            f"{dataset.name} have no targets in one tensor. Put that last in a tuple or under 'labels' in a "
            "dictionary, or let forward() take the targets and return a loss, with training.loss at auto."
        )
    if outputs.shape == (0,):
        raise ModelError(f"training.loss: {name} needs logits, but the model returns only a loss. Use auto.")
    if not outputs.dim():
        raise ModelError(
            "the model gives one number for a whole batch; expected outputs for each sample. If that is its "
            "loss, return it as {'loss': loss}."
        )

    if targets.is_floating_point():
        are_classes = has_soft_labels(dataset.train)
        # Cross-entropy would apply a second softmax to a model that returns probabilities.
        returns_logits = "train" not in trial.probabilities
        if are_classes and returns_logits and function is not None and _has_logit_for_each_target(trial):
            return CustomLoss(function, classifies=True, takes_soft_labels=True)
        wants_classes = name == "cross_entropy" or (name == "auto" and are_classes and returns_logits)
        if wants_classes and (soft_loss := _soft_cross_entropy(targets)) is not None:
            return soft_loss

    # Find the dimension that holds the classes, if any, and from it the usual loss for these outputs.
    classes_last = scores_classes(outputs, targets, -1)
    classes_first = scores_classes(outputs, targets, 1) and (trial.call.classes_first or not classes_last)
    has_class_scores = classes_first or classes_last
    usual = trial.call.task or ("cross_entropy" if has_class_scores else _task(dataset, targets))
    if name in ("mse", "bce") and one_output_each(outputs, targets):
        usual = name
    binary = outputs.shape == targets.shape and (dataset.classes or 2) <= 2
    if function is not None:
        custom = CustomLoss(function, usual != "mse" and (has_class_scores or binary), classes_first)
        if has_class_scores:  # The shapes are as they should be, and logits are too large to try again.
            return custom
        aligned = trial.call.align(outputs, targets)
        return with_target_shape(custom, *aligned, flat=has_flat_targets(dataset.train))

    loss = _named_loss(name, dataset, usual)
    if loss is LOSSES["bce"] and not targets.is_floating_point():
        odd = targets[targets // 2 != 0]  # The labels other than 0 and 1.
        if len(odd):
            raise DataError(
                f"{dataset.name}: label {odd[0]} in the first samples; expected 0 to 1 for bce. {_NO_LABELS}"
            )
    return CLASSES_FIRST if classes_first and loss is LOSSES["cross_entropy"] else loss


def _named_loss(name: str, dataset: data.Dataset, usual: str) -> Loss:
    """Return the built-in loss ``name``, if it suits targets whose ``usual`` loss is given."""
    if name != "auto" and (name in ONE_CLASS) != (usual in ONE_CLASS):
        what = "has one class a sample" if usual == "cross_entropy" else "has no classes"
        other = "" if name in ONE_CLASS else f", or your own model with one output for each target for {name}"
        floats = float_label_advice(dataset.train)
        float_advice = f".{floats}" if floats else ""
        raise ConfigError(
            f"training.loss: got {name!r}, but {dataset.name} {what}; expected {usual} or auto{other}"
            + float_advice
        )
    return LOSSES[usual if name == "auto" else name]


def check_outputs(trial: TrialResult, loss: Loss, dataset: data.Dataset) -> Tensor | None:
    """Check that the outputs of a trial forward pass can enter the loss, and return its values if it ran.

    Raises:
        ModelError: If the shapes do not match, or the loss changes its targets in place.
    """
    classes = dataset.classes
    given = f"the model gives outputs of shape {tuple(trial.outputs.shape[1:])}"

    # A classifier needs an output for each class. A single output is enough only for a binary loss.
    single = trial.targets is not None and one_output_each(trial.outputs, loss.labels_of(trial.targets))
    by_class = loss.classifies and (not single or isinstance(standard_loss(loss), CrossEntropy | Hinge))
    if by_class and classes is not None and (1 if single else output_width(trial.outputs, loss)) < classes:
        if trial.call.may_return_losses:
            raise ModelError(
                f"the model needs {trial.call.label_key!r} and returns one value for each sample, but the "
                f"data have {classes} classes. If these values are losses, return them as {{'loss': ...}}. "
                f"Otherwise its last layer needs {classes} outputs"
            )
        advice = ""
        if single:
            advice = (
                ", unless training.loss is bce or mse. bce takes a logit, or the probability of a final "
                "sigmoid"
            )
        if trial.other_outputs:
            advice += f". {FIRST_IS_SCORED}"
        raise ModelError(
            f"{given} for a sample, but the data have {classes} classes: its last layer needs {classes} "
            f"outputs{advice}"
        )
    if isinstance(loss, OwnLoss) or trial.targets is None:
        return None

    # Try the loss. A tensor's ``_version`` counts its changes in place.
    outputs, targets = trial.call.align(trial.outputs, trial.targets.clone())
    if isinstance(loss, CrossEntropy) and class_dims(outputs, targets):  # A GPU would end the process.
        top = output_width(outputs, loss) - 1
        labels = loss.masked(targets)
        if len(odd := labels[(labels > top) | ((labels < 0) & (labels != IGNORED))]):
            raise DataError(
                f"{dataset.name}: label {odd[0]} in the first samples; expected 0 to {top}. "
                f"{_void_advice(odd[0])}"
            )
    try:
        version = targets._version
        values = (loss.values if isinstance(loss, CustomLoss) else loss.per_sample)(outputs, targets)
        if targets._version != version:
            raise ValueError("it changes them in place: let it begin with targets = targets.clone()")
    except (RuntimeError, IndexError, ValueError) as error:
        advice = f". {FIRST_IS_SCORED}" if trial.other_outputs else ""
        if targets.shape[1:2] == (1,) and scores_classes(outputs, targets.squeeze(1), 1):
            advice = ". If the targets are classes, remove their dimension of size 1."
        if outputs.shape[1:].numel() > 1 and (floats := float_label_advice(dataset.train)):
            advice = f"{advice.removesuffix('.')}.{floats}"
        raise ModelError(
            f"{given} for a sample, which the loss cannot compare with targets of shape "
            f"{tuple(targets.shape[1:])}: {str(error).partition(chr(10))[0]}{advice}"
        ) from error
    return values


def _void_advice(label: Tensor) -> str:
    return (
        f"If it marks positions that do not count, set training.ignore_label={label} or label them {IGNORED}."
    )


def output_width(outputs: Tensor, loss: Loss) -> int:
    """Return the number of classes that the outputs score."""
    return outputs.shape[1 if loss.classes_first else -1]


def check_shift(call: ModelCall, store: PartyStore) -> None:
    """Raise DataError if this rank's samples contradict how a causal model's labels were taken to align.

    The convention was chosen from two samples, which may have no labels, or be zeros under ``data.local``.
    """
    if not (call.shifted or call.preshifted) or (batch := store.example(_CHECKED_SAMPLES)) is None:
        return
    # ``preshifted`` claims that the targets are the next tokens, so equal values are a contradiction. The
    # test gives None if the batch does not show which holds.
    if labels_repeat_inputs(batch) is call.preshifted:
        observed = "repeat the inputs" if call.preshifted else "are the next tokens"
        raise DataError(
            f"the targets of the samples (x, y) {observed}, which the first two samples do not show, or "
            "cannot show under data.local. The model would be trained to predict the wrong position. Give "
            "all samples the next tokens as targets, or use dictionaries with 'input_ids' and unshifted "
            "'labels'."
        )


def balanced(loss: Loss, parties: Parties, transport: Transport) -> Loss:
    """Return the class-balanced loss, from the exact class counts of all ranks. Every rank must call this."""
    store = parties.store
    classes = parties.dataset.classes
    if store.on_demand:
        labels = [store.labels(party) for party in store.party_ids]
    else:
        labels = [store.y.cpu().numpy() if store.whole and store.y.dim() == 1 else None]
    # None stands for labels that are not available, which is an error on all ranks.
    known = [party_labels for party_labels in labels if party_labels is not None]
    unknown = allgather_integers(declare(transport, LABELS_KNOWN), len(labels) > len(known)).any()
    if standard_loss(loss) is not LOSSES["cross_entropy"] or classes is None or unknown:
        raise ConfigError(
            "training.balance_classes: needs one class a sample, the built-in cross-entropy without "
            "ignored labels, and data that fit into memory or whose labels are known without reading them. "
            "Otherwise pass loss=nn.CrossEntropyLoss(weight)."
        )

    all_labels = torch.from_numpy(np.concatenate([np.empty(0, np.int64), *known]))
    counts = torch.bincount(all_labels[all_labels != IGNORED], minlength=classes)
    gate = gate_of(transport)
    values = counts.numpy()
    add = statistics_sum(declare(transport, CLASS_COUNTS), secure=gate is not None and gate.secure)
    # A run that resumes with other sites keeps its first counts: the difference would be one site's.
    present = [party for party in store.party_ids if parties.sizes[party]]
    OpenedSums(transport, store.names).sum(
        "class counts", present, values, lambda: np.copyto(values, add(values))
    )
    return BalancedCrossEntropy(counts)


def check_targets(loss: Loss, parties: Parties, transport: Transport, outputs: Tensor | None = None) -> None:
    """Raise :class:`DataError` if the loss cannot take a training or held-out target.

    Of samples that are read on demand, only the labels that are known without reading them are checked.
    ``outputs`` are those of a trial, and give the number of classes if the data do not.
    """
    dataset = parties.dataset
    store = parties.store
    classes = parties.dataset.classes
    binary = loss is LOSSES["bce"] or isinstance(loss, ProbabilityCrossEntropy)
    if classes is None and outputs is not None and isinstance(loss, CrossEntropy):
        classes = output_width(outputs, loss)
    if not binary and (dataset.train.labels is not None or not classes or loss is LOSSES["mse"]):
        return  # the data set itself has looked at labels (n,); a regression takes any number

    # The valid labels are 0 to ``top``, and ``ignored``. A binary loss ignores none, so 0 stands in.
    if binary or classes is None:
        top, ignored = 1, 0
    else:
        top, ignored = classes - 1, IGNORED
    checked = store.party_ids[:_CHECKED_PARTIES]
    if store.on_demand:
        known = [labels for party in checked if binary and (labels := store.labels(party)) is not None]
        parts = {"training": torch.from_numpy(np.concatenate([np.zeros(0, np.int64), *known]))}
    else:
        held_out = store_of(dataset.test, rank_sample_indices(dataset.test, transport), torch.device("cpu"))
        # of() gives all parties, where they are in memory.
        parts = {"training": store.of(checked).y}
        if not held_out.on_demand:
            parts["held-out"] = held_out.y
    for part, y in parts.items():
        wrong = y[~((y >= 0) & (y <= top) | (loss.masked(y) == ignored))]
        if len(wrong):
            also = f". {_void_advice(wrong[0])}" if ignored else f" for bce. {_NO_LABELS}"
            raise DataError(
                f"{dataset.name}: label {wrong[0]:g} among the {part} samples; expected 0 to {top}{also}"
            )
