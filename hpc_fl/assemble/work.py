"""Builds a party's local work from the configuration: the loss, the batches and the optimiser."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

import numpy as np
import torch
from torch import Tensor

from hpc_fl import data
from hpc_fl.assemble.parties import Parties
from hpc_fl.assemble.parts import empty_batch, import_function, make_strategy
from hpc_fl.comm.transport import Transport
from hpc_fl.config import Config
from hpc_fl.config.torch_names import WARMUP_COSINE
from hpc_fl.config.training import Training
from hpc_fl.errors import ConfigError, DataError, ModelError, few
from hpc_fl.flat import FlatModel
from hpc_fl.models.checks import TrialResult
from hpc_fl.training import auto
from hpc_fl.training.batches import LocalSteps
from hpc_fl.training.executor import LocalWork
from hpc_fl.training.losses import IGNORED, LOSSES, ONE_CLASS, BalancedCrossEntropy, CustomLoss, Loss
from hpc_fl.training.measure import rank_sample_indices, read_samples
from hpc_fl.training.optim import OptimizerSpec
from hpc_fl.training.optimizer_state import state_elements_per_parameter
from hpc_fl.training.targets import Target

_CHECKED_PARTIES: Final = 100
"""The number of parties whose targets are checked before the start, if rows are read lazily."""


def make_work(config: Config, trial: TrialResult, parties: Parties, transport: Transport) -> LocalWork:
    """Build the local work of a round. Every rank must call this.

    Args:
        config: The configuration.
        trial: The result of a trial forward pass of the model.
        parties: The parties and their samples.
        transport: The ranks that train.

    Raises:
        ConfigError: If the loss, the batch size or the schedule does not suit the run.
        DataError: If a party has too few samples, or a target that the loss cannot take.
        ModelError: If the model's outputs cannot enter the loss.
    """
    loss = make_loss(config, parties.dataset)
    check_outputs(trial.outputs.float(), loss, parties.dataset)
    _check_targets(loss, parties, transport)
    section = config.training
    if section.balance_classes:
        loss = _balanced(loss, parties, transport)
    schedule, run = section.schedule, config.rounds * section.rates
    optimizer = optimizer_of(section)
    if schedule is not None:
        whole = {"total_steps": run} if schedule.name == WARMUP_COSINE else {}
        options = {**whole, **schedule.options()}
        optimizer = replace(optimizer, schedule=schedule.name, schedule_options=options, steps=section.rates)
        if optimizer.longest < run:
            raise ConfigError(
                f"training.schedule: {schedule.name} ends after total_steps={optimizer.longest} "
                f"{schedule.per}s, and the run has {run} {schedule.per}s: set "
                f"training.schedule.total_steps={run}"
            )
    # Over a topology there is no server that could step.
    gradient_only = config.exchange.topology is None and make_strategy(config).gradient_only
    smallest = _smallest_batch(config, trial.smallest_batch, parties)
    each = steps_per_party(section)
    steps = LocalSteps(
        section.step_size,
        section.epochs,
        section.steps,
        section.drop_last,
        smallest,
        each,
        section.stragglers,
    )
    keep = config.keeps_optimizer and state_elements_per_parameter(optimizer) > 0
    reduced = section.solver is not None and section.solver.name == "svrg"
    return LocalWork(
        steps,
        optimizer,
        loss,
        config.seed,
        section.clip_norm,
        gradient_only,
        keep,
        reduced,
        section.accumulate,
    )


def targets_of(recipe: data.Preprocessor | None, loss: Loss) -> tuple[Target, ...]:
    """Return the table's targets that get further metrics: binary ones, and those of an MSE regression."""
    if (
        recipe is None
        or (recipe.classes or 2) > 2
        or (recipe.task == "regression" and loss is not LOSSES["mse"])
    ):
        return ()
    return tuple(Target(one.name, "".join(one.words[1:]), one.deviation) for one in recipe.targets)


def _balanced(loss: Loss, parties: Parties, transport: Transport) -> Loss:
    """Return the class-balanced loss, from the exact class counts of all ranks."""
    classes = parties.dataset.classes
    single = parties.store.y.dim() == 1 and classes is not None
    if loss is not LOSSES["cross_entropy"] or not single or not parties.store.whole:
        raise ConfigError("training.balance_classes: needs one class a sample, and data that fit into memory")
    known = parties.store.y[parties.store.y != IGNORED]
    counts = torch.bincount(known.cpu(), minlength=classes or 0)
    transport.allreduce(counts)
    return BalancedCrossEntropy(counts)


def optimizer_of(section: Training) -> OptimizerSpec:
    """Return the local optimiser, without its schedule."""
    rest = None if section.rest is None else OptimizerSpec(section.rest.name, section.rest.options())
    return OptimizerSpec(section.optimizer.name, section.optimizer.options(), rest=rest)


def steps_per_party(section: Training) -> tuple[int, ...] | None:
    """Return each party's number of local steps in proportion to its speed, or None without known speeds."""
    if section.speeds is None or section.steps is None:
        return None
    fastest = max(section.speeds)
    return tuple(max(1, int(section.steps * speed / fastest)) for speed in section.speeds)


def with_speeds(
    config: Config, model: FlatModel, parties: Parties, work: LocalWork, transport: Transport
) -> Config:
    """Measure each rank's speed and store it for the rank's parties. Every rank must call this.

    Args:
        config: The configuration.
        model: The model, whose values are the same afterwards.
        parties: The parties and their placement.
        work: The local work of a round.
        transport: The ranks that train.

    Returns:
        The configuration with ``training.speeds``, relative to the fastest party.
    """
    mine = np.array([auto.measure_steps_per_second(model, parties.store, work)])
    by_rank = np.zeros(transport.size)
    transport.allgather(mine, by_rank)
    found = np.ones(config.parties)
    for speed, hosted in zip(by_rank.tolist(), parties.placement, strict=True):
        found[list(hosted)] = speed
    speeds = tuple(round(speed, 3) for speed in (found / found.max()).tolist())
    return config.model_copy(update={"training": config.training.model_copy(update={"speeds": speeds})})


def check_outputs(outputs: Tensor, loss: Loss, dataset: data.Dataset) -> None:
    """Check that the model's outputs can enter the loss.

    Args:
        outputs: The model's outputs for two samples.
        loss: The loss.
        dataset: The data set, whose first targets are compared with the outputs.

    Raises:
        ModelError: If the shapes do not match, or the loss changes its targets in place.
    """
    classes = dataset.classes
    targets = read_samples(dataset.train, np.arange(2) % len(dataset.train), outputs.device)[1]
    given = f"the model gives outputs of shape {tuple(outputs.shape[1:])} for a sample"
    if loss.classifies and classes is not None and outputs.shape[-1] < classes:
        raise ModelError(
            f"{given}, but the data have {classes} classes: its last layer needs {classes} outputs"
        )
    try:
        if loss is LOSSES["cross_entropy"] and outputs.shape[:-1] != targets.shape:
            raise ValueError("one target for each position is expected")
        before = targets._version
        loss.per_sample(outputs, targets)
        if targets._version != before:
            raise ValueError("it changes them in place: let it begin with targets = targets.clone()")
    except (RuntimeError, IndexError, ValueError) as error:
        raise ModelError(
            f"{given}, which the loss cannot compare with targets of shape {tuple(targets.shape[1:])}: "
            f"{str(error).partition(chr(10))[0]}"
        ) from error


def _smallest_batch(config: Config, smallest: int, parties: Parties) -> int:
    """Return ``smallest``, the fewest samples that the model trains on, unless a batch would have fewer."""
    if smallest > 1 and config.training.dp is not None:
        raise ModelError(
            "training.dp: the model cannot train on a single sample, which per-sample gradients need. "
            "Replace BatchNorm with LayerNorm, or with a GroupNorm that has several values in each group."
        )
    if smallest > 1 and config.training.batch_size == 1:
        raise ConfigError("training.batch_size: got 1, but the model's BatchNorm needs 2 or more samples")
    small = np.flatnonzero((parties.sizes > 0) & (parties.sizes < smallest)).tolist()
    if small:
        raise DataError(
            f"{len(small)} of {config.parties} parties have 1 sample (party {few(small)}), and the model's "
            "BatchNorm needs 2 or more: use partition.min_samples=2 (dirichlet, quantity), fewer parties, or "
            "GroupNorm"
        )
    return smallest


def make_loss(config: Config, dataset: data.Dataset) -> Loss:
    """Return the configured loss.

    ``auto`` is cross-entropy for classes, binary cross-entropy for multi-label data, and the mean squared
    error for regression.

    Raises:
        ConfigError: If the named loss does not suit the data set's targets.
    """
    name, kind = config.training.loss, empty_batch(dataset)[1].dtype.kind
    usual = "cross_entropy" if dataset.classes is not None else "mse" if kind == "f" else "bce"
    if ":" in name:
        return CustomLoss(import_function(name, "training.loss"), classifies=usual != "mse")
    if name != "auto" and (name in ONE_CLASS) != (usual in ONE_CLASS):
        what = "has one class a sample" if usual == "cross_entropy" else "has no classes"
        raise ConfigError(f"training.loss: got {name!r}, but {dataset.name} {what}; expected {usual} or auto")
    return LOSSES[usual if name == "auto" else name]


def _check_targets(loss: Loss, parties: Parties, transport: Transport) -> None:
    """Raise :class:`DataError` if the loss cannot take one of this rank's training or held-out targets."""
    dataset, labels = parties.dataset, loss is LOSSES["bce"]
    if dataset.train.labels is not None or not (labels or dataset.classes):
        return  # the data set itself has looked at labels (n,); a regression takes any number
    held_out = read_samples(dataset.test, rank_sample_indices(dataset.test, transport), torch.device("cpu"))[
        1
    ]
    top, ignored = (1, 0) if dataset.classes is None else (dataset.classes - 1, IGNORED)
    some = parties.store.of(parties.store.party_ids[:_CHECKED_PARTIES])  # or all, where they are in memory
    for part, y in (("training", some.y), ("held-out", held_out)):
        wrong = y[~((y >= 0) & (y <= top) | (y == ignored))]
        if len(wrong):
            also = f", or {IGNORED} for positions that do not count" if ignored else ""
            raise DataError(
                f"{dataset.name}: label {wrong[0]:g} among the {part} samples; expected 0 to {top}{also}"
            )
