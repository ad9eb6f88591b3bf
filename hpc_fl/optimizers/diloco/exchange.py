"""Builds and closes the exchange through which DiLoCo's islands average one fragment."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from math import prod
from typing import Any

import torch

from hpc_fl.collectives import Allgather, reduction
from hpc_fl.collectives.node_link import warn_of_small_saving
from hpc_fl.collectives.reduction import Route
from hpc_fl.comm.transport import Transport
from hpc_fl.compression import Codec
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.exchange import Exchange, Plain, ReducedExchange
from hpc_fl.exchange.sparse_mean import SparseMeanExchange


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
        encoders, gather = {"update": Plain(codec)}, Allgather(transport, ledger)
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
