"""Connects the islands, and builds and closes the exchange through which they average one fragment."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from math import prod
from typing import Any

import torch
from torch import distributed as dist
from torch.distributed.device_mesh import DeviceMesh

from hpc_fl.collectives import Allgather, reduction
from hpc_fl.collectives.factory import Route
from hpc_fl.collectives.node_link import warn_of_small_saving
from hpc_fl.collectives.ranks import Ranks, transport_of
from hpc_fl.comm import runtime
from hpc_fl.comm.group import transport_on
from hpc_fl.comm.launchers import is_subprocess_of_rank, launched, sized_launch
from hpc_fl.comm.transport import Transport
from hpc_fl.compression import Codec
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.errors import ConfigError
from hpc_fl.exchange import Exchange, Plain, ReducedExchange
from hpc_fl.exchange.sparse_mean import SparseMeanExchange
from hpc_fl.optimizers.diloco.words import Words


def connect(comm: Ranks | DeviceMesh | None, device: torch.device, words: Words) -> Transport:
    """Return a transport over ``comm``, which on a process group makes only torch's collectives."""
    if comm is None:
        sized_launch()  # The default group can be compared with the job only once the job's size is known.
    ranks = dist.group.WORLD if comm is None and default_group_is_the_job() else _ranks(comm, words)
    if runtime.is_process_group(ranks):
        return transport_on(ranks, device=device)
    return own_transport(comm, words)


def own_transport(comm: Ranks | DeviceMesh | None, words: Words) -> Transport:
    """Return a transport of hpc_fl's over ``comm``, which has its own connections and threads."""
    ranks = _ranks(comm, words)
    return runtime.start() if ranks is None else transport_of(ranks)


def _ranks(comm: Ranks | DeviceMesh | None, words: Words) -> Ranks | None:
    if not isinstance(comm, DeviceMesh):
        return comm
    if comm.ndim != 1:
        raise ConfigError(
            f"{words.name}: comm: got a mesh of {comm.ndim} dimensions. Pass the one that runs across the "
            f'{words.islands}, as in mesh["across"], or leave comm out.'
        )
    return comm.get_group()


def default_group_is_the_job() -> bool:
    """Return whether torch's default group is initialised, and not just for a part of an MPI job."""
    if not dist.is_initialized():
        return False
    if (launch := launched()) is None:  # A rank's subprocess runs alone, even with the rank's group.
        return not is_subprocess_of_rank()
    return launch.size == dist.get_world_size()


def open_exchange(
    transport: Transport,
    ledger: Ledger,
    codec: Codec | None,
    n: int,
    device: torch.device,
    route: Route,
    *,
    local: bool,
) -> Exchange:
    """Return the exchange of updates (n,), which with ``local`` is sparse. Every rank must call this."""
    lengths = {"update": n}
    if local:
        assert codec is not None
        encoders = {"update": Plain(codec)}
        gather = Allgather(transport, ledger)
        return SparseMeanExchange(transport, encoders, gather, lengths=lengths, device=device)

    reductions = {"update": reduction(transport, codec, mean=False, ledger=ledger, **route.arguments(codec))}
    warn_of_small_saving(reductions["update"], n, device)
    hosted = [transport.rank]
    return ReducedExchange(transport, reductions, ledger, lengths=lengths, device=device, hosted=hosted)


def close_exchange(exchange: Exchange) -> None:
    """Free the communication resources of an exchange. Every rank must call this."""
    if isinstance(exchange, ReducedExchange):
        exchange.reductions["update"].close()


def fit_codec(codec: Any, shapes: Sequence[tuple[int, ...]]) -> Any:
    """Return a built-in codec for tensors of these ``shapes``, if it was given those of other tensors."""
    options = {"shapes": tuple(shapes), "segments": tuple(map(prod, shapes))}
    given = {name: value for name, value in options.items() if getattr(codec, name, None) is not None}
    return replace(codec, **given) if given else codec
