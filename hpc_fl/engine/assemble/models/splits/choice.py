"""Decide between a split with a trace and one without, so that all ranks take the same one."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import fields, replace
from itertools import chain

from hpc_fl.comm.control import allgather_json
from hpc_fl.comm.gate import gate_of
from hpc_fl.comm.transport import Transport
from hpc_fl.config import Config
from hpc_fl.config.split_choice import SplitKind, choose_split
from hpc_fl.core.generators import restored_generators
from hpc_fl.engine.assemble.models.fit import allocation_failure, single_layers_fit
from hpc_fl.engine.assemble.models.splits.interface import PlannedSplit, SplitTask
from hpc_fl.engine.assemble.models.splits.traced import (
    PlannedTraced,
    agreed_traced_plan,
    check_before_placement,
    example_batch,
    local_traced_plan,
)
from hpc_fl.engine.assemble.models.splits.untraced import PlannedUntraced, untraced_plan
from hpc_fl.errors import ConfigError, MicrobatchError, TraceError
from hpc_fl.models.trials.preserve import ModuleState
from hpc_fl.parallel.memory import Footprint
from hpc_fl.parallel.options import PipelineOptions
from hpc_fl.parallel.room import free_per_group
from hpc_fl.parallel.workers import Workers


def plan_split(
    task: SplitTask,
    footprint: Footprint,
    *,
    world: Transport,
    groups: Sequence[Transport] = (),
    resumed: bool = False,
) -> PlannedSplit:
    """Choose the kind of split, and cuts that suit the free memory of every party's devices.

    Every rank must call this, and all get the same kind and the same cuts.
    """
    config = task.config
    collated = task.parties.store.collated or not task.built.trial.call.plain
    options = replace(_options(config, task.workers), footprint=footprint, collated=collated)
    free = _least_free(task, len(options.devices), world)
    choice = choose_split(config, resumed=resumed)
    kind = choice.kind if options.stages > 1 else SplitKind.TRACED  # Only a trace can shard a single stage.
    if kind is SplitKind.UNTRACED:
        # A resumed run has the stored trace: false, which an earlier failure of the trace may have set.
        setting = None if resumed else choice.setting
        return PlannedUntraced(task, untraced_plan(task, options, free, groups), setting=setting)

    with single_layers_fit(task.workers.devices[0]):
        example = example_batch(task)
        if kind is SplitKind.TRACED:
            plan = local_traced_plan(task, example, options, free)
            return PlannedTraced(task, agreed_traced_plan(task, plan, example, groups))

        state = ModuleState(task.built.module)
        generators = restored_generators()
        cause = None
        try:
            plan = local_traced_plan(task, example, options, free)
            check_before_placement(task, plan, world.size)
        except Exception as error:
            cause = _cause_of(error)
        failure = _first_failure(cause, world)
        if failure is None:
            return PlannedTraced(task, agreed_traced_plan(task, plan, example, groups))
        with generators:  # The attempt leaves no mark on the run.
            state.restore()
        fallback = untraced_plan(task, options, free, groups)
        return PlannedUntraced(task, replace(fallback, trace_failure=failure))


def _options(config: Config, workers: Workers) -> PipelineOptions:
    """Return the settings of the ``parallel`` section, for the devices of a party."""
    section = config.parallel
    devices = workers.devices * config.parallel.party_ranks
    # Pass on every setting of the ``parallel`` section that has an option of the same name.
    names = {field.name for field in fields(PipelineOptions)} & type(section).model_fields.keys()
    given = {name: getattr(section, name) for name in names - {"stages", "devices"}}
    # A single stage never waits for another.
    given["microbatches"] = 1 if section.total == 1 else section.microbatches or PipelineOptions.microbatches
    return PipelineOptions(section.total, devices, **given)


def _least_free(task: SplitTask, places: int, world: Transport) -> list[float]:
    """Return the free bytes at each of a party's places, in the party that has least. All share one plan."""
    world.barrier()  # A rank that shares a GPU with this one may still be loading its resident weights.
    by_rank = allgather_json(world, free_per_group(task.built.module, task.workers, world))
    size = task.config.parallel.party_ranks
    if world.size == 1:  # A process that plans alone stands for every rank of a party.
        by_rank *= size
    by_party = [list(chain(*by_rank[first : first + size])) for first in range(0, len(by_rank), size)]
    return [min(free[place % len(free)] for free in by_party) for place in range(places)]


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
