"""Decide between a split with a trace and one without, so that all ranks take the same one."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import fields, replace
from itertools import chain

from hpc_fl.comm.control import allgather_json
from hpc_fl.comm.transport import Transport
from hpc_fl.config import Config
from hpc_fl.config.split_choice import SplitKind, choose_split
from hpc_fl.engine.addons.loader import IMPORTING
from hpc_fl.engine.assemble.models.fit import single_layers_fit
from hpc_fl.engine.assemble.models.splits.interface import PlannedSplit, SplitTask
from hpc_fl.parallel.memory import Footprint
from hpc_fl.parallel.options import PipelineOptions
from hpc_fl.parallel.room import free_per_group
from hpc_fl.parallel.workers import Workers


def plan_split(
    task: SplitTask, footprint: Footprint, *, world: Transport, groups: Sequence[Transport] = ()
) -> PlannedSplit:
    """Choose the kind of split, and cuts that suit the free memory of every party's devices.

    Every rank must call this, and all get the same kind and the same cuts.
    """
    config = task.config
    collated = task.parties.store.collated or not task.built.trial.call.plain
    options = replace(_options(config, task.workers), footprint=footprint, collated=collated)
    free = _least_free(task, len(options.devices), world)
    choice = choose_split(config)
    if choice.kind is SplitKind.UNTRACED and options.stages > 1:  # Only a trace can shard a single stage.
        with IMPORTING:
            from hpc_fl.engine.assemble.models.splits.untraced import PlannedUntraced, untraced_plan
        return PlannedUntraced(task, untraced_plan(task, options, free, groups), setting=choice.setting)

    with IMPORTING:
        from hpc_fl.engine.assemble.models.splits import traced
    with single_layers_fit(task.workers.devices[0]):
        example = traced.example_batch(task)
        plan = traced.local_traced_plan(task, example, options, free)
        return traced.PlannedTraced(task, traced.agreed_traced_plan(task, plan, example, groups))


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
