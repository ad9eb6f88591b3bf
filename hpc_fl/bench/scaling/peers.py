"""Rank 0 of a large job, whose peers all send what it sends. It counts the bytes that leave its node."""

from collections import defaultdict, deque

import numpy as np

from hpc_fl.comm.buffers import host_array
from hpc_fl.comm.transport import RequestGroup


class Echo:
    """A transport over the world ranks `members`, on nodes of `per_node` consecutive ranks."""

    name, concurrent, rank, local_rank, node = "echo", True, 0, 0, 0

    def __init__(self, members, per_node, sent=None):
        self._members, self._per_node, self.size = members, per_node, len(members)
        self.local_size = sum(member < per_node for member in members)
        self.sent = [0] if sent is None else sent
        self._queues = defaultdict(deque)

    def dup(self):
        return Echo(self._members, self._per_node, self.sent)

    def split(self, color, key=None):
        """Return the node's ranks, or with a `key` the first rank of each node."""
        members = self._members[: self._per_node] if key is None else self._members[:: self._per_node]
        return Echo(members, self._per_node, self.sent)

    def allgather(self, send, recv):
        send, recv = host_array(send).reshape(-1), host_array(recv).reshape(self.size, -1)
        self.sent[0] += send.nbytes * (self.size - self.local_size)
        names_nodes = send.dtype == np.int64 and send.tolist() == [0] and self.size > self.local_size > 1
        recv[:] = np.arange(self.size)[:, None] // self._per_node if names_nodes else send

    def alltoall(self, send, recv):
        self.allgather(host_array(send).reshape(self.size, -1)[0], recv)

    def isend(self, buf, dest, tag=0):
        self.sent[0] += buf.nbytes * (dest >= self.local_size)
        self._queues[dest].append(buf.copy())
        return RequestGroup([])

    def irecv(self, buf, source, tag=0, shorter="any"):
        return _Reply(self._queues[source], buf)

    def broadcast(self, buf, root=0):
        pass

    def allreduce(self, buf, op="sum"):
        self.sent[0] += 2 * buf.nbytes * (self.size > self.local_size)
        buf *= self.size if op == "sum" else 1

    def barrier(self):
        pass

    close = barrier


class _Reply:
    def __init__(self, queue, buf):
        self._queue, self._buf = queue, buf

    def wait(self, timeout=None):
        if self._buf is not None:
            message = self._queue.popleft()
            self._buf[: len(message)], self._buf = message, None
