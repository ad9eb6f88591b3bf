"""Exchanges, which aggregate the parties' updates on every rank, or mix their models by gossip."""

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
