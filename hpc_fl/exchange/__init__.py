"""Exchanges, which aggregate the parties' updates on every rank, or mix their models by gossip.

An exchange composes transforms, a codec, a collective and an aggregator. The Byzantine-robust aggregators are
in :mod:`hpc_fl.exchange.robust`.
"""

from typing import TYPE_CHECKING

from hpc_fl.core.lazy import lazy_exports

if TYPE_CHECKING:
    from hpc_fl.exchange.dense import DenseExchange
    from hpc_fl.exchange.exchange import Exchange, ExchangeResult, Updates
    from hpc_fl.exchange.gossip import GossipExchange
    from hpc_fl.exchange.payloads import Encoder, PayloadExchange, Plain
    from hpc_fl.exchange.reduced import ReducedExchange
    from hpc_fl.exchange.transform import Transform, Transforms

__all__ = [
    "DenseExchange",
    "Encoder",
    "Exchange",
    "ExchangeResult",
    "GossipExchange",
    "PayloadExchange",
    "Plain",
    "ReducedExchange",
    "Transform",
    "Transforms",
    "Updates",
]

__getattr__, __dir__ = lazy_exports(__name__)
