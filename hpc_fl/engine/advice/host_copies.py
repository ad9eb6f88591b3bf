"""The warning that MPI copies a run's updates to the host, although NCCL could send them from the GPUs."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

import torch.distributed as dist

from hpc_fl.comm.gpu_use import GpuUse, shared_gpus
from hpc_fl.comm.runtime import is_torch
from hpc_fl.comm.staging import takes_device_memory
from hpc_fl.comm.threads.transport import InProcessTransport
from hpc_fl.comm.transport import Transport
from hpc_fl.config import Config
from hpc_fl.config.compatibility.transport import options_that_need_mpi
from hpc_fl.config.exchange import ExchangeSection
from hpc_fl.engine.plan.collective import passes_through_host

LARGE_UPDATE: Final = 1 << 20
"""The number of elements below which the copies over PCIe take less than a millisecond."""


def host_copy_warnings(
    config: Config, world: Transport, ranks: Sequence[GpuUse], elements: int, *, has_equal_nodes: bool = True
) -> Iterator[str]:
    """Yield the advice to use NCCL, if two levels lack it, or if it would save copies of a large update.

    Args:
        config: The run's configuration.
        world: All ranks of the run.
        ranks: The GPUs of each rank.
        elements: The length of an update, which excludes frozen weights.
        has_equal_nodes: Whether each node has as many ranks, without which there is only one level.
    """
    has_two_levels = config.exchange.levels == 2 and has_equal_nodes and 1 < world.local_size < world.size
    if has_two_levels and all(use["gpus"] for use in ranks) and not takes_device_memory(world):
        yield (
            "exchange.levels=2 copies up to 12 bytes a parameter between GPU and host in each round, and "
            "encodes on the CPU. Two levels on GPUs want NCCL (comm.transport=torch, with a GPU for each "
            "rank) or a CUDA-aware MPI."
        )
        return

    over_mpi = not is_torch(world) and world.name != InProcessTransport.name
    has_exclusive_gpus = all(use["gpus"] for use in ranks) and not any(shared_gpus(ranks))
    if elements < LARGE_UPDATE or not (over_mpi and has_exclusive_gpus and dist.is_nccl_available()):
        return
    if (
        passes_through_host(config, world)
        and _nccl_sends(config.exchange)
        and not any(options_that_need_mpi(config))
    ):
        # An elastic run's backend decides its transport.
        remedy = "--elastic-backend store" if config.elastic.enabled else "comm.transport=torch"
        yield (
            f"{world.name} exchanges the GPUs' updates through host memory. {remedy} uses NCCL, which sends "
            "them from the GPUs."
        )


def _nccl_sends(exchange: ExchangeSection) -> bool:
    """Return whether the torch transport would give this exchange to NCCL."""
    if exchange.secure is not None or exchange.carrier == "allgather":
        return False
    if exchange.carrier == "sparse":
        on_host = exchange.sparse.global_k or exchange.codec.spec.selects_in_chunks
        return exchange.sparse.scheme not in ("doubling", "regions") and not on_host
    return exchange.dense.algorithm in ("auto", "mpi")
