"""Build, check and flatten the configured model, with the same initial values on every rank.

A trial is a forward pass on a few samples, which shows how the module is called and what it changes. A
deferred module has weights that take no memory until they are placed on their devices.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field, replace
from functools import partial
from hashlib import sha256
from math import prod
from typing import Final

import numpy as np
import torch
from torch import nn

from hpc_fl import data, models
from hpc_fl.checkpoint.identity import StoredTensors
from hpc_fl.collectives.agreement import handshake
from hpc_fl.comm.control import allgather_integers
from hpc_fl.comm.gate import declare
from hpc_fl.comm.gate.kinds.control import INITIAL_MODEL
from hpc_fl.comm.launch.liveness import format_ranks
from hpc_fl.comm.transport import Transport
from hpc_fl.config import Config
from hpc_fl.config.section import Custom
from hpc_fl.config.split_choice import SplitKind, choose_split
from hpc_fl.config.training import Cnn
from hpc_fl.core.flat import FlatModel, personal_names
from hpc_fl.core.flat.layers import silence_cudnn_warning
from hpc_fl.core.flat.segments import real_shape
from hpc_fl.core.forward import ModelCall, tensors_in
from hpc_fl.core.generators import seeded_numpy
from hpc_fl.core.gradients import preserved_freezing
from hpc_fl.core.packed import inner_tensors, is_packed
from hpc_fl.core.rng import GLOBAL_GENERATORS, key
from hpc_fl.core.signatures import signature
from hpc_fl.core.slots import ModelShare, as_bytes, input_dtype, named_tensors
from hpc_fl.data.batch import Batch
from hpc_fl.data.precision import in_float64
from hpc_fl.data.source import Source, has_soft_labels
from hpc_fl.data.stores.on_demand import example_of
from hpc_fl.engine.assemble.parts import empty_batch
from hpc_fl.engine.plan.components import component, make_strategy, personal_patterns
from hpc_fl.engine.plan.data.data_privacy import guards_model
from hpc_fl.engine.plan.data.resume_info import NEW_RUN, ResumeInfo
from hpc_fl.engine.plan.models.graphs import has_node_masks
from hpc_fl.engine.trials.forward import (
    TrialResult,
    copies_inputs,
    give_copies_of_inputs,
    trial_forward,
    without_trial,
)
from hpc_fl.engine.trials.heads import unreached_heads, with_head_outputs
from hpc_fl.engine.trials.private import TrialFindings, private_trials, unguarded_trials
from hpc_fl.engine.trials.probabilities import class_dims, with_probabilities
from hpc_fl.engine.trials.probe import find_call
from hpc_fl.errors import ConfigError, ModelError, TransportError, few
from hpc_fl.models import hidden_matrices
from hpc_fl.models.cnn import FastCnn
from hpc_fl.models.compiled import disable_compilation
from hpc_fl.models.deferred import (
    build_deferred,
    drop_residents,
    has_residents,
    host_memory_reason,
    keep_resident,
    materialize,
    start_lending,
)
from hpc_fl.models.frozen_norms import hold_frozen_norms
from hpc_fl.models.hub_kernels import disable_hub_kernels, fetch_hub_kernels
from hpc_fl.models.state import undo
from hpc_fl.models.state.first_call import FIRST_CALL_ADVICE
from hpc_fl.models.state.preserve import ModuleState
from hpc_fl.models.state.set_up import call_in_both_modes, make_set_up, rewritten_for_each_mode
from hpc_fl.models.validation import require_no_device_map
from hpc_fl.parallel.traced.profile import planning_device
from hpc_fl.parallel.untraced.layers import largest_layer_bytes
from hpc_fl.training.objectives.losses import Loss, one_output_each
from hpc_fl.training.seeding import Stream

CASTS: Final[dict[str | None, Callable[[nn.Module], nn.Module]]] = {
    None: lambda module: module,
    "float32": nn.Module.float,
    "bfloat16": nn.Module.bfloat16,
    "float16": nn.Module.half,
}
"""The cast for each ``training.dtype``. None of them changes complex or integer tensors."""

_OBSERVED_RANGES: Final = ("activation_post_process.min_val", "activation_post_process.max_val")
"""The ends of the names of the buffers in which torch's observers for quantisation keep their ranges."""

_BEFORE_PLACEMENT: Final[dict[nn.Module, Callable[[], None]]] = {}
"""For each module within :func:`undone_before_placement`, the function that undoes its trial passes."""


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


def make_model(
    config: Config,
    dataset: data.Dataset,
    transport: Transport,
    device: torch.device,
    user: Callable[[], nn.Module] | None,
    personal: tuple[str, ...] | None = None,
) -> tuple[FlatModel, TrialResult]:
    """Build the whole model on ``device`` with rank 0's initial values. Every rank must call this.

    Args:
        config: The run's configuration.
        dataset: The data, which give the input shape and the number of classes.
        transport: The ranks that start from the same values.
        device: The device of the model.
        user: A model factory to use instead of ``config.model``.
        personal: The name patterns of the personal parameters. None constructs the strategy to find them.

    Returns:
        The flat model, and the results of a trial forward pass with two samples.

    Raises:
        ModelError: If the module cannot take the data.
    """
    if personal is None:
        personal = personal_patterns(config, make_strategy(config))
    # Callers load a stored run's statistics into the model, which must then not be constants.
    built = make_module(config, dataset, device, user, personal, holds_norms=False)
    return flatten_whole(config, built, transport), built.trial


def make_module(
    config: Config,
    dataset: data.Dataset,
    device: torch.device,
    user: Callable[[], nn.Module] | None,
    personal: tuple[str, ...],
    *,
    deferred: bool = False,
    sharded: bool = False,
    room: Mapping[torch.device, float] | None = None,
    holds_norms: bool = True,
    before: ResumeInfo = NEW_RUN,
) -> BuiltModule:
    """Build this rank's module from the seed, and check it with a trial forward pass.

    Args:
        config: The run's configuration.
        dataset: The data, which give the input shape and the number of classes.
        device: The device of the module.
        user: A model factory to use instead of ``config.model``.
        personal: The name patterns of the personal parameters.
        deferred: Whether the weights take no memory until they are placed on their devices.
        sharded: Whether deferred weights are for tensor parallelism. The module is then on its
            :func:`planning_device`.
        room: The free bytes of the GPUs on which deferred weights may stay until :func:`initial_values`.
        holds_norms: Whether normalisation layers that are frozen and in evaluation mode stay so.
        before: What a resumed run keeps from its beginning.

    Raises:
        ModelError: If the module cannot take the data, or has nothing to train or to share.
        CrowdedTrialError: If the call must be repeated without ``room``.
    """
    if isinstance(user, nn.Module):
        raise ModelError(
            f"model: got a {type(user).__name__} itself; expected a function that makes one, for "
            "every rank to call: model=lambda: MyModel(...)"
        )
    seed = key(config.seed, Stream.MODEL)
    with GLOBAL_GENERATORS, seeded_numpy(seed, enabled=not before.earlier_model):
        torch.manual_seed(seed)
        # Build the module, and try it on a few samples.
        factory = _Factory(partial(_call_factory, config, dataset, user, device), config, deferred)
        dtype = config.training.dtype
        if deferred:
            module, fallback = build_deferred(factory, device, dtype and getattr(torch, dtype))
            device = planning_device(module, device, sharded)
            module.to(device)
        else:
            module = CASTS[dtype](factory().to(device))
            fallback = None
        _check_complex_parameters(config, module)
        _require_calibrated(module, before)
        trainable = frozenset(name for name, param in module.named_parameters() if param.requires_grad)
        if before.tensors is not None:  # Any other parameter stays frozen if a trial freezes it.
            trainable = before.tensors.shared_among(trainable)
        silence_cudnn_warning(module)  # The trials run on copies and on deferred weights.
        _disable_repacking(module)
        if holds_norms:
            hold_frozen_norms(module, exempt=_with_shared_buffers(module, before.tensors))
        keep_resident(module, room or {})
        if deferred and choose_split(config).kind is SplitKind.UNTRACED:
            start_lending(module, largest_layer_bytes(module, config.parallel.total))
        if config.calls_model:
            with _watching_memory(module) if has_residents(module) else nullcontext():
                tried = _try_module(config, dataset, module, device, before)
        else:
            tried = BuiltModule(module, without_trial(module), frozenset(), (), None)
        fallback = fallback or host_memory_reason(module)  # Lazy layers get their weights in the trial.
    if before.tensors is None:
        trainable -= tried.frozen_by_set_up
    tried = _without_freezing_by_trial(tried, trainable)

    # Reject what the trial has shown not to work. ``training.rest`` is set only under Muon.
    if config.calls_model and config.training.rest is not None and not tried.matrices:
        raise ModelError(
            f"training.optimizer: {config.training.optimizer.name} updates hidden matrices, and the model "
            "has none between its inputs and its last layer. Use another optimiser, such as AdamW."
        )

    # Find the parameters that the parties share.
    unshared = personal_names(personal, module)
    trained = {name: real_shape(p) for name, p in module.named_parameters() if p.requires_grad}
    shapes = tuple(shape for name, shape in trained.items() if name not in unshared)
    if not trained:
        raise ModelError("the model has no trainable parameter: give it at least one with requires_grad=True")
    if not shapes and personal == config.training.personal:  # A strategy's own patterns may cover all.
        raise ModelError(
            f"training.personal: {list(config.training.personal)} matches every parameter, and parties would "
            "learn nothing from each other. Leave at least one parameter shared."
        )
    return replace(
        tried,
        shared_shapes=shapes,
        personal=personal,
        fallback=fallback,
        restore_kernels=factory.restore_kernels,
    )


def _disable_repacking(module: nn.Module) -> None:
    """Keep the 4-bit layers of bitsandbytes from repacking their weights for a kernel without gradients.

    They do so at their first call in evaluation mode, on a CPU with AVX512-BF16.
    """
    for layer in module.modules():
        if vars(layer).get("support_avx512bf16_for_cpu"):
            vars(layer)["support_avx512bf16_for_cpu"] = False


def _with_shared_buffers(module: nn.Module, stored: StoredTensors | None) -> list[nn.Module]:
    """Return the layers whose buffers a checkpoint shares, which shows that the run has trained them."""
    if stored is None:
        return []
    if not stored.shared:  # Formats 1 and 2 record no names, and their runs trained all layers.
        return list(module.modules())
    names = stored.shared_among(dict(module.named_buffers()))
    return [module.get_submodule(name.rpartition(".")[0]) for name in names]


def _without_freezing_by_trial(tried: BuiltModule, trainable: frozenset[str]) -> BuiltModule:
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


@dataclass
class _Factory:
    """Builds a module. One that is for stages gets plain kernels, until a split without a trace is placed."""

    build: Callable[[], nn.Module]
    config: Config
    is_deferred: bool
    restore_kernels: tuple[Callable[[], None], ...] = ()

    def __call__(self) -> nn.Module:
        module = self.build()
        if self.config.parallel.total > 1:
            self.restore_kernels = (disable_hub_kernels(module),)
            if self.is_deferred:
                self.restore_kernels += (disable_compilation(module),)
        return module


@contextmanager
def _watching_memory(module: nn.Module) -> Iterator[None]:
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


def _try_module(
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


def _versions(module: nn.Module) -> dict[str, int]:
    """Return the version counters of the ordinary parameters, which count the writes in place."""
    return {
        name: parameter._version
        for name, parameter in module.named_parameters()
        if type(parameter) is nn.Parameter and not parameter.is_inference()
    }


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


def _check_complex_parameters(config: Config, module: nn.Module) -> None:
    """Raise ModelError if the module trains complex parameters under an option that needs real ones."""
    names = [name for name, param in module.named_parameters() if param.requires_grad and param.is_complex()]
    options = {
        "a split model (parallel)": config.parallel.splits,
        "training.dp": config.training.dp is not None,
        config.training.optimizer.name: config.training.rest is not None,
    }
    for option, is_chosen in options.items():
        if names and is_chosen:
            raise ModelError(
                f"{option} does not support complex parameters, such as {names[0]}. Train without it, or "
                "store them as torch.view_as_real(weight) and call torch.view_as_complex in forward."
            )


def _require_calibrated(module: nn.Module, before: ResumeInfo) -> None:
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


def takes_float64(module: nn.Module) -> bool:
    """Return whether the module gets float64 inputs as they are, and not rounded to float32."""
    return input_dtype(module) is torch.float64


@contextmanager
def undone_before_placement(built: BuiltModule) -> Iterator[None]:
    """Undo what the block writes to the module's tensors before it hands out rank 0's values.

    A split is traced and timed on private rows, and its tensors then move to their devices.
    :func:`flatten_whole` and :func:`initial_values` come between the two, and restore the values.
    """

    def restore() -> None:
        state.restore_values()
        built.findings.leaking |= state.changed().keys()

    state = ModuleState(built.module)
    _BEFORE_PLACEMENT[built.module] = restore
    try:
        yield
        assert built.module not in _BEFORE_PLACEMENT, "a split takes its values from one of those functions"
    finally:
        _BEFORE_PLACEMENT.pop(built.module, None)


def _undo_trials(module: nn.Module) -> None:
    if (restore := _BEFORE_PLACEMENT.pop(module, None)) is not None:
        restore()


def flatten_whole(config: Config, built: BuiltModule, transport: Transport) -> FlatModel:
    """Flatten a module on one device and give it rank 0's values. Every rank must call this."""
    _undo_trials(built.module)
    flat = built.flatten(config)
    tensors = [flat.values]
    for frozen in flat.frozen().values():
        tensors += inner_tensors(frozen)
    values = _values_of_rank_zero(tensors, _digests(tensors, transport), transport)
    for tensor, value in zip(tensors, values, strict=True):
        # A value that was not sent is the tensor itself. The flat buffer has views, and must stay in place.
        if value is not tensor and tensor is flat.values:
            tensor.copy_(value)
        elif value is not tensor:
            tensor.data = torch.empty_like(tensor).copy_(value)  # This keeps a channels-last layout.
    flat.keep_constants()
    flat.publish()
    return flat


def initial_values(module: nn.Module, transport: Transport) -> Iterator[tuple[str, torch.Tensor]]:
    """Yield rank 0's parameters and buffers by name, one at a time. Every rank must exhaust the iterator.

    The module's resident weights are dropped first.
    """
    _undo_trials(module)
    named = named_tensors(module)
    tensors = [inner for tensor in named.values() for inner in inner_tensors(tensor)]
    digests = _digests(tensors, transport)
    drop_residents(module)  # The placed tensors need their memory.
    return _by_name(named, _values_of_rank_zero(tensors, digests, transport))


def _by_name(
    named: dict[str, torch.Tensor], values: Iterator[torch.Tensor]
) -> Iterator[tuple[str, torch.Tensor]]:
    """Pair the names with ``values``. A packed tensor takes one value into each of its inner tensors."""
    for name, tensor in named.items():
        if not is_packed(tensor):
            yield name, next(values)
            continue
        for inner in inner_tensors(tensor):
            inner.data = next(values).to(inner.device)
        yield name, tensor
    next(values, None)  # The iterator ends by checking that the values have arrived intact.


def _digests(tensors: Sequence[torch.Tensor], transport: Transport) -> list[bytes]:
    """Return each tensor's SHA-256 digest, or none if there is no other rank to compare with."""
    if transport.size == 1:
        return []
    return [sha256(as_bytes(materialize(tensor)).cpu().numpy().data).digest() for tensor in tensors]


def _values_of_rank_zero(
    tensors: Sequence[torch.Tensor], digests: Sequence[bytes], transport: Transport
) -> Iterator[torch.Tensor]:
    """Yield rank 0's value of each tensor. One that all ranks have, as in a pretrained model, is not sent.

    Raises TransportError on every rank, after the last tensor, if one has arrived with other values.
    """
    if transport.size == 1:
        yield from tensors
        return
    transport = declare(transport, INITIAL_MODEL)
    # Each rank's note is the concatenation of its tensors' digests.
    notes = handshake(transport, {"tensors of the model": len(tensors)}, note=b"".join(digests)).notes

    is_intact = True
    for place, (tensor, digest) in enumerate(zip(tensors, digests, strict=True)):
        by_rank = [note[32 * place :][:32] for note in notes]  # A SHA-256 digest has 32 bytes.
        if all(rank_digest == digest for rank_digest in by_rank):
            yield tensor
            continue
        received = as_bytes(materialize(tensor)).cpu()
        transport.broadcast(received)
        is_intact &= transport.rank == 0 or sha256(received.numpy().data).digest() == by_rank[0]
        yield received.view(tensor.dtype).view(tensor.shape) if transport.rank else tensor

    # Something was sent only if the notes differ, and then all ranks check that it has arrived intact.
    if len(set(notes)) > 1:
        damaged = np.flatnonzero(allgather_integers(transport, not is_intact))
        if damaged.size:
            raise TransportError(
                f"the initial model arrived damaged on {format_ranks(damaged.tolist())}: {transport.name} "
                "did not deliver what rank 0 sent. Use another MPI library or comm.transport, or build the "
                "model with the same values on every rank, so that nothing is sent."
            )


def _muon_parameters(config: Config, module: nn.Module, batch: Batch, call: ModelCall) -> frozenset[str]:
    """Return the names of the parameters that Muon updates.

    These are the hidden matrices, or all parameters if all are matrices and no second optimiser is named.
    """
    trained = {name: p for name, p in module.named_parameters() if p.requires_grad}
    alone = config.training.optimizer_rest is None and all(p.dim() == 2 for p in trained.values())
    return frozenset(trained) if alone else hidden_matrices(module, batch.inputs, batch.targets, call)


def _call_factory(
    config: Config, dataset: data.Dataset, user: Callable[[], nn.Module] | None, device: torch.device
) -> nn.Module:
    if user is not None:
        module = user()
    elif isinstance(config.model, Custom):
        make = component(config.model, "model", columns=dataset.columns, run_config=config)
        try:
            signature(make).bind()
        except TypeError as error:
            raise ConfigError(
                f"model: {config.model.name} cannot be called ({error}): it gets no arguments "
                "but those of model.args. Pass the input shape and the number of classes there."
            ) from error
        module = make()
    else:
        # The shape of one sample's target, which is () for a single label.
        target = empty_batch(dataset)[1].shape[1:]
        outputs = dataset.classes or prod(target)
        make = component(config.model, "model", models, columns=dataset.columns, per_position=bool(target))
        module = make(dataset.train.shape, outputs)
        user_code_gets_model = config.training.local is not None or config.evaluate.function is not None
        if isinstance(config.model, Cnn) and not user_code_gets_model:
            module = FastCnn(*module.children())
    if not isinstance(module, nn.Module):
        raise ModelError(
            f"the model function returned a {type(module).__name__}, expected a torch.nn.Module: does it end "
            "with return?"
        )
    require_no_device_map(module, device)
    return module
