"""The connections of a rank, which a transport shares with all its duplicates and subgroups."""

import atexit
import itertools
import json
import os
import socket
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import timedelta
from secrets import token_hex
from typing import Any, Final

import torch
import torch.distributed as dist
from torch._C._distributed_c10d import PrefixStore, Store

from hpc_fl.comm.torch import addresses
from hpc_fl.comm.torch.link import Kind, Link
from hpc_fl.comm.torch.mailbox import Channel, Key, Mailbox, Scope
from hpc_fl.comm.transport import CALLS_BY_GROUP
from hpc_fl.errors import TransportError

_CONNECT_SECONDS: Final = 1800.0
"""The limit for connecting when the transport has none. It is torch.distributed's default."""
_GOODBYE_SECONDS: Final = 10.0
"""The time that a closing rank gives its peers to read its last messages."""
_UNUSED_TAG: Final = 1


class Mesh:
    """A full mesh of links between the ranks, and the means to connect further backend groups.

    See `transport.connect` for the arguments. `connect_within` replaces `timeout` while connecting.
    Every rank must construct it.

    Attributes:
        hosts: The host name of every rank.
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
        address: str | None,
        interface: str | None,
        nccl: bool,
        host: str | None,
        connect_within: float | None = None,
    ) -> None:
        self.rank, self.size, self.timeout = rank, size, timeout
        self.mailbox = Mailbox()
        self.on_failure: list[Callable[[], None]] = []
        self.on_close: list[Callable[[], None]] = []
        self._serials, self._pid = itertools.count(1), os.getpid()
        self._connect_limit = timedelta(seconds=connect_within or timeout or _CONNECT_SECONDS)
        self.abandoned = threading.Event()
        self._devices: dict[bool, Any] = {}
        self._opening, self._closing = threading.Lock(), threading.Lock()
        self._backend: Any = None
        try:
            # Each rank counts its own meshes, so that one store can serve several in turn.
            self.store = PrefixStore(f"hpc_fl/{store.add(f'hpc_fl/meshes/{rank}', 1)}", store)
            everyone = self._introduce(
                [host or socket.gethostname(), addresses.host_id(), nccl, token_hex(8)]
            )
            self.hosts: list[str] = [other[0] for other in everyone]
            self.nccl: bool = all(other[2] for other in everyone)
            self.id: str = everyone[0][3]
            if size > 1:
                one_host = all(other[1] == everyone[0][1] for other in everyone)
                self._address = address or _listening_address(interface, one_host=one_host)
                self._backend = self.connect_gloo("links", rank, size, bulk=False)
        except RuntimeError as error:
            raise TransportError(
                f"rank {rank} of {size} cannot connect to the other ranks: {first_line(error)}. Check that "
                "all ranks have started, and that they can reach each other on the chosen network interface"
            ) from None
        peers = [peer for peer in range(size) if peer != rank]
        self.links = {peer: Link(self._backend, peer, self.mailbox, self.report_failure) for peer in peers}
        # A thread that returns from gloo while the interpreter shuts down would abort the process.
        atexit.register(self.close)

    def _introduce(self, mine: list[Any]) -> list[Any]:
        """Return every rank's description, exchanged through the store."""
        keys = [f"rank/{rank}" for rank in range(self.size)]
        self.store.set(keys[self.rank], json.dumps(mine))
        self.store.wait(keys, self._connect_limit)
        return [json.loads(self.store.get(key)) for key in keys]

    def connect_gloo(self, name: str, rank: int, size: int, *, bulk: bool = True) -> Any:
        """Connect a new gloo group. Its members must call it. All bulk groups share one listening socket."""
        with self._opening:
            if bulk not in self._devices:
                with ThreadPoolExecutor(1, initializer=None if bulk else _do_not_preempt) as opener:
                    create = dist.ProcessGroupGloo.create_device
                    self._devices[bulk] = opener.submit(create, self._address, lazy_init=False).result()
        gloo: Any = dist.ProcessGroupGloo
        options = gloo._Options()
        options._devices, options._threads, options._timeout = [self._devices[bulk]], 1, self._connect_limit
        return gloo(PrefixStore(name, self.store), rank, size, options)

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
        for peer in scope.members:
            if link := self.links.get(peer):
                link.send(Kind.REVOKE, Key(peer, scope.context, Channel.MEMBERSHIP, 0))
        self.mailbox.revoke(scope.context)
        self.report_failure()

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
        if (backend := self._backend) is not None:
            sever(backend)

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
        links, self.links = list(self.links.values()), {}
        for context in list(self.mailbox.scopes):
            self.mailbox.close(context)
        while self.on_close:
            self.on_close.pop()()
        for link in () if self.abandoned.is_set() else links:
            link.say_goodbye()
        threads = [link.thread for link in links if link.thread is not threading.current_thread()]
        end = time.monotonic() + min(_GOODBYE_SECONDS, self.timeout or _GOODBYE_SECONDS)
        for thread in threads:
            thread.join(max(0.0, end - time.monotonic()))
        if self._backend is not None:
            sever(self._backend)
        for thread in threads:
            thread.join()
        for link in links:
            link.release()
        self._backend, self._devices = None, {}
        if self.abandoned.is_set():  # A run may abandon any number of meshes.
            del self.store
            for group in [group for group in list(CALLS_BY_GROUP) if group.startswith(self.id)]:
                del CALLS_BY_GROUP[group]


def sever(backend: Any) -> None:
    """Close a gloo group's sockets, which fails its operations on every rank.

    gloo's `abort` does nothing, but a receive that times out has this effect.
    """
    unused = torch.empty(1, device="cpu")
    for peer in range(backend.size()):
        if peer != backend.rank():
            with suppress(RuntimeError):
                backend.recv([unused], peer, _UNUSED_TAG).wait(timedelta(milliseconds=1))


def first_line(error: BaseException) -> str:
    """Return a backend's error message without its C++ stack trace."""
    return str(error).strip().partition("\n")[0].rstrip(".")


def _do_not_preempt() -> None:
    """Keep this thread, and gloo's socket thread that it starts, from preempting the threads that wake them.

    The socket thread spins while a sender holds the connection's lock. If it preempts that sender on a busy
    core, it spins for a whole time slice.
    """
    with suppress(OSError, AttributeError):
        os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))


def _listening_address(interface: str | None, *, one_host: bool) -> str:
    if one_host and interface is None:
        return addresses.LOOPBACK
    return addresses.chosen_address(interface) or addresses.outward_address(os.environ.get("MASTER_ADDR"))
