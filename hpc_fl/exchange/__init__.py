"""The updates of all parties -> their weighted mean on every rank; or their own buffers, mixed."""

from hpc_fl.exchange.dense import DenseExchange as DenseExchange
from hpc_fl.exchange.exchange import Exchange as Exchange
from hpc_fl.exchange.exchange import ExchangeResult as ExchangeResult
from hpc_fl.exchange.exchange import Updates as Updates
from hpc_fl.exchange.gossip import GossipExchange as GossipExchange
from hpc_fl.exchange.payloads import Encoder as Encoder
from hpc_fl.exchange.payloads import PayloadExchange as PayloadExchange
from hpc_fl.exchange.payloads import Plain as Plain
from hpc_fl.exchange.reduced import ReducedExchange as ReducedExchange
from hpc_fl.exchange.transform import Transform as Transform
from hpc_fl.exchange.transform import Transforms as Transforms
