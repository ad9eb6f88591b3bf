"""The start of the torch transport under a launcher, or over a script's ProcessGroup.

The ranks meet once through what the launcher offers: a store or MPI. There they learn whether they share a
host, and where rank 0 listens. From then on they use only their own store and monitor, so a script may call
``init_process_group`` and ``destroy_process_group`` at any time. These last until the process exits.

A meeting is a call ``meeting(topic, offer, answer)`` on all ranks. Rank 0 applies the function ``answer`` to
the list of all offers, and every rank gets the result.
"""

import os
import secrets
import socket
import time
from collections.abc import Callable, Hashable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import torch
import torch.distributed as dist
from torch._C._distributed_c10d import HashStore, Store, TCPStore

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
from hpc_fl.comm.process_group import timeout_of, uses_nccl
from hpc_fl.comm.torch import addresses
from hpc_fl.comm.torch.introduction import host_of, introduce
from hpc_fl.comm.torch.mesh import connection_errors
from hpc_fl.comm.torch.monitor import Channel, Coordinator, Monitor, wait_first_at_exit
from hpc_fl.comm.torch.process_groups import watching
from hpc_fl.comm.torch.rendezvous import (
    START_WITHIN,
    Answer,
    Meeting,
    Message,
    launcher_stores,
    meeting_in,
    serve_store,
)
from hpc_fl.comm.torch.transport import TorchTransport, connect

if TYPE_CHECKING:
    from mpi4py import MPI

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
    rank = list(members).index(launch.rank)
    size = len(members)

    def open_meeting() -> Meeting:
        return meeting_in(launcher_stores(launch, members, interface), _name_of(members), rank, size)

    return _start(tuple(members), rank, size, open_meeting, timeout, interface)


def over_group(group: dist.ProcessGroup, timeout: float | None, interface: str | None) -> TorchTransport:
    """Return a new transport over the members of `group`. Each must call this, as a collective of the group.

    The group's timeout limits the wait for the other members, and later waits unless `timeout` is given.
    """
    rank = group.rank()
    size = group.size()
    store = group.get_group_store()
    nccl = uses_nccl(group)
    timeout = timeout or timeout_of(group)
    if size == 1 or group not in dist.distributed_c10d._world.pg_group_ranks:
        # The ranks of a group that torch does not know may be threads, which no monitor can end.
        with watching(group) as patience:
            return connect(store, rank, size, timeout, interface=interface, nccl=nccl, check=patience.check)

    members = dist.get_process_group_ranks(group)
    with watching(group) as patience, connection_errors(rank, size):
        meeting = meeting_in([store], _name_of(members), rank, size, patience)
        # After a new init_process_group, the same numbers may stand for other processes.
        # Earlier connections are therefore reused only if all ranks know them under one name.
        candidates = {job.name: job for job in _jobs.values() if (job.rank, job.size) == (rank, size)}
        shared_name = meeting("jobs", {"names": list(candidates)}, _find_shared_job)["name"]
        job = candidates[shared_name] if shared_name else Job(rank, size, meeting, interface, host_of(store))
        _jobs.setdefault(tuple(members), job)
        _jobs[job.name] = job
    return job.transport(timeout, nccl=nccl)


def _find_shared_job(offers: list[Message]) -> Message:
    """Return the name of a Job that every rank has offered, or None as the name if there is none."""
    shared_names = set.intersection(*(set(offer["names"]) for offer in offers))
    return {"name": min(shared_names, default=None)}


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

    rank = comm.Get_rank()
    size = comm.Get_size()
    members = comm.Get_group().Translate_ranks(range(size), MPI.COMM_WORLD.Get_group())
    return _start(("mpi", *members), rank, size, lambda: meeting, timeout, interface)


def _name_of(members: Sequence[int]) -> str:
    return f"hpc_fl/start/{hash(tuple(members))}"  # The hash of integers is the same in every process.


def _start(
    key: Hashable,
    rank: int,
    size: int,
    open_meeting: Callable[[], Meeting],
    timeout: float | None,
    interface: str | None,
) -> TorchTransport:
    """Return a new transport over the ranks that `key` names. They meet if this is their first."""
    if size == 1:
        return connect(HashStore(), rank, size, timeout)
    if key not in _jobs:
        with connection_errors(rank, size):
            _jobs[key] = Job(rank, size, open_meeting(), interface)
    return _jobs[key].transport(timeout, nccl=True)


class Job:
    """This rank's lasting connections to a set of ranks: rank 0's store and coordinator, and the meshes.

    Every rank must construct it. See :func:`introduction.introduce` for the arguments.

    Attributes:
        name: A random name that the ranks share.
    """

    def __init__(
        self, rank: int, size: int, meeting: Meeting, interface: str | None, master: str | None = None
    ) -> None:
        claim_launch()
        self.rank = rank
        self.size = size
        self._launch = launch = launched()
        self._store: Store
        self._listener: socket.socket
        self._roots: dict[bool, TorchTransport] = {}
        """The transports that stay open, by whether they may use NCCL. All others duplicate them."""

        self.name, self._address = introduce(meeting, rank, interface, master)
        # Only rank 0 runs the lambda, and every rank gets its result. The token admits to the coordinator.
        root = meeting("ports", {}, lambda _: self._listen())
        token = bytes.fromhex(root["token"])
        if rank == 0:
            channel = _start_coordinator(self._listener, size, token)
        else:
            connection = socket.create_connection((root["address"], root["monitor"]), _CONNECT_SECONDS)
            connection.sendall(token + rank.to_bytes(_RANK_BYTES))
            channel = Channel(connection)
            self._store = TCPStore(root["address"], root["store"], timeout=START_WITHIN)

        # The shell that set RANK by hand may exit before the job ends.
        supervised = launch is not None and launch.by not in (TORCH_VARIABLES, TORCH_SCRIPT)
        Monitor(rank, channel, follows_parent=supervised)

    def _listen(self) -> Message:
        """Open the store and the coordinator's socket on rank 0, and return how to reach them."""
        self._store = store = serve_store(self._address)
        self._listener = addresses.listen(self._address)
        ports = {"store": store.port, "monitor": self._listener.getsockname()[1]}
        return {"address": self._address, "token": secrets.token_hex(_TOKEN_BYTES), **ports}

    def transport(self, timeout: float | None, *, nccl: bool) -> TorchTransport:
        """Return a new transport. Every rank must call this."""
        if nccl not in self._roots:
            self._roots[nccl] = self._connect(nccl)
            if len(self._roots) == 1:
                end_job_on_uncaught_errors(self._roots[nccl].dup())
        transport = self._roots[nccl].dup()
        transport.limit_waits(timeout)  # The limit must not apply to a rank that is still on its way here.
        return transport

    def _connect(self, nccl: bool) -> TorchTransport:
        if nccl and torch.cuda.is_available() and self._launch and self._launch.size == self.size:
            # NCCL reads this once for all its communicators, so only the whole job may decide it.
            addresses.suggest_to_nccl(self._address)
        # With one name for each agent of torchrun, the transport's local_rank equals LOCAL_RANK.
        agent = os.environ.get("GROUP_RANK", "") if self._launch and self._launch.by == TORCHRUN else ""
        host = f"{socket.gethostname()} {agent}".strip()
        transport = connect(self._store, self.rank, self.size, address=self._address, nccl=nccl, host=host)
        wait_first_at_exit()
        return transport


_jobs: Final[dict[Hashable, Job]] = {}


def _start_coordinator(listener: socket.socket, size: int, token: bytes) -> Channel:
    """Accept the other ranks' connections and close the listener. Return rank 0's own channel."""
    monitor_end, coordinator_end = socket.socketpair()
    connections = {0: coordinator_end}
    end = time.monotonic() + _CONNECT_SECONDS
    with listener:
        listener.settimeout(_GREETING_SECONDS)
        while missing := sorted(set(range(size)) - set(connections)):
            if time.monotonic() > end:
                raise TimeoutError(f"{format_ranks(missing)} did not connect to {listener.getsockname()[0]}")
            with suppress(TimeoutError, ConnectionError):
                connection, _ = listener.accept()
                connection.settimeout(_GREETING_SECONDS)
                # A rank greets with the token and then its number. Anyone else is disconnected.
                greeting = connection.recv(_TOKEN_BYTES + _RANK_BYTES)
                if secrets.compare_digest(greeting[:_TOKEN_BYTES], token):
                    connections[int.from_bytes(greeting[_TOKEN_BYTES:])] = connection
                else:
                    connection.close()
    Coordinator([Channel(connections[rank]) for rank in range(size)])
    return Channel(monitor_end)
