"""A weighted sum through one machine's shared memory, which scales and checks the buffers as it copies them.

A rank learns only after its pass whether all buffers were finite. The sums of its slice are therefore kept
apart from the buffer, in n/P floats, until the ranks have agreed to use them.
"""

import numpy as np

from hpc_fl.collectives.dense.algorithm import Floats, cut, length
from hpc_fl.collectives.intranode import SharedNode
from hpc_fl.comm.transport import Transport
from hpc_fl.telemetry.ledger import Ledger


class SharedMean:
    """The two phases of a weighted allreduce. Its result is bitwise that of scaling and then summing.

    Args:
        transport: The ranks, which are all on one machine.
        ledger: Counts the bytes that pass through shared memory.
        node: The shared memory of these ranks.
    """

    def __init__(self, transport: Transport, ledger: Ledger, node: SharedNode) -> None:
        self._transport, self._ledger, self._node = transport, ledger, node
        self._sums = np.empty(0, np.float32)

    def add(self, array: Floats, share: float) -> bool:
        """Sum this rank's slice, and return whether the unchanged ``array`` is finite (collective)."""
        slices = cut(len(array), self._transport.size)
        if len(self._sums) != (own := length(slices[self._transport.rank])):
            self._sums = np.empty(own, np.float32)
        return self._node.gather_scaled(array, slices, share, self._sums)

    def write(self, array: Floats) -> None:
        """Overwrite ``array`` with the sums of all slices (collective)."""
        slices = cut(len(array), self._transport.size)
        self._node.spread_from(self._sums, array, slices)
        self._ledger.add(self._node.kind, self._node.nbytes_from(slices))
