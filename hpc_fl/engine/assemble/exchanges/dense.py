"""Builds the exchange that sums float32 updates, with the configured dense allreduce."""

from __future__ import annotations

from typing import Any, Final

from hpc_fl import collectives, exchange
from hpc_fl.collectives.collective import MakeCollective
from hpc_fl.collectives.dense.auto import ALGORITHMS
from hpc_fl.engine.assemble.context import ExchangeContext
from hpc_fl.exchange import Exchange


def make_dense_exchange(context: ExchangeContext, options: dict[str, Any]) -> Exchange:
    """Build the exchange that sums float32 updates with an allreduce."""
    collective = DENSE[context.config.dense_algorithm](context.transport, context.ledger)
    dense_exchange = exchange.DenseExchange(context.transport, collective, **options)
    if isinstance(collective, collectives.AutoDense):
        collective.choice(dense_exchange.length)  # This measures now rather than in the first round.
    return dense_exchange


DENSE: Final[dict[str, MakeCollective]] = {
    **ALGORITHMS,
    "auto": collectives.AutoDense,
    "mpi": collectives.DenseAllreduce,
}
"""The float32 allreduce of each dense algorithm."""
