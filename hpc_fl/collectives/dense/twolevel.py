"""Allreduce in two levels: inside each machine through shared memory, between machines round rings.

Of two machines with two ranks each, the buffer in two slices; the rings of both slices run side by side, so
that every rank drives the network::

    machine A   rank 0   slice 0 of 0 + 1   <- ring ->   slice 0 of 2 + 3   rank 2   machine B
                rank 1   slice 1 of 0 + 1   <- ring ->   slice 1 of 2 + 3   rank 3

There are as many slices as every machine has ranks: with unequal machines the surplus ranks of the larger
ones only hand in and read back, and where one machine has a single rank, one rank of each is the leader.
Over the network travels what one rank a machine would send in a ring, not what all ranks would.
"""

from collections import Counter
from collections.abc import Callable, Sequence

import torch

from hpc_fl.collectives.collective import Collective
from hpc_fl.collectives.dense.algorithm import Algorithm, Floats, cut
from hpc_fl.collectives.dense.ring import Ring
from hpc_fl.collectives.intranode import Node, host_names, node_of
from hpc_fl.comm.transport import Transport
from hpc_fl.telemetry.ledger import Ledger


class TwoLevel(Algorithm):
    """Per machine 2 (M-1)/M * 4n bytes between M machines; see :class:`Algorithm`.

    What the ranks of a machine read of each other, (R-1)/R * 8n bytes a rank, is charged as "shared_memory".
    Where they have none they exchange messages. Making one is collective: every rank must. ``nodes``: a
    number >= 0 for each rank's machine, where it is not the real one. ``between``: makes the allreduce of a
    slice over the machines.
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
        self._place, self._owners = local.rank, min(Counter(nodes).values())
        self._across = transport.split(local.rank)
        self._between = between(self._across, ledger)
        self._node = inside(local)

    def _sum(self, array: Floats) -> None:
        slices = cut(len(array), self._owners)
        self._node.gather(array, slices)
        if self._place < self._owners:
            self._between.allreduce(torch.from_numpy(array[slices[self._place]]))
        self._node.spread(array, slices)
        self._ledger.add(self._node.kind, self._node.nbytes_from(slices))

    def close(self) -> None:
        """Frees the shared memory and the groups (collective)."""
        self._node.close()
        self._across.close()
