"""The transport of rank 0 of a large job, whose simulated peers all do what it does."""

from collections import defaultdict, deque
from dataclasses import dataclass
from typing import Self, cast

import numpy as np
from numpy.typing import NDArray

from hpc_fl.comm.buffers import host_array
from hpc_fl.comm.transport import Buffer, RequestGroup, Transport


def simulated_peers(ranks: int, per_node: int, across: Transport | None = None) -> Transport:
    """Return rank 0's transport. It suits exchanges in which all ranks have equal parts of the buffer.

    ``across`` may hold one real rank of each node, for the upper of two levels.
    """
    return cast("Transport", _Peers(ranks, per_node, across))


class _Peers:
    """Stands in for a transport, and sends nothing. Each call acts as if all ranks had made it alike."""

    name = "simulated peers"
    concurrent = True
    rank = 0
    local_rank = 0
    node = 0

    def __init__(self, size: int, local_size: int, across: Transport | None = None) -> None:
        self.size = size
        self.local_size = local_size
        self._across = across
        self._splits = 0
        self._sent: defaultdict[tuple[int, int], deque[NDArray[np.uint8]]] = defaultdict(deque)

    def dup(self) -> Self:
        return type(self)(self.size, self.local_size, self._across)

    def split(self, color: int, key: int = 0) -> Self | Transport:
        """Return the ranks inside the node and those across the nodes in turn, as two levels ask for them."""
        self._splits += 1
        if self._splits % 2:
            return type(self)(self.local_size, self.local_size)
        return self._across.dup() if self._across else type(self)(self.size // self.local_size, 1)

    def allgather(self, send: Buffer, recv: Buffer) -> None:
        sent = host_array(send).reshape(-1)
        rows = host_array(recv).reshape(self.size, -1)
        # One exception: when the ranks gather their nodes, each answers with its own. That call is recognised
        # by rank 0's message, a single int64 zero.
        names_node = sent.dtype == np.int64 and sent.tolist() == [0] and self.size > self.local_size > 1
        rows[:] = np.arange(self.size)[:, None] // self.local_size if names_node else sent

    def alltoall(self, send: Buffer, recv: Buffer) -> None:
        # Every peer sends rank 0 the first part of its buffer, which equals rank 0's own.
        host_array(recv).reshape(self.size, -1)[:] = host_array(send).reshape(self.size, -1)[0]

    def allreduce(self, buf: Buffer, op: str = "sum") -> None:
        host_array(buf)[...] *= self.size if op == "sum" else 1

    def broadcast(self, buf: Buffer, root: int = 0) -> None:
        pass

    def barrier(self) -> None:
        pass

    close = barrier

    def isend(self, buf: Buffer, dest: int, tag: int = 0) -> RequestGroup:
        self._sent[dest, tag].append(_bytes_of(buf).copy())
        return RequestGroup([])

    def irecv(self, buf: Buffer, source: int, tag: int = 0, shorter: str = "any") -> "_Reply":
        # The source is as far from rank 0 as rank 0 is from the rank that gets the same message.
        return _Reply(self._sent[-source % self.size, tag], _bytes_of(buf))


@dataclass
class _Reply:
    """A pending receive, which takes the oldest of ``messages``. ``target`` is None once it has completed."""

    messages: deque[NDArray[np.uint8]]
    target: NDArray[np.uint8] | None

    def wait(self, timeout: float | None = None) -> None:
        if self.target is not None:
            message = self.messages.popleft()
            self.target[: message.size] = message
            self.target = None


def _bytes_of(buf: Buffer) -> NDArray[np.uint8]:
    return host_array(buf).reshape(-1).view(np.uint8)
