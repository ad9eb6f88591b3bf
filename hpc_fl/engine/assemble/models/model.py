"""Build, check and flatten the configured model, with the same initial values on every rank.

A deferred module has weights that take no memory until they are placed on their devices.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, replace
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
from hpc_fl.config.compatibility.methods import why_must_share
from hpc_fl.config.section import Custom
from hpc_fl.config.split_choice import SplitKind, choose_split
from hpc_fl.config.training import Cnn
from hpc_fl.core.flat import FlatModel, personal_names
from hpc_fl.core.flat.layers import silence_cudnn_warning
from hpc_fl.core.flat.segments import real_shape
from hpc_fl.core.generators import seeded_numpy
from hpc_fl.core.packed import inner_tensors, is_packed
from hpc_fl.core.rng import GLOBAL_GENERATORS, key
from hpc_fl.core.signatures import signature
from hpc_fl.core.slots import as_bytes, named_tensors
from hpc_fl.engine.addons.loader import IMPORTING
from hpc_fl.engine.assemble.data.reading import empty_batch
from hpc_fl.engine.plan.components import component, make_strategy, personal_patterns
from hpc_fl.engine.plan.data.resume_info import NEW_RUN, ResumeInfo
from hpc_fl.engine.trials.forward import (
    TrialResult,
    without_trial,
)
from hpc_fl.engine.trials.module import (
    BuiltModule,
    require_calibrated,
    try_module,
    watching_memory,
    without_freezing_by_trial,
)
from hpc_fl.errors import ConfigError, ModelError, TransportError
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
from hpc_fl.models.hub_kernels import disable_hub_kernels
from hpc_fl.models.state.preserve import ModuleState
from hpc_fl.models.validation import require_no_device_map
from hpc_fl.parallel.capacity import planning_device
from hpc_fl.training.seeding import Stream

CASTS: Final[dict[str | None, Callable[[nn.Module], nn.Module]]] = {
    None: lambda module: module,
    "float32": nn.Module.float,
    "bfloat16": nn.Module.bfloat16,
    "float16": nn.Module.half,
}
"""The cast for each ``training.dtype``. None of them changes complex or integer tensors."""


_BEFORE_PLACEMENT: Final[dict[nn.Module, Callable[[], None]]] = {}
"""For each module within :func:`undone_before_placement`, the function that undoes its trial passes."""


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
        ModelError: If the module cannot take the data, or has nothing to train, or must share and does not.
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
        require_calibrated(module, before)
        trainable = frozenset(name for name, param in module.named_parameters() if param.requires_grad)
        if before.tensors is not None:  # Any other parameter stays frozen if a trial freezes it.
            trainable = before.tensors.shared_among(trainable)
        silence_cudnn_warning(module)  # The trials run on copies and on deferred weights.
        _disable_repacking(module)
        if holds_norms:
            hold_frozen_norms(module, exempt=_with_shared_buffers(module, before.tensors))
        keep_resident(module, room or {})
        if deferred and choose_split(config).kind is SplitKind.UNTRACED:
            with IMPORTING:
                from hpc_fl.parallel.untraced.layers import largest_layer_bytes
            start_lending(module, largest_layer_bytes(module, config.parallel.total))
        if config.calls_model:
            with watching_memory(module) if has_residents(module) else nullcontext():
                tried = try_module(config, dataset, module, device, before)
        else:
            tried = BuiltModule(module, without_trial(module), frozenset(), (), None)
        fallback = fallback or host_memory_reason(module)  # Lazy layers get their weights in the trial.
    if before.tensors is None:
        trainable -= tried.frozen_by_set_up
    tried = without_freezing_by_trial(tried, trainable)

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
    shares_nothing = not shapes and _may_share_nothing(config, personal)
    return replace(
        tried,
        shared_shapes=shapes,
        personal=("*",) if shares_nothing else personal,  # Running statistics belong to their parameters.
        shares_nothing=shares_nothing,
        fallback=fallback,
        restore_kernels=factory.restore_kernels,
    )


def _may_share_nothing(config: Config, personal: tuple[str, ...]) -> bool:
    """Return whether the user, and no strategy, has made all parameters personal. Refuse that if need be."""
    if personal != config.training.personal or config.strategy.spec.family == "ensemble":
        return False
    if reason := why_must_share(config):
        raise ModelError(
            f"training.personal: {list(personal)} matches every parameter, but {reason}. Remove that "
            "setting, or leave at least one parameter shared."
        )
    return True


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
