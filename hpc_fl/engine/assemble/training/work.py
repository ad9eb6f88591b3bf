"""Builds a party's local work from the configuration: the loss, the batches and the optimiser."""

from __future__ import annotations

from dataclasses import replace
from fnmatch import fnmatchcase

import numpy as np
import torch

from hpc_fl.comm.control import allgather_json
from hpc_fl.comm.gate import declare
from hpc_fl.comm.gate.kinds.control import MODEL_CALL, SPEED
from hpc_fl.comm.transport import Transport
from hpc_fl.config import Config
from hpc_fl.config.functions import import_function
from hpc_fl.config.torch_names import WARMUP_COSINE
from hpc_fl.config.training import FROM_PYTHON, ScheduleSection
from hpc_fl.core.flat import FlatModel
from hpc_fl.data.fingerprint import disagreement
from hpc_fl.data.local import Preprocessing
from hpc_fl.data.stores.on_demand import example_of
from hpc_fl.engine.parties.parties import Parties
from hpc_fl.engine.plan.components import optimizer_of
from hpc_fl.engine.plan.data.data_privacy import is_protected
from hpc_fl.engine.plan.data.in_memory import require_supported_batches
from hpc_fl.engine.plan.training.loss import (
    balanced,
    check_shift,
    check_targets,
    counting_labelled_rows,
    make_loss,
    with_ignored_rows,
)
from hpc_fl.engine.trials.forward import TrialResult
from hpc_fl.engine.trials.module import BuiltModule
from hpc_fl.errors import ConfigError, DataError, ModelError, few
from hpc_fl.strategies import Strategy
from hpc_fl.training.batching.batches import LocalSteps
from hpc_fl.training.evaluation.targets import Target
from hpc_fl.training.executor import LocalWork
from hpc_fl.training.executors import auto
from hpc_fl.training.objectives.losses import LOSSES, ClassesFirstCrossEntropy, Loss, NegativeLogLikelihood
from hpc_fl.training.objectives.objective import standard_loss
from hpc_fl.training.optim import OptimizerSpec
from hpc_fl.training.optimizer_state import has_state


def make_work(
    config: Config,
    strategy: Strategy,
    built: BuiltModule,
    parties: Parties,
    transport: Transport,
    own_schedule: ScheduleSection | None = None,
) -> LocalWork:
    """Build the local work of a round. Every rank must call this.

    Args:
        config: The configuration.
        strategy: The server's strategy.
        built: The module, with the results of its trials.
        parties: The parties and their samples.
        transport: The ranks that train.
        own_schedule: The schedule as this rank was given it, with any functions from Python.

    Raises:
        ConfigError: If the loss, the batch size or the schedule does not suit the run.
        DataError: If a party has too few samples, or a target that the loss cannot take.
        ModelError: If the model's outputs cannot enter the loss.
    """
    trial = built.trial
    _require_same_call(trial, transport)
    example = example_of(parties.dataset.train, 1, torch.device("cpu"))
    loss = built.loss or make_loss(config, parties.dataset, trial)
    if parties.stores is not None and parties.stores.ignores_rows:
        loss = with_ignored_rows(loss, trial) if config.calls_model else counting_labelled_rows(config)
    if parties.recipe is not None and parties.recipe.classes and config.training.loss in ("mse", "bce"):
        raise ConfigError(
            f"training.loss: got {config.training.loss!r}, but the table's target has classes, each of which "
            "gets an output. Use auto, or set data.task=regression."
        )
    require_supported_batches(
        config,
        strategy,
        example,
        trial.call,
        collated=parties.store.collated,
        classes_first=isinstance(standard_loss(loss), ClassesFirstCrossEntropy),
        ends_in_softmax=isinstance(loss, NegativeLogLikelihood),
    )
    if config.calls_model:
        check_targets(loss, parties, transport, trial.outputs)
    check_shift(trial.call, parties.store)

    section = config.training
    if section.balance_classes:
        loss = balanced(loss, parties, transport)
    optimizer = _with_schedule(optimizer_of(section), config, own_schedule)
    smallest = _smallest_batch(config, trial.smallest_batch, parties)
    party_steps = steps_per_party(section.steps, section.speeds)
    steps = LocalSteps(
        section.step_size,
        section.epochs,
        section.steps,
        section.drop_last,
        smallest,
        party_steps,
        section.stragglers,
    )
    keep_optimizer = config.keeps_optimizer and section.local is None and has_state(optimizer)
    variance_reduced = section.solver is not None and section.solver.name == "svrg"
    return LocalWork(
        steps,
        optimizer,
        loss,
        config.seed,
        section.clip_norm,
        strategy.gradient_only,
        keep_optimizer,
        variance_reduced,
        section.accumulate,
        # Other sites know the seed, and users draw their own noise with NumPy.
        seeds_numpy=not is_protected(config),
    )


def _require_same_call(trial: TrialResult, transport: Transport) -> None:
    """Raise DataError if the model's loss means different things for the ranks' own data (collective)."""
    names = "own_loss", "task", "shifted", "per_label"
    meaning = {name: getattr(trial.call, name) for name in names}
    meaning["modes with probabilities"] = " and ".join(trial.probabilities) or "none"
    by_rank = allgather_json(declare(transport, MODEL_CALL), meaning)
    if difference := disagreement({f"rank {rank}": properties for rank, properties in enumerate(by_rank)}):
        raise DataError(
            f"the model computes another loss for the batches of different ranks: {difference}. Give all "
            "ranks the same model and batches of the same form."
        )


def targets_of(recipe: Preprocessing | None, loss: Loss) -> tuple[Target, ...]:
    """Return the table's targets that get further metrics: binary ones, and those of an MSE regression."""
    if (
        recipe is None
        or (recipe.classes or 2) > 2
        or (recipe.plain and recipe.task == "classification")  # Sites would send histograms unasked.
        or (recipe.task == "regression" and loss is not LOSSES["mse"])
    ):
        return ()
    # A binary target's second category is its positive class. A numeric one has none, which gives "".
    return tuple(
        Target(target.name, "".join(target.words[1:]), target.deviation) for target in recipe.targets
    )


def _with_schedule(
    optimizer: OptimizerSpec, config: Config, local_schedule: ScheduleSection | None
) -> OptimizerSpec:
    """Add ``training.schedule`` to the optimiser. Functions from Python are taken from ``local_schedule``."""
    schedule = config.training.schedule
    per_round = config.training.rates
    if schedule is None:
        return optimizer

    total_steps = config.rounds * per_round
    options = schedule.options()
    if schedule.name == WARMUP_COSINE:
        options.setdefault("total_steps", total_steps)
    if schedule.cycles_momentum and config.forbids_momentum:  # The run warns of this.
        options["cycle_momentum"] = False
    for key, name in schedule.functions.items():
        if name != FROM_PYTHON:
            options[key] = import_function(name, f"training.schedule.{key}")
        elif local_schedule is not None and callable(local_schedule.functions.get(key)):
            options[key] = local_schedule.functions[key]
        else:
            raise ConfigError(
                f"training.schedule.{key}: the run has a function from Python, which this rank lacks. Pass "
                "a configuration with that function to hpc_fl.train on every rank, and when you resume."
            )

    optimizer = replace(optimizer, schedule=schedule.name, schedule_options=options, steps=per_round)
    if optimizer.longest < total_steps:
        raise ConfigError(
            f"training.schedule: {schedule.name} ends after total_steps={optimizer.longest} "
            f"{schedule.per}s, and the run has {total_steps} {schedule.per}s: set "
            f"training.schedule.total_steps={total_steps}"
        )
    return optimizer


def require_usable_groups(optimizer: OptimizerSpec, model: FlatModel) -> None:
    """Raise ConfigError for an unusable group or option, and ModelError for options that torch rejects."""
    specs = [*optimizer.of_groups()]
    if optimizer.rest is not None:
        specs.append(optimizer.rest)
    if model.device.type == "cpu" and any(spec.options.get("capturable") for spec in specs):
        raise ConfigError("training.optimizer: capturable needs a GPU. Remove it, or set device=cuda.")
    names = [name for name, parameter in model.module.named_parameters() if parameter.requires_grad]
    for pattern in optimizer.groups:
        if not any(optimizer.options_of(name) for name in names if fnmatchcase(name, pattern)):
            raise ConfigError(
                f"training.optimizer_groups: {pattern!r} sets nothing for any trained parameter. Their "
                f"names are {few(names)}; correct the pattern, or remove it."
            )


def steps_per_party(steps: int | None, speeds: tuple[float, ...] | None) -> tuple[int, ...] | None:
    """Return each party's number of local steps in proportion to its speed, or None without known speeds."""
    if speeds is None or steps is None:
        return None
    fastest = max(speeds)
    return tuple(max(1, int(steps * speed / fastest)) for speed in speeds)


def measure_speeds(
    model: FlatModel, parties: Parties, work: LocalWork, transport: Transport
) -> tuple[float, ...]:
    """Return each party's speed, which is its rank's, relative to the fastest. Every rank must call this.

    The model's values are the same afterwards.
    """
    rank_speed = np.array([auto.measure_steps_per_second(model, parties.store, work)])
    by_rank = np.zeros(transport.size)
    declare(transport, SPEED).allgather(rank_speed, by_rank)

    by_party = np.ones(len(parties.sizes))
    for speed, hosted in zip(by_rank.tolist(), parties.placement, strict=True):
        by_party[list(hosted)] = speed
    return tuple(round(speed, 3) for speed in (by_party / by_party.max()).tolist())


def _smallest_batch(config: Config, smallest: int, parties: Parties) -> int:
    """Return ``smallest``, the fewest samples that the model trains on, unless a batch would have fewer."""
    small = np.flatnonzero((parties.sizes > 0) & (parties.sizes < smallest)).tolist()
    if not config.calls_model and (small or config.training.batch_size == 1):
        return 1  # No trial has shown that the model fails on one sample.
    if smallest > 1 and config.training.dp is not None:
        raise ModelError(
            "training.dp: the model cannot train on a single sample, which per-sample gradients need. "
            "Replace BatchNorm with LayerNorm, or with a GroupNorm that has several values in each group."
        )
    if smallest > 1 and config.training.batch_size == 1:
        raise ConfigError("training.batch_size: got 1, but the model's BatchNorm needs 2 or more samples")
    if small:
        raise DataError(
            f"{len(small)} of {config.parties} parties have 1 sample (party {few(small)}), and the model's "
            "BatchNorm needs 2 or more: use partition.min_samples=2 (dirichlet, quantity), fewer parties, or "
            "GroupNorm"
        )
    return smallest
