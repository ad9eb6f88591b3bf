"""The start of the torch transport under a launcher, or over a script's ProcessGroup.

The ranks meet once through what the launcher offers: a store or MPI. There they learn whether they share a
host, and where rank 0 listens. From then on they use only their own store and monitor, so a script may call
``init_process_group`` and ``destroy_process_group`` at any time. These last until the process exits.
"""

import os
import secrets
import socket
import time
from collections.abc import Callable, Hashable, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final, TypeAlias

import torch
import torch.distributed as dist
from torch._C._distributed_c10d import HashStore, PrefixStore, Store, TCPStore

from hpc_fl.comm.control import allgather_json
from hpc_fl.comm.guard import end_job_on_uncaught_errors
from hpc_fl.comm.launch.liveness import format_ranks
from hpc_fl.comm.launchers import (
    TORCH_SCRIPT,
    TORCH_VARIABLES,
    TORCHRUN,
    Launch,
    as_srun_tasks,
    claim_launch,
    launched,
)
from hpc_fl.comm.torch import addresses
from hpc_fl.comm.torch.mesh import first_line
from hpc_fl.comm.torch.monitor import Channel, Coordinator, Monitor, wait_first_at_exit
from hpc_fl.comm.torch.process_groups import store_of, uses_nccl
from hpc_fl.comm.torch.rendezvous import START_WITHIN, Answer, Message, launcher_stores, meet, serve_store
from hpc_fl.comm.torch.transport import TorchTransport, connect
from hpc_fl.errors import ConfigError, TransportError

if TYPE_CHECKING:
    from mpi4py import MPI

Meeting: TypeAlias = Callable[[str, Message, Answer], Message]
"""Gives a topic's offers of all ranks to an Answer on rank 0, and returns its result on every rank."""

_CONNECT_SECONDS: Final = 120.0
_GREETING_SECONDS: Final = 5.0
_TOKEN_BYTES: Final = 16
_RANK_BYTES: Final = 4


def over_launch(
    launch: Launch, members: Sequence[int], timeout: float | None, interface: str | None = None
) -> TorchTransport:
    """Return a new transport over these ranks of the launcher's job. Each of them must call this.

    Raises:
        ConfigError: If the launcher's address or port, or the interface, cannot be used.
        TransportError: If the ranks cannot reach each other.
    """
    launch = as_srun_tasks(launch) or launch
    rank, size = list(members).index(launch.rank), len(members)

    def open_meeting() -> Meeting:
        return _meeting_in(launcher_stores(launch, members, interface), members, rank)

    return _start(tuple(members), rank, size, open_meeting, timeout, interface)


def over_group(group: dist.ProcessGroup, timeout: float | None, interface: str | None) -> TorchTransport:
    """Return a new transport over the members of `group`. Each of them must call this."""
    rank, size, store, nccl = group.rank(), group.size(), store_of(group), uses_nccl(group)
    if (
        group not in dist.distributed_c10d._world.pg_map
    ):  # Its ranks may be threads, which no monitor can end.
        return connect(store, rank, size, timeout, interface=interface, nccl=nccl)
    members = dist.get_process_group_ranks(group)
    open_meeting = partial(_meeting_in, [store], members, rank)
    return _start(tuple(members), rank, size, open_meeting, timeout, interface, nccl=nccl)


def over_mpi(comm: "MPI.Comm", timeout: float | None, interface: str | None) -> TorchTransport:
    """Return a new transport over the ranks of `comm`, which only introduces them. Each must call this."""
    from mpi4py import MPI

    from hpc_fl.comm.mpi.transport import MpiTransport

    def meeting(_topic: str, offer: Message, answer: Answer) -> Message:
        mpi = MpiTransport(comm)
        offers = allgather_json(mpi, offer)
        result: Message = allgather_json(mpi, answer(offers) if mpi.rank == 0 else None)[0]
        mpi.close()
        return result

    rank, size = comm.Get_rank(), comm.Get_size()
    members = comm.Get_group().Translate_ranks(range(size), MPI.COMM_WORLD.Get_group())
    return _start(("mpi", *members), rank, size, lambda: meeting, timeout, interface)


def _meeting_in(stores: Sequence[Store], members: Sequence[int], rank: int) -> Meeting:
    name = f"hpc_fl/start/{hash(tuple(members))}"  # The hash of integers is the same in every process.
    return lambda topic, offer, answer: meet(
        [PrefixStore(f"{name}/{topic}", store) for store in stores], rank, len(members), offer, answer
    )


def _start(
    key: Hashable,
    rank: int,
    size: int,
    open_meeting: Callable[[], Meeting],
    timeout: float | None,
    interface: str | None,
    *,
    nccl: bool = True,
) -> TorchTransport:
    """Return a new transport over the ranks that `key` names. They meet if this is their first."""
    if size == 1:
        return connect(HashStore(), rank, size, timeout, nccl=nccl)
    if key not in _jobs:
        claim_launch()
        job = Job(rank, size)
        try:
            job.join(open_meeting(), interface)
        except (dist.DistError, OSError) as error:
            raise TransportError(
                f"start: rank {rank} cannot connect to the other ranks ({first_line(error)}). Check that "
                "they are running, and that comm.interface names a network that all hosts share."
            ) from None
        _jobs[key] = job
    return _jobs[key].transport(timeout, nccl=nccl)


class Job:
    """This rank's lasting connections to a set of ranks. Every rank must call `join` first."""

    def __init__(self, rank: int, size: int) -> None:
        self._rank, self._size = rank, size
        self._launch = launched()
        self._address = addresses.LOOPBACK
        self._store: Store
        self._listener: socket.socket
        self._root: TorchTransport | None = None
        """The first transport, which stays open. The others duplicate it if they have its settings."""
        self._nccl = False

    def join(self, meeting: Meeting, interface: str | None) -> None:
        """Choose the address on which this rank listens, and connect to rank 0's store and coordinator."""
        hosts = meeting("hosts", {"host": addresses.host_id()}, _count_hosts)["hosts"]
        offer = {"address": addresses.LOOPBACK} if hosts == 1 else _offer_address(interface)
        root = meeting("addresses", offer, partial(self._listen, hosts))
        if "error" in root:
            raise ConfigError(root["error"])
        token = bytes.fromhex(root["token"])
        if self._rank == 0:
            channel = _start_coordinator(self._listener, self._size, token)
        else:
            self._address = _address_for(offer, root["address"])
            connection = socket.create_connection((root["address"], root["monitor"]), _CONNECT_SECONDS)
            connection.sendall(token + self._rank.to_bytes(_RANK_BYTES))
            channel = Channel(connection)
            self._store = TCPStore(root["address"], root["store"], timeout=START_WITHIN)
        launch = self._launch
        # The shell that set RANK by hand may exit before the job ends.
        supervised = launch is not None and launch.by not in (TORCH_VARIABLES, TORCH_SCRIPT)
        Monitor(self._rank, channel, follows_parent=supervised)

    def _listen(self, hosts: int, offers: list[Message]) -> Message:
        """Open the store and the coordinator's socket on rank 0, and return their address or an error."""
        for rank, offer in enumerate(offers):
            if "error" in offer:
                return offer
            if hosts > 1 and addresses.is_loopback(offer["address"]):
                return {
                    "error": f"comm.interface: the ranks are on {hosts} hosts, but rank {rank} would listen "
                    "on loopback. Set comm.interface or GLOO_SOCKET_IFNAME to a network that they share."
                }
        remote = next((offer for offer in offers if offer.get("host") != offers[0].get("host")), offers[0])
        self._address = _address_for(offers[0], remote["address"])
        self._store = store = serve_store(self._address)
        self._listener = socket.create_server((self._address, 0), backlog=socket.SOMAXCONN)
        ports = {"store": store.port, "monitor": self._listener.getsockname()[1]}
        return {"address": self._address, "token": secrets.token_hex(_TOKEN_BYTES), **ports}

    def transport(self, timeout: float | None, *, nccl: bool) -> TorchTransport:
        """Return a new transport. Every rank must call this."""
        if self._root is None:
            self._root, self._nccl = self._connect(None, nccl), nccl
            end_job_on_uncaught_errors(self._root.dup())
        if timeout is None and nccl == self._nccl:
            return self._root.dup()
        self._root.barrier()  # The limit must not apply to a rank that is still on its way here.
        return self._connect(timeout, nccl)

    def _connect(self, timeout: float | None, nccl: bool) -> TorchTransport:
        if nccl and torch.cuda.is_available() and self._launch and self._launch.size == self._size:
            # NCCL reads this once for all its communicators, so only the whole job may decide it.
            addresses.suggest_to_nccl(self._address)
        # With one name for each agent of torchrun, the transport's local_rank equals LOCAL_RANK.
        agent = os.environ.get("GROUP_RANK", "") if self._launch and self._launch.by == TORCHRUN else ""
        host = f"{socket.gethostname()} {agent}".strip()
        transport = connect(
            self._store, self._rank, self._size, timeout, address=self._address, nccl=nccl, host=host
        )
        wait_first_at_exit()
        return transport


_jobs: Final[dict[Hashable, Job]] = {}


def _count_hosts(offers: list[Message]) -> Message:
    return {"hosts": len({offer["host"] for offer in offers})}


def _offer_address(interface: str | None) -> Message:
    """Return an address at which other hosts can reach this rank, or the error that all ranks must raise."""
    try:
        chosen = addresses.chosen_address(interface)
    except ConfigError as error:
        return {"error": str(error)}
    address = chosen or addresses.outward_address(os.environ.get("MASTER_ADDR"))
    return {"host": addresses.host_id(), "address": address, "chosen": chosen is not None}


def _address_for(offer: Message, peer: str) -> str:
    """Return the offered address if the user chose it, and otherwise the one on the route to `peer`."""
    return (not offer.get("chosen") and addresses.address_towards(peer)) or str(offer["address"])


def _start_coordinator(listener: socket.socket, size: int, token: bytes) -> Channel:
    """Accept the other ranks' connections and close the listener. Return rank 0's own channel."""
    mine, theirs = socket.socketpair()
    connections, end = {0: theirs}, time.monotonic() + _CONNECT_SECONDS
    with listener:
        listener.settimeout(_GREETING_SECONDS)
        while missing := sorted(set(range(size)) - set(connections)):
            if time.monotonic() > end:
                raise TimeoutError(f"{format_ranks(missing)} did not connect to {listener.getsockname()[0]}")
            with suppress(TimeoutError, ConnectionError):
                connection, _ = listener.accept()
                connection.settimeout(_GREETING_SECONDS)
                greeting = connection.recv(_TOKEN_BYTES + _RANK_BYTES)
                if secrets.compare_digest(greeting[:_TOKEN_BYTES], token):
                    connections[int.from_bytes(greeting[_TOKEN_BYTES:])] = connection
                else:
                    connection.close()
    Coordinator([Channel(connections[rank]) for rank in range(size)])
    return Channel(mine)
