"""Hierarchical allreduce: shared memory inside each machine, and rings between machines.

With two machines of two ranks each, the buffer has two slices. Their rings run concurrently, so every rank
drives the network::

    machine A   rank 0   slice 0 of 0 + 1   <- ring ->   slice 0 of 2 + 3   rank 2   machine B
                rank 1   slice 1 of 0 + 1   <- ring ->   slice 1 of 2 + 3   rank 3

The number of slices is the smallest number of ranks on any machine. The surplus ranks of larger machines only
contribute their buffers and read the result. The network carries as many bytes as a ring with one rank per
machine.
"""

from collections import Counter
from collections.abc import Callable, Sequence

import torch
from torch import Tensor

from hpc_fl.collectives.collective import Collective
from hpc_fl.collectives.dense.algorithm import Algorithm, Floats, cut
from hpc_fl.collectives.dense.ring import Ring
from hpc_fl.collectives.dense.shared_mean import SharedMean
from hpc_fl.collectives.intranode import Node, SharedNode, host_names, node_of
from hpc_fl.comm.buffers import is_device_buffer
from hpc_fl.comm.transport import Transport
from hpc_fl.core.telemetry.ledger import Ledger


class HierarchicalAllreduce(Algorithm):
    """A hierarchical float32 allreduce for several ranks per machine. It implements :class:`Collective`.

    Each of M machines sends 2 (M-1)/M * 4n bytes over the network. The R ranks of a machine exchange (R-1)/R
    * 8n bytes each through shared memory, or by messages if there is none. Every rank must construct it.

    Args:
        transport: The ranks.
        ledger: Counts the bytes sent. Shared-memory traffic is counted as "shared_memory".
        nodes: A non-negative machine number for each rank. By default ranks are grouped by host name.
        between: Creates the allreduce of a slice between machines.
        inside: Creates the exchange inside a machine.
    """

    name = "twolevel"
    chunkable = True

    def __init__(
        self,
        transport: Transport,
        ledger: Ledger,
        *,
        nodes: Sequence[int] | None = None,
        between: Callable[[Transport, Ledger], Collective] = Ring,
        inside: Callable[[Transport], Node] = node_of,
    ) -> None:
        super().__init__(transport, ledger)
        if nodes is None:
            hosts = host_names(transport)
            nodes = [hosts.index(host) for host in hosts]
        local = transport.split(nodes[transport.rank])
        # The rank at place i of each machine owns slice i, and those ranks form the group ``_across``.
        self._place = local.rank
        self._owners = min(Counter(nodes).values())
        self._across = transport.split(local.rank)
        self._between = between(self._across, ledger)
        self._node = inside(local)
        self._mean: tuple[int, SharedMean | None] | None = None

    def shared_mean(self, buffer: Tensor) -> SharedMean | None:
        """Return a weighted sum in this algorithm's shared memory, for buffers like ``buffer`` (collective).

        Every rank gets None unless all are on one machine, and the buffer is long but not staged in chunks.
        Only the first such length gets one, so that varying lengths do not allocate again and again.
        """
        n = buffer.numel()
        staging = self._staging
        node = self._node
        # Only on a single machine does every rank own a slice.
        if self._owners < self._transport.size or n <= staging.chunk:
            return None
        if not isinstance(node, SharedNode) or staging.cuts(n, staged=is_device_buffer(buffer)):
            return None
        if self._mean is None:
            self._mean = n, SharedMean.open(self._transport, self._ledger, node, n)
        allocated_length, mean = self._mean
        return mean if allocated_length == n else None

    def _sum(self, array: Floats) -> None:
        slices = cut(len(array), self._owners)
        self._node.gather(array, slices)
        if self._place < self._owners:
            self._between.allreduce(torch.from_numpy(array[slices[self._place]]))
        self._node.spread(array, slices)
        self._ledger.add(self._node.kind, self._node.nbytes_from(slices))

    def close(self) -> None:
        """Free the shared memory and the sub-communicators. Every rank must call this."""
        super().close()
        self._mean = None
        self._node.close()
        self._across.close()
