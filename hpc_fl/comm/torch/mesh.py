"""The connections of a rank, which a transport shares with all its duplicates and subgroups."""

import atexit
import itertools
import json
import os
import socket
import threading
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from secrets import token_hex
from typing import Any, Final

from torch._C._distributed_c10d import Store

from hpc_fl.comm.open_files import reserve_open_files
from hpc_fl.comm.torch import addresses
from hpc_fl.comm.torch.connecting import connect_all
from hpc_fl.comm.torch.link import Kind, Links
from hpc_fl.comm.torch.mailbox import Channel, Key, Mailbox, Scope
from hpc_fl.comm.transport import CALLS_BY_GROUP
from hpc_fl.errors import HpcFlError, TransportError, TransportTimeout

_CONNECT_SECONDS: Final = 1800.0
"""The limit for connecting when the transport has none. It is torch.distributed's default."""
_GOODBYE_SECONDS: Final = 10.0
"""The time that a closing rank gives its peers to read its last messages."""


class Mesh:
    """A full mesh of links between the ranks.

    See `transport.connect` for the arguments, but no other mesh may have used the keys of `store`.
    `connect_within` replaces `timeout` while connecting. Every rank must construct it.

    Attributes:
        hosts: The host name of every rank.
        address: The address on which this rank has listened.
        id: A random name that the ranks share.
        nccl: Whether every rank can use NCCL.
        on_failure: Functions that are called, in any thread, when a peer has gone or a group was revoked.
        on_close: Functions that are called when the last group is closed.
        abandoned: Set once :meth:`abandon` has been called.
    """

    def __init__(
        self,
        store: Store,
        rank: int,
        size: int,
        timeout: float | None,
        *,
        address: str,
        nccl: bool,
        host: str | None,
        connect_within: float | None = None,
    ) -> None:
        self.rank = rank
        self.size = size
        self.timeout = timeout
        self.store = store
        self.address = address
        self.mailbox = Mailbox()
        self.on_failure: list[Callable[[], None]] = []
        self.on_close: list[Callable[[], None]] = []
        self._serials = itertools.count(1)
        self._pid = os.getpid()
        self._connect_limit = connect_within or timeout or _CONNECT_SECONDS
        self.abandoned = threading.Event()
        self._closing = threading.Lock()

        reserve_open_files(size, f"each of {size:,} ranks of the torch transport")
        with connection_errors(rank, size):
            everyone = self._gather("rank", [host or socket.gethostname(), nccl, token_hex(8)])
            self.hosts: list[str] = [host_name for host_name, _, _ in everyone]
            self.nccl: bool = all(has_nccl for _, has_nccl, _ in everyone)
            self.id: str = everyone[0][2]  # rank 0's random token
            connections = {} if size == 1 else self._connect(address)
        self.links = Links(connections, self.mailbox, self.report_failure)
        atexit.register(self.close)  # Without a goodbye, the peers would take this rank's exit for a crash.

    def _gather(self, name: str, mine: object) -> list[Any]:
        """Return every rank's JSON value, exchanged through the store."""
        keys = [f"{name}/{rank}" for rank in range(self.size)]
        self.store.set(keys[self.rank], json.dumps(mine))
        self.store.wait(keys, timedelta(seconds=self._connect_limit))
        return list(map(json.loads, self.store.multi_get(keys)))

    def _connect(self, address: str) -> dict[int, socket.socket]:
        with addresses.listen(address) as listener:
            listeners = list(map(tuple, self._gather("listener", listener.getsockname()[:2])))
            return connect_all(listener, self.id, self.rank, listeners, self._connect_limit)

    def allot(self) -> int:
        """Return a positive number that no other call returns on any rank."""
        return next(self._serials) * self.size + self.rank

    def open(self, scope: Scope) -> None:
        """Register a group, which keeps the mesh open until the mailbox closes it."""
        self.mailbox.scopes[scope.context] = scope

    def close_if_unused(self) -> None:
        """Close the mesh if all its groups are closed."""
        if not self.mailbox.scopes:
            self.close()

    def revoke(self, scope: Scope) -> None:
        """Revoke a group and its subgroups on every rank."""
        self._tell_all(scope, Kind.REVOKE)
        self.mailbox.revoke(scope.context)
        self.report_failure()

    def report_missing(self, scope: Scope, peer: int) -> None:
        """Fail a group's collectives on every rank, because ``peer`` has gone in the middle of one."""
        if self.mailbox.miss(scope.context, peer):
            self._tell_all(scope, Kind.MISSING, peer)

    def _tell_all(self, scope: Scope, kind: Kind, tag: int = 0) -> None:
        for peer in scope.members:
            if peer != self.rank:
                self.links.send(kind, Key(peer, scope.context, Channel.MEMBERSHIP, tag))

    def abandon(self) -> None:
        """Fail every operation at once, without waiting for any peer. Any thread may call this."""
        if self.abandoned.is_set():
            return
        self.abandoned.set()
        for peer in range(self.size):
            if peer != self.rank:
                self.mailbox.lose(peer, crashed=True)
        self.mailbox.revoke(0)  # The first group is an ancestor of all others.
        self.report_failure()
        self.links.sever()

    def report_failure(self) -> None:
        """Call the functions in `on_failure`."""
        for listener in list(self.on_failure):
            listener()

    def close(self) -> None:
        """Deliver the last messages, and free all threads and sockets. The peers need not close as well."""
        # A forked child shares the parent's sockets, and only the first caller closes them.
        if self._pid != os.getpid() or not self._closing.acquire(blocking=False):
            return
        atexit.unregister(self.close)
        for context in list(self.mailbox.scopes):
            self.mailbox.close(context)
        while self.on_close:
            self.on_close.pop()()
        self.links.close(min(_GOODBYE_SECONDS, self.timeout or _GOODBYE_SECONDS))
        del self.store  # It has a socket, and on its host a thread.
        if self.abandoned.is_set():  # A run may abandon any number of meshes.
            for group in [group for group in list(CALLS_BY_GROUP) if group.startswith(self.id)]:
                del CALLS_BY_GROUP[group]

    def close_from_finalizer(self) -> None:
        """Close, in another thread if the garbage collector has interrupted the mesh's own code."""
        if self._pid != os.getpid():
            return
        if self.links.is_interrupted() or self.mailbox.is_stuck():
            threading.Thread(target=self.close, name="hpc_fl close").start()
        else:
            self.close()


class Lease:
    """Closes a mesh when the last reference to the lease is dropped, even if groups are still open."""

    def __init__(self, mesh: Mesh) -> None:
        finalizer = weakref.finalize(self, mesh.close_from_finalizer)
        finalizer.atexit = False  # The mesh has an exit handler of its own.


@contextmanager
def connection_errors(rank: int, size: int) -> Iterator[None]:
    """Turn the errors of stores and sockets into a TransportError that says what to check."""
    try:
        yield
    except (RuntimeError, OSError) as error:
        timed_out = isinstance(error, TransportTimeout | TimeoutError)
        if isinstance(error, HpcFlError) and not timed_out:
            raise
        error_class = TransportTimeout if timed_out else TransportError
        raise error_class(
            f"rank {rank} of {size} cannot connect to the other ranks: {first_line(error)}. Check that all "
            "ranks are running, and that comm.interface or GLOO_SOCKET_IFNAME names a network that they share"
        ) from None


def first_line(error: BaseException) -> str:
    """Return a backend's error message without its C++ stack trace."""
    return str(error).strip().partition("\n")[0].rstrip(".")
