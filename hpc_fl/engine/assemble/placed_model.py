"""Builds a run's module, and puts it whole or split on the devices of this rank."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain

import torch
from torch import nn

from hpc_fl.checkpoint import require_writable
from hpc_fl.checkpoint.identity import ModelIdentity
from hpc_fl.comm.gate import declare
from hpc_fl.comm.gate.kinds.control import MACHINE, SPEED
from hpc_fl.comm.transport import Transport
from hpc_fl.config import Config
from hpc_fl.config.accept import FIRST_CALL, how_to_accept
from hpc_fl.core.flat import FlatModel
from hpc_fl.engine.addons.loader import IMPORTING
from hpc_fl.engine.assemble.models.fit import build_within_memory, materialized, require_whole_fit
from hpc_fl.engine.assemble.models.kept_module import KeptModule
from hpc_fl.engine.assemble.models.model import flatten_whole, undone_before_placement
from hpc_fl.engine.assemble.models.splits.choice import plan_split
from hpc_fl.engine.assemble.models.splits.interface import SplitTask, Stages
from hpc_fl.engine.callbacks.base import Callback
from hpc_fl.engine.callbacks.group import TRAINING_HOOKS, implemented_hooks
from hpc_fl.engine.parties.parties import Parties, require_known_shapes
from hpc_fl.engine.plan.algorithm import Algorithm, plan_algorithm
from hpc_fl.engine.plan.collective import passes_through_host
from hpc_fl.engine.plan.components import Components
from hpc_fl.engine.plan.data.data_privacy import guards_model
from hpc_fl.engine.plan.data.resume_info import ResumeInfo
from hpc_fl.engine.plan.models.devices import is_distributed, main_device, make_workers
from hpc_fl.engine.plan.models.float64 import keeps_float64
from hpc_fl.engine.plan.models.footprint import CountsBuffers, RunBuffers, with_features
from hpc_fl.engine.plan.resolve import with_codec, with_parties, with_split
from hpc_fl.engine.plan.step_ahead import watching_hook
from hpc_fl.engine.plan.training.function import trained_by_function
from hpc_fl.engine.trials.changing_frozen import with_changing_frozen
from hpc_fl.engine.trials.module import BuiltModule, takes_float64
from hpc_fl.errors import ModelError, few
from hpc_fl.models.state.first_call import FIRST_CALL_ADVICE
from hpc_fl.parallel.peer_copies import require_peer_copies
from hpc_fl.parallel.residents import room_for_residents


@dataclass(frozen=True)
class PlacedModel:
    """The model on its devices, with the configuration and the parties as placing it has left them."""

    config: Config
    algorithm: Algorithm
    parties: Parties
    built: BuiltModule
    flat: FlatModel
    stages: Stages | None
    identity: ModelIdentity
    before: ResumeInfo
    buffers: RunBuffers


def module_for_parties(
    asked: Config,
    components: Components,
    model: Callable[[], nn.Module] | None,
    parties: Parties,
    world: Transport,
    kept: KeptModule | None,
    before: ResumeInfo,
) -> BuiltModule:
    """Build the module for the parties' data, or take the one that an earlier session has kept."""
    workers = make_workers(asked, world.local_rank)
    device = main_device(asked, world.local_rank)
    if workers is not None:
        require_peer_copies(chain(*workers.groups), [declare(world, MACHINE)])
    if model is None:
        require_known_shapes(asked, parties.dataset)
    build = partial(
        build_within_memory,
        asked,
        parties.dataset,
        device,
        model,
        components.personal,
        deferred=is_distributed(asked, workers),
        sharded=workers is not None and workers.sharded,
        room=None if workers is None else room_for_residents(workers, declare(world, MACHINE)),
        local_ranks=world.local_size,
        before=before,
    )
    if kept is None or workers is not None:  # A split model, which has workers, is never kept.
        built = build()
    else:
        built = kept.get((device, parties.dataset.classes), build)

    if built.rewritten:
        raise ModelError(
            f"the model rewrites {few(built.rewritten)} when it is called in another mode. The run loads "
            "other weights between calls, so they would be rewritten wrongly. Compute such values in "
            "forward without storing them, or for RWKV pass rescale_every=0 to from_pretrained."
        )
    if built.initialised and FIRST_CALL not in (*asked.accept, *before.accepted):
        raise ModelError(
            f"the model initialises {few(built.initialised)} at its first call. Each new party would reset "
            f"the trained values, or the run's trial would set them from two samples. {FIRST_CALL_ADVICE} "
            f"{how_to_accept(FIRST_CALL, asked.accept)}"
        )

    if takes_float64(built.module) and keeps_float64(asked, before):
        built = replace(built, dtype=torch.float64)
    built = with_changing_frozen(asked, built, parties, world)
    if kept is not None:
        kept.keep_frozen(built)
    return built if asked.training.local is None else trained_by_function(built, before.tensors)


def place_model(
    asked: Config,
    components: Components,
    built: BuiltModule,
    parties: Parties,
    world: Transport,
    transport: Transport,
    party: Transport | None,
    before: ResumeInfo,
    callbacks: Sequence[Callback],
    features: Sequence[CountsBuffers],
) -> PlacedModel:
    """Plan the algorithm, check that the model fits, and put it whole or split on this rank's devices."""
    workers = make_workers(asked, world.local_rank)
    device = main_device(asked, world.local_rank)
    counted = with_parties(asked, len(parties.sizes))
    choice = None
    if asked.exchange.codec.name == "auto":
        with IMPORTING:
            from hpc_fl.engine.plan.auto_codec import measured_choice
        choice = measured_choice(counted, built.shared_shapes, declare(world, SPEED))
    config = with_codec(counted, choice)
    hook = partial(watching_hook, callbacks, transport)
    algorithm = plan_algorithm(config, components, transport.size, built.module, choice, hook)

    hosted = len(parties.store.party_ids)
    own_hooks = bool(implemented_hooks(callbacks, TRAINING_HOOKS))
    through_host = passes_through_host(config, transport)
    buffers = RunBuffers(config, built, device, hosted, transport.size, algorithm, own_hooks, through_host)
    buffers = with_features(buffers, features)
    footprint = buffers.footprint()
    if workers is None:  # The model stays whole on one device.
        require_whole_fit(built.module, footprint, device, declare(world, MACHINE))
        built = materialized(built)
        flat = flatten_whole(config, built, world)
        stages = None
    else:
        with undone_before_placement(built) if guards_model(config) else nullcontext():
            everyone = declare(world, MACHINE)
            groups = [declare(group, MACHINE) for group in (transport, party) if group is not None]
            task = SplitTask(config, built, parties, workers)
            planned = plan_split(task, footprint, world=everyone, groups=groups)
            flat, stages = planned.place(everyone, party)
        parties = _data_on(parties, flat.device)
        if config.parallel.total > 1:
            config = with_split(config, stages.settings())

    require_writable(flat.state_dict())
    identity = ModelIdentity.of(flat, party)
    return PlacedModel(config, algorithm, parties, built, flat, stages, identity, before, buffers)


def _data_on(parties: Parties, device: torch.device) -> Parties:
    """Return ``parties`` with their samples on ``device``."""
    if parties.store.device == device:
        return parties
    store = parties.store.to(device)
    moved = parties.with_judged(lambda judged: store if judged is parties.store else judged.to(device))
    return replace(moved, store=store)
