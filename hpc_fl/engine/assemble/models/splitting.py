"""Choose between a split with a trace and one without, and put the model on its devices."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from itertools import chain

import torch

from hpc_fl.comm.control import allgather_json
from hpc_fl.comm.gate import declare, gate_of
from hpc_fl.comm.gate.kinds.control import MACHINE
from hpc_fl.comm.transport import Transport
from hpc_fl.config import Config
from hpc_fl.core.flat import FlatModel
from hpc_fl.core.forward import Arguments
from hpc_fl.data.stores.on_demand import example_of
from hpc_fl.engine.assemble.data.in_memory import why_batches_untraceable
from hpc_fl.engine.assemble.data.parties import Parties
from hpc_fl.engine.assemble.data.resume_info import ResumeInfo
from hpc_fl.engine.assemble.models.changing_frozen import require_no_leak_in_trace, with_changing_frozen
from hpc_fl.engine.assemble.models.fit import allocation_failure, materialized, single_layers_fit
from hpc_fl.engine.assemble.models.model import BuiltModule, flatten_whole, initial_values
from hpc_fl.engine.assemble.models.own_loss_check import UnplacedModel
from hpc_fl.engine.assemble.models.stages import (
    batch_size_of,
    example_batch,
    is_distributed,
    pipeline_options,
    place_stages,
    require_separable_loss,
    trace_single_sample,
    traced_plan,
)
from hpc_fl.engine.assemble.training.loss import make_loss
from hpc_fl.errors import ConfigError, MicrobatchError, TraceError
from hpc_fl.models.deferred import deferred_tensors
from hpc_fl.models.preserve import ModuleState
from hpc_fl.parallel import Split
from hpc_fl.parallel.memory import Footprint
from hpc_fl.parallel.options import PipelineOptions
from hpc_fl.parallel.room import agreed_ends, free_per_group, room_of_stages
from hpc_fl.parallel.traced.microbatches import with_room_for_batchnorm
from hpc_fl.parallel.traced.plan import Plan
from hpc_fl.parallel.untraced import UntracedPlan, UntracedSplit, make_untraced_plan
from hpc_fl.parallel.workers import Workers
from hpc_fl.training.determinism import restored_generators


def split_model(
    config: Config,
    built: BuiltModule,
    parties: Parties,
    workers: Workers,
    footprint: Footprint,
    *,
    world: Transport,
    peers: Transport,
    party: Transport | None,
    before: ResumeInfo,
) -> tuple[FlatModel, Split | UntracedSplit]:
    """Split the module, load this rank's layers on their devices, and flatten them. Every rank must call it.

    Raises:
        ModelError: If the module does not fit, or needs a trace and cannot be traced.
        ConfigError: If the model has fewer trainable tensors than a party has ranks.
    """
    groups = [declare(group, MACHINE) for group in (peers, party) if group is not None]
    plan = plan_split(
        config, built, parties, workers, footprint, world=world, groups=groups, resumed=before.resumed
    )
    if isinstance(plan, Plan):
        return place_stages(config, built, parties, workers, plan, world=world, party=party)

    module = built.module
    plan.require_fit(module, world)
    split = UntracedSplit(module, plan)
    if is_distributed(config, workers):
        split.place(initial_values(module, world))
        with split.running():  # This trial needs weights that are not deferred.
            built = with_changing_frozen(config, built, parties, world, before)
        flat = _with_own_frozen(built).flatten(config, split)
        flat.input_device = plan.device_of(0)
    else:
        flat = flatten_whole(config, materialized(_with_own_frozen(built)), world)
    for restore in built.restore_kernels:
        restore()
    split.pin(flat.device)
    return flat, split


def _with_own_frozen(built: BuiltModule) -> BuiltModule:
    """Let each party keep the frozen parameters that ``forward`` changes, as in an unsplit run."""
    return replace(built, trial=replace(built.trial, changing=built.trial.changing | built.changing_frozen))


def plan_split(
    config: Config,
    built: BuiltModule,
    parties: Parties,
    workers: Workers,
    footprint: Footprint,
    *,
    world: Transport,
    groups: Sequence[Transport] = (),
    resumed: bool = False,
) -> Plan | UntracedPlan:
    """Choose the kind of split, and cuts that suit the free memory of every party's devices.

    Every rank must call this, and all get the same kind and the same cuts.
    """
    module = built.module
    collated = parties.store.collated or not built.trial.call.plain
    options = replace(pipeline_options(config, workers), footprint=footprint, collated=collated)
    free = _least_free(config, built, workers, len(options.devices), world)
    without_trace = partial(_untraced_plan, config, built, parties, options, free, groups)
    if config.parallel.total > 1 and config.excludes_trace:
        return without_trace()

    with single_layers_fit(workers.devices[0]):
        example = example_batch(config, built, parties)
        with_trace = partial(_traced_plan, config, built, parties, example, options, workers, free)
        if _may_go_without_trace(config, resumed=resumed):
            state = ModuleState(module)
            generators = restored_generators()
            cause = None
            try:
                plan = with_trace()
                _check_before_placement(config, built, parties, workers, plan, world.size)
            except Exception as error:
                cause = _cause_of(error)
            if (failure := _first_failure(cause, world)) is not None:
                with generators:  # The attempt leaves no mark on the run.
                    state.restore()
                return replace(without_trace(), trace_failure=failure)
        else:
            plan = with_trace()

        if config.parallel.splits:
            trace_single_sample(config, built, parties, plan, example)
        plan = replace(plan, ends=agreed_ends(plan.ends, groups))
        has_default_microbatches = config.parallel.microbatches is None and options.stages > 1
        return with_room_for_batchnorm(plan, module, example, groups) if has_default_microbatches else plan


def _least_free(
    config: Config, built: BuiltModule, workers: Workers, places: int, world: Transport
) -> list[float]:
    """Return the free bytes at each of a party's places, in the party that has least. All share one plan."""
    world.barrier()  # A rank that shares a GPU with this one may still be loading its resident weights.
    by_rank = allgather_json(world, free_per_group(built.module, workers, world))
    size = config.parallel.party_ranks
    if world.size == 1:  # A process that plans alone stands for every rank of a party.
        by_rank *= size
    by_party = [list(chain(*by_rank[first : first + size])) for first in range(0, len(by_rank), size)]
    return [min(free[place % len(free)] for free in by_party) for place in range(places)]


def _may_go_without_trace(config: Config, *, resumed: bool) -> bool:
    parallel = config.parallel
    if resumed:  # Earlier releases stored the micro-batches that they chose, but not the kind of split.
        parallel = parallel.model_copy(update={"stages": parallel.total, "microbatches": None})
    return parallel.total > 1 and parallel.trace is None and not parallel.needs_trace


def _traced_plan(
    config: Config,
    built: BuiltModule,
    parties: Parties,
    example: Arguments,
    options: PipelineOptions,
    workers: Workers,
    free: Sequence[float],
) -> Plan:
    """Return this rank's plan of a pipeline. No other rank takes part."""
    if config.parallel.total > 1 and (cause := why_batches_untraceable(parties.dataset.train)):
        raise TraceError(cause)
    if built.trial.call.differentiates and config.parallel.splits:
        raise TraceError("its forward pass differentiates through its own layers")
    return traced_plan(config, built, example, options, workers, free)


def _check_before_placement(
    config: Config, built: BuiltModule, parties: Parties, workers: Workers, plan: Plan, ranks: int
) -> None:
    """Raise now what a traced split would be refused for later, when its tensors are placed."""
    if written := plan.capture.written:
        Split(built.module, plan, workers)  # This refuses such a parameter if it is on several devices.
        if len(parties.sizes) > ranks:
            require_no_leak_in_trace(built, written, parties)
    loss = make_loss(config, parties.dataset, built.trial)
    require_separable_loss(config, UnplacedModel(built.module, built.trial.call), loss, parties.dataset)


def _cause_of(error: Exception) -> str:
    """Return why a trace has failed, or raise ``error`` if a split without a trace would not avoid it."""
    if isinstance(error, TraceError):
        return error.cause
    is_wrong_setting = isinstance(error, ConfigError) and not isinstance(error, MicrobatchError)
    if is_wrong_setting or allocation_failure(error) is not None:
        raise error
    return str(error).strip().partition("\n")[0].rstrip(".") or type(error).__name__


def _first_failure(cause: str | None, world: Transport) -> str | None:
    """Return this rank's cause, or else that of the first rank whose trace has failed, or else None."""
    is_private = gate_of(world) is not None  # A cause may describe a site's batches.
    causes = allgather_json(world, "a site's trace failed" if cause and is_private else cause)
    return cause or next(filter(None, causes), None)


def _untraced_plan(
    config: Config,
    built: BuiltModule,
    parties: Parties,
    options: PipelineOptions,
    free: Sequence[float],
    groups: Sequence[Transport],
) -> UntracedPlan:
    module = built.module

    def forward() -> object:
        state = ModuleState(module)
        device = options.devices[0]
        dtype = config.training.autocast
        casting = nullcontext() if dtype is None else torch.autocast(device.type, getattr(torch, dtype))
        samples = min(batch_size_of(config, parties), int(parties.sizes.max()))
        try:
            with restored_generators(), casting:
                batch = example_of(parties.dataset.train, max(samples, built.trial.smallest_batch), device)
                batch = batch.map(torch.clone)
                return built.trial.call(module.train(), batch.inputs, batch.targets)
        finally:
            state.restore()

    # Only the user's functions know the activations of a model that the run never calls.
    is_measured = config.calls_model and bool(deferred_tensors(module))
    plan = make_untraced_plan(
        module,
        options,
        room_of_stages(free, options.stages),
        forward if is_measured else None,
        accumulates=config.training.accumulate > 1,
    )
    return replace(plan, ends=agreed_ends(plan.ends, groups))


def trace_failure_warning(plan: UntracedPlan) -> str | None:
    """Return the warning for a model that was to be traced, and is split without a trace instead."""
    if plan.trace_failure is None:
        return None
    return (
        "warning: the model is split without a trace, so its devices take turns, which saves memory and no "
        f"time. A pipeline needs a trace, but {plan.trace_failure}. parallel.trace: false skips this attempt."
    )
