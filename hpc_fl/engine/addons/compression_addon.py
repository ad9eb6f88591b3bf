"""The codecs, the compressed collectives, and the exchanges that send payloads."""

from typing import TYPE_CHECKING

from hpc_fl.engine.addons.loader import on_first_use

if TYPE_CHECKING:
    from hpc_fl.collectives.compressed import Compressed
    from hpc_fl.collectives.cost import CodecChoice
    from hpc_fl.collectives.factory import compressed_part, reduction
    from hpc_fl.collectives.node_link import MOST_SHARE, NodeLink, has_known_saving
    from hpc_fl.collectives.sharded import Sharded
    from hpc_fl.compression.registry import CODECS
    from hpc_fl.engine.rounds.start_ahead import StartAhead, Train
    from hpc_fl.exchange.payloads import PayloadExchange
    from hpc_fl.exchange.personal_sparsity import PersonalSparsifier
    from hpc_fl.exchange.reduced import ReducedExchange

__getattr__ = on_first_use(__name__)
