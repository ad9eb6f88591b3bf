"""Build a rank's module, and reject a model that cannot fit before it exhausts the memory."""

from __future__ import annotations

import gc
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from math import inf

import torch
from torch import nn

from hpc_fl.comm.transport import Transport
from hpc_fl.config import Config
from hpc_fl.core.telemetry.units import format_bytes
from hpc_fl.data import Dataset
from hpc_fl.engine.assemble.models.model import make_module
from hpc_fl.engine.plan.data.resume_info import NEW_RUN, ResumeInfo
from hpc_fl.engine.trials.module import BuiltModule, CrowdedTrialError
from hpc_fl.errors import ModelError
from hpc_fl.models.budget import OverBudget, parameter_budget
from hpc_fl.models.deferred import deferred_tensors, place_tensor, stop_lending
from hpc_fl.parallel.capacity import Demand, allocated_on, free_bytes, require_fit, with_host_demand
from hpc_fl.parallel.memory import Footprint, tensor_sizes


def build_within_memory(
    config: Config,
    dataset: Dataset,
    device: torch.device,
    user: Callable[[], nn.Module] | None,
    personal: tuple[str, ...],
    *,
    deferred: bool,
    sharded: bool = False,
    room: Mapping[torch.device, float] | None = None,
    local_ranks: int = 1,
    before: ResumeInfo = NEW_RUN,
) -> BuiltModule:
    """Call :func:`make_module`, deferring a module that turns out too large so that it can be sized."""
    free = free_bytes(torch.device("cpu"))
    if not deferred:
        # On the CPU, a run holds at least three copies of what it trains.
        budget = free / local_ranks / (3 if device.type == "cpu" else 1)
        with suppress(OverBudget), parameter_budget(budget, free):
            try:
                return make_module(config, dataset, device, user, personal, before=before)
            except (RuntimeError, ModelError) as error:
                if allocation_failure(error) is None:
                    raise

    # A deferred module's weights take no memory until they are loaded.
    build = partial(
        make_module, config, dataset, device, user, personal, deferred=True, sharded=sharded, before=before
    )
    with single_layers_fit(device), parameter_budget(inf, free):
        with suppress(CrowdedTrialError):
            return build(room=room)
        gc.collect()  # The failed passes may have left activations in reference cycles.
        return build()


def materialized(built: BuiltModule) -> BuiltModule:
    """Load the weights of an unsplit module, in case :func:`build_within_memory` had to defer them."""
    stop_lending(built.module)
    for name, weight in deferred_tensors(built.module).items():
        place_tensor(built.module, name, weight, weight.device)
    return replace(built, fallback=None)


def require_whole_fit(
    module: nn.Module, footprint: Footprint, device: torch.device, world: Transport
) -> None:
    """Raise ModelError on all ranks if a device cannot train the whole module. Every rank must call this."""
    sizes = list(tensor_sizes(module).values())
    demand = Demand(footprint.lower_bound(sizes), footprint.peak(sizes, 0), allocated_on(module, device))
    trained = sum(size.master for size in sizes)
    demands = with_host_demand({device: demand}, footprint.on_host * trained, footprint.staged * trained)
    require_fit(demands, sum(size.nbytes for size in sizes), world)


@contextmanager
def single_layers_fit(device: torch.device) -> Iterator[None]:
    """Turn running out of memory while layers are loaded one at a time into a ModelError with the sizes."""
    free = free_bytes(device)
    try:
        yield
    except (RuntimeError, ModelError) as error:
        if (failure := allocation_failure(error)) is None:
            raise
        raise ModelError(
            f"the model does not fit: {device} has {format_bytes(free)} available, too little to run "
            f"even one layer at a time ({failure}). Divide the layers with parallel.shards, or use a "
            "smaller batch or a larger device."
        ) from error


def allocation_failure(error: BaseException | None) -> str | None:
    """Return the allocator's message if running out of memory caused ``error``."""
    if error is None:
        return None
    if isinstance(error, torch.OutOfMemoryError) or "DefaultCPUAllocator" in str(error):
        return str(error).partition("\n")[0]
    return allocation_failure(error.__cause__)
