"""Dense and compressed allreduce: every rank passes a buffer and receives the same sum or mean.

Use :func:`allreduce` for a single call, and :func:`reduction` for repeated calls with error feedback. In byte
formulas, n is the number of elements and P the number of ranks.
"""

from typing import TYPE_CHECKING

from hpc_fl.core.lazy import lazy_exports

if TYPE_CHECKING:
    from hpc_fl.collectives.allgather import Allgather, Gathering, allgather_bytes_sent
    from hpc_fl.collectives.collective import Collective, Handle, Reduced, Reduction, Running
    from hpc_fl.collectives.compressed import Compressed
    from hpc_fl.collectives.compressed_sum import Linear, Summed
    from hpc_fl.collectives.dense.algorithm import DenseAllreduce, dense_bytes
    from hpc_fl.collectives.dense.auto import AutoDense
    from hpc_fl.collectives.dense.doubling import Doubling, doubling_bytes
    from hpc_fl.collectives.dense.halves import Halves
    from hpc_fl.collectives.dense.hierarchical import HierarchicalAllreduce
    from hpc_fl.collectives.dense.ring import Ring, ring_bytes
    from hpc_fl.collectives.factory import DenseFirst, allreduce, reduction
    from hpc_fl.collectives.lowrank import LowRankMean
    from hpc_fl.collectives.messages import Link
    from hpc_fl.collectives.node_sum import NodeSumCompression
    from hpc_fl.collectives.sharded import Sharded, sharded_bytes
    from hpc_fl.collectives.sparse.sparse_sum import SparseSum
    from hpc_fl.collectives.vote import Vote

__all__ = [
    "Allgather",
    "AutoDense",
    "Collective",
    "Compressed",
    "DenseAllreduce",
    "DenseFirst",
    "Doubling",
    "Gathering",
    "Halves",
    "Handle",
    "HierarchicalAllreduce",
    "Linear",
    "Link",
    "LowRankMean",
    "NodeSumCompression",
    "Reduced",
    "Reduction",
    "Ring",
    "Running",
    "Sharded",
    "SparseSum",
    "Summed",
    "Vote",
    "allgather_bytes_sent",
    "allreduce",
    "dense_bytes",
    "doubling_bytes",
    "reduction",
    "ring_bytes",
    "sharded_bytes",
]

__getattr__, __dir__ = lazy_exports(__name__)
