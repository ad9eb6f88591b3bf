"""The trial passes of a new module, which show how it is called, what it returns and what it changes."""

from __future__ import annotations

import sys
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final

import torch
from torch import nn

from hpc_fl import data
from hpc_fl.config import Config
from hpc_fl.core.flat import FlatModel
from hpc_fl.core.forward import ModelCall, tensors_in
from hpc_fl.core.gradients import preserved_freezing
from hpc_fl.core.slots import ModelShare, input_dtype
from hpc_fl.data.batch import Batch
from hpc_fl.data.precision import in_float64
from hpc_fl.data.source import Source, has_soft_labels
from hpc_fl.data.stores.on_demand import example_of
from hpc_fl.engine.plan.data.data_privacy import guards_model
from hpc_fl.engine.plan.data.resume_info import ResumeInfo
from hpc_fl.engine.plan.models.graphs import has_node_masks
from hpc_fl.engine.trials.forward import (
    TrialResult,
    copies_inputs,
    give_copies_of_inputs,
    trial_forward,
)
from hpc_fl.engine.trials.heads import unreached_heads, with_head_outputs
from hpc_fl.engine.trials.private import TrialFindings, private_trials, unguarded_trials
from hpc_fl.engine.trials.probabilities import class_dims, with_probabilities
from hpc_fl.engine.trials.probe import find_call
from hpc_fl.errors import ModelError, few
from hpc_fl.models import hidden_matrices
from hpc_fl.models.deferred import (
    drop_residents,
    materialize,
)
from hpc_fl.models.hub_kernels import fetch_hub_kernels
from hpc_fl.models.state import undo
from hpc_fl.models.state.first_call import FIRST_CALL_ADVICE
from hpc_fl.models.state.set_up import call_in_both_modes, make_set_up, rewritten_for_each_mode
from hpc_fl.training.objectives.losses import Loss, one_output_each

_OBSERVED_RANGES: Final = ("activation_post_process.min_val", "activation_post_process.max_val")
"""The ends of the names of the buffers in which torch's observers for quantisation keep their ranges."""


class CrowdedTrialError(Exception):
    """A trial pass ran out of memory while weights were resident, so its findings do not count."""


@dataclass(frozen=True)
class BuiltModule:
    """A seeded module that has passed a trial forward pass, unless only the user's functions call it.

    Attributes:
        module: The module.
        trial: The results of the trial.
        matrices: The names of the hidden matrices, if Muon is to update them.
        shared_shapes: The shapes of the parameters that parties exchange.
        fallback: Why a module that was to be deferred was built in host memory instead, or None.
        findings: What the module wrote to itself in the trial of a run with noise.
        initialised: The tensors that the module's first call initialises.
        rewritten: The parameters that a call rewrites whenever the mode has changed.
        sets_attributes: Whether ``forward`` has changed Python attributes in the trial.
        has_node_masks: Whether the samples are graphs with a ``train_mask``.
        warnings: What the trial has shown to be wrong with the model or its data.
        changing_frozen: The frozen parameters that ``forward`` changes, in a model that is to be split.
        restore_kernels: Functions that turn on again what a model in stages is planned without: its
            compiled code, and its kernels from the Hugging Face Hub.
        frozen_by_set_up: The parameters that a first call has frozen, which no party repeats.
        trainable: The parameters that were built trainable, which a trial pass must not leave frozen.
        personal: The name patterns of the personal parameters.
        shares_nothing: Whether the user has made every parameter personal.
        unreached: The parameters of the heads whose outputs do not enter the loss.
        loss: The user's loss function, once it has been tried.
        dtype: The precision of the global model and of the loss.
    """

    module: nn.Module
    trial: TrialResult
    matrices: frozenset[str]
    shared_shapes: tuple[tuple[int, ...], ...]
    fallback: str | None
    findings: TrialFindings = field(default_factory=TrialFindings)
    initialised: tuple[str, ...] = ()
    rewritten: tuple[str, ...] = ()
    sets_attributes: bool = False
    has_node_masks: bool = False
    warnings: tuple[str, ...] = ()
    changing_frozen: frozenset[str] = frozenset()
    restore_kernels: tuple[Callable[[], None], ...] = ()
    frozen_by_set_up: frozenset[str] = frozenset()
    trainable: frozenset[str] = frozenset()
    personal: tuple[str, ...] = ()
    shares_nothing: bool = False
    unreached: tuple[str, ...] = ()
    loss: Loss | None = None
    dtype: torch.dtype = torch.float32

    def undo_freezing(self) -> None:
        """Unfreeze what the model's own ``eval`` or ``forward`` has frozen in a trial pass."""
        for name, parameter in self.module.named_parameters():
            if name in self.trainable and not parameter.requires_grad:
                parameter.requires_grad = True

    def flatten(self, config: Config, share: ModelShare | None = None) -> FlatModel:
        """Lay out the module, or this rank's ``share`` of it, in a flat buffer."""
        section = config.training
        cast = None if section.autocast is None else getattr(torch, section.autocast)
        changing = self.trial.changing
        call = replace(self.trial.call, dtype=self.dtype)
        # A trace does not repeat the freezing of the pass that it was made from, so those layers stay frozen.
        with preserved_freezing(list(self.module.parameters())):
            self.undo_freezing()
            return FlatModel(
                self.module, section.buffers, changing, share, self.personal, cast, self.matrices, call
            )


def try_module(
    config: Config, dataset: data.Dataset, module: nn.Module, device: torch.device, before: ResumeInfo
) -> BuiltModule:
    """Run the trial passes, and return their findings. The shared shapes and the fallback are left empty."""
    source = in_float64(dataset.train) if takes_float64(module) else dataset.train
    batch = example_of(source, 2, device)
    single = example_of(source, 1, device)
    probe = partial(_probe, config, module, source, batch, single, before)
    versions = _versions(module)

    def with_rewritten(built: BuiltModule, changed: Collection[str] = ()) -> BuiltModule:
        # A write that a later one has taken back shows only in the version counter.
        later = _versions(module)
        written = [name for name in versions if name in changed or later.get(name) != versions[name]]
        rewritten = rewritten_for_each_mode(module, written, built.trial.call, batch.inputs, batch.targets)
        return replace(built, rewritten=rewritten)

    if guards_model(config):  # The trials run inside a guard that keeps the samples out of the module.
        trials = unguarded_trials if before.unguarded else private_trials
        with trials(module, batch) as findings:
            built = probe() if before.earlier_model else with_rewritten(probe())
        return replace(built, findings=findings, frozen_by_set_up=frozenset(findings.frozen))

    if before.earlier_model:
        return probe()

    with undo.trial(module) as record:
        # What a change of mode sets, such as the kernels of transformers, is no trace of a call.
        fetch_hub_kernels(module)
        module.train(module.training)
        follow_mode = {place for place in record.objects.changes() if place.key != "requires_grad"}
        built = probe()
        overwrites_inputs = copies_inputs(module)
        frozen_in_trial = _frozen_names(module)
        sets_attributes = bool(record.objects.changes().keys() - follow_mode)
        changed = record.tensors.changed().keys()
        has_changed = sets_attributes or bool(changed - built.trial.changing)
    if overwrites_inputs:
        give_copies_of_inputs(module)
    built = with_rewritten(built, changed)
    if not has_changed:
        return built

    # The probes are undone. Some modules need a first call that lasts, such as one that creates a layer.
    call, other_call = (
        partial(call_in_both_modes, module, built.trial.call, samples.inputs, samples.targets)
        for samples in (batch, example_of(source, 3, device))
    )
    initialised = tuple(make_set_up(module, call, other_call))
    frozen_by_set_up = frozenset(_frozen_names(module))
    for name, parameter in module.named_parameters():  # make_module decides which of these stay frozen.
        parameter.requires_grad = name not in frozen_in_trial
    return replace(
        built, initialised=initialised, sets_attributes=sets_attributes, frozen_by_set_up=frozen_by_set_up
    )


def _probe(
    config: Config, module: nn.Module, source: Source, batch: Batch, single: Batch, before: ResumeInfo
) -> BuiltModule:
    """Find out how the module is called and what it returns. The caller undoes these passes."""
    loss = config.training.loss
    if loss == "auto" and config.training.balance_classes:
        loss = "cross_entropy"
    # An attribute that these calls leave, such as a cached length, would hide a buffer that depends on it.
    keeps_trials = before.earlier_model or guards_model(config)
    with nullcontext() if keeps_trials else undo.trial(module, weights=False):
        call = find_call(module, batch, loss, as_format_14=before.guessed_loss)
        if not keeps_trials:
            module.train(module.training)  # An override may take adapters out of the weights again.
    # Only a model that returns several tensors can have a head that its loss leaves out.
    counts = [0]

    def count_outputs(_module: nn.Module, _inputs: object, returned: object) -> None:
        counts.append(sum(tensor.dim() > 0 for tensor in tensors_in(returned)))

    with module.register_forward_hook(count_outputs):
        trial = trial_forward(module, batch.inputs, batch.targets, call, (single.inputs, single.targets))
    # An observer of weights changes only once they do, which no trial shows.
    ranges = frozenset(name for name, _ in module.named_buffers() if name.endswith(_OBSERVED_RANGES))
    if before.tensors is not None:
        ranges = before.tensors.shared_among(ranges)
    trial = replace(trial, changing=trial.changing | ranges)
    unreached: list[str] = []
    own_loss = loss == "auto" and trial.call.own_loss
    if max(counts) > 1 and config.training.local is None:
        unreached = unreached_heads(trial, module, batch, own_loss=own_loss)
    needs_logits = has_soft_labels(source) and config.training.loss == "auto" and not call.own_loss
    may_end_in_softmax = _takes_cross_entropy(config, trial) and not before.guessed_loss
    if needs_logits or may_end_in_softmax or _may_be_binary(config, trial):
        trial = with_probabilities(trial, module, batch)
    if trial.other_outputs:
        trial = with_head_outputs(trial, module, batch)
    matrices = frozenset[str]()
    if config.training.rest is not None:
        matrices = _muon_parameters(config, module, batch, call)
    return BuiltModule(
        module, trial, matrices, (), None, has_node_masks=has_node_masks(single), unreached=tuple(unreached)
    )


def _versions(module: nn.Module) -> dict[str, int]:
    """Return the version counters of the ordinary parameters, which count the writes in place."""
    return {
        name: parameter._version
        for name, parameter in module.named_parameters()
        if type(parameter) is nn.Parameter and not parameter.is_inference()
    }


def _takes_cross_entropy(config: Config, trial: TrialResult) -> bool:
    """Return whether the built-in cross-entropy compares the outputs with integer targets."""
    if config.training.loss == "auto" and not trial.call.own_loss:
        return bool(class_dims(trial.outputs, trial.targets))
    return config.training.loss == "cross_entropy" and bool(class_dims(trial.outputs, trial.targets))


def _may_be_binary(config: Config, trial: TrialResult) -> bool:
    """Return whether each target has one output, and the loss is not known to be the mean squared error."""
    if trial.targets is None or not one_output_each(trial.outputs, trial.targets):
        return False
    if config.training.loss == "auto":
        return trial.call.task != "mse" if trial.call.own_loss else not trial.targets.is_floating_point()
    return config.training.loss != "mse"


def _muon_parameters(config: Config, module: nn.Module, batch: Batch, call: ModelCall) -> frozenset[str]:
    """Return the names of the parameters that Muon updates.

    These are the hidden matrices, or all parameters if all are matrices and no second optimiser is named.
    """
    trained = {name: p for name, p in module.named_parameters() if p.requires_grad}
    alone = config.training.optimizer_rest is None and all(p.dim() == 2 for p in trained.values())
    return frozenset(trained) if alone else hidden_matrices(module, batch.inputs, batch.targets, call)


def takes_float64(module: nn.Module) -> bool:
    """Return whether the module gets float64 inputs as they are, and not rounded to float32."""
    return input_dtype(module) is torch.float64


def without_freezing_by_trial(tried: BuiltModule, trainable: frozenset[str]) -> BuiltModule:
    """Unfreeze the ``trainable`` parameters that a trial has frozen, unless the model's ``train`` does so.

    Detection backbones are frozen there for good. Exchanging them would cost memory, and add noise.
    """
    module = tried.module
    frozen = _frozen_names(module) & trainable
    tried = replace(tried, trainable=trainable)
    if not frozen:
        return tried

    tried.undo_freezing()
    modes = {layer: layer.training for layer in module.modules()}
    module.train()
    for layer, training in modes.items():
        layer.training = training
    frozen_for_training = _frozen_names(module)
    warnings = tried.warnings
    if unfrozen := sorted(frozen - frozen_for_training):
        warnings += (
            f"the model has frozen {few(unfrozen)} in a trial pass, but the run exchanges these parameters, "
            "so noise or pruning may move them. Build them with requires_grad=False if they never train.",
        )
    return replace(tried, trainable=trainable - frozen_for_training, warnings=warnings)


def _frozen_names(module: nn.Module) -> set[str]:
    return {name for name, parameter in module.named_parameters() if not parameter.requires_grad}


@contextmanager
def watching_memory(module: nn.Module) -> Iterator[None]:
    """Drop the residents and raise CrowdedTrialError if the block's passes run out of memory.

    A hook watches the passes, because a trial takes any error for a sign that the module rejects a call.
    """
    is_crowded = False

    def note_failure(*_: object) -> None:
        nonlocal is_crowded
        is_crowded |= isinstance(sys.exception(), torch.OutOfMemoryError)

    try:
        with module.register_forward_hook(note_failure, always_call=True):
            yield
    except Exception:
        note_failure()
        if not is_crowded:
            raise
    if is_crowded:
        drop_residents(module)
        raise CrowdedTrialError


def require_calibrated(module: nn.Module, before: ResumeInfo) -> None:
    """Raise ModelError if no observer of a quantisation-aware model has a range that could be averaged."""
    ranges = {name: bound for name, bound in module.named_buffers() if name.endswith(_OBSERVED_RANGES)}
    if (
        ranges
        and not before.resumed
        and not any(materialize(bound).isfinite().any() for bound in ranges.values())
    ):
        raise ModelError(
            f"the model's observers for quantisation have seen no data, so {next(iter(ranges))} is empty or "
            f"infinite, and cannot be averaged. {FIRST_CALL_ADVICE}"
        )
