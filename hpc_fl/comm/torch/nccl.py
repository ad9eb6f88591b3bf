"""The NCCL communicators of a rank. Every call of ProcessGroupNCCL goes through this module.

When a rank dies, hpc_fl aborts its own communicators, and every wait that has not returned yet raises
``DeadRanksError``.
"""

import logging
import os
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from datetime import timedelta
from functools import cache
from hashlib import blake2b
from typing import Any, Final, TypeAlias

import torch
import torch.distributed as dist
from torch import Tensor
from torch._C._distributed_c10d import PrefixStore

from hpc_fl.comm.buffers import is_device_buffer
from hpc_fl.comm.mirror import device_tensor, gpus_of
from hpc_fl.comm.process_group import new_backend
from hpc_fl.comm.torch.group import Group
from hpc_fl.comm.torch.launch_order import LaunchOrder
from hpc_fl.comm.torch.mailbox import Channel, Scope
from hpc_fl.comm.torch.mesh import Mesh, first_line
from hpc_fl.errors import DeadRanksError, TransportError

logger = logging.getLogger("hpc_fl")

Members: TypeAlias = Sequence[tuple[int, int]]
"""The mesh rank and the GPU's id of each rank of a communicator."""

FOREVER: Final = timedelta(days=3650)
CONTROL_BYTES: Final = 256
"""Buffers up to this size are control data. They go through the host, which is faster than negotiating."""
ABORTED: Final = "NCCL: a rank has died, or the transport was revoked"
_ERROR_HANDLING: Final = "TORCH_NCCL_ASYNC_ERROR_HANDLING"
_environment: Final = threading.Lock()


def nccl_is_usable() -> bool:
    """Return whether this process has both NCCL and a GPU."""
    return dist.is_nccl_available() and torch.cuda.is_available()


def digest(value: object) -> int:
    """Return a positive int64 that identifies `value` on all ranks."""
    return int.from_bytes(blake2b(repr(value).encode(), digest_size=7).digest()) + 1


@cache
def _uuid_digest(device: torch.device) -> int:
    return digest(str(torch.cuda.get_device_properties(device).uuid))


class PostedTensor:
    """A device buffer, and the point in the caller's streams after which another thread may use it."""

    def __init__(self, buf: Any, nccl: "Nccl") -> None:
        self.tensor = device_tensor(buf)
        self._nccl = nccl
        self._ready = {gpu: torch.cuda.current_stream(gpu).record_event() for gpu in gpus_of(self.tensor)}

    @contextmanager
    def stream(self, part: Tensor) -> Iterator[None]:
        """Make current a side stream of the GPU of `part`, on which the buffer is ready."""
        stream = self._nccl.side_stream(part.device)
        stream.wait_event(self._ready[part.device])
        # The buffer may come from inference mode, outside of which it could not be written.
        with torch.cuda.device(part.device), torch.cuda.stream(stream), torch.inference_mode():
            yield

    def wait_until_ready(self) -> None:
        """Block the host until the buffer is ready."""
        for event in self._ready.values():
            event.synchronize()


class Nccl:
    """The communicators that a group shares with its subgroups, and the order of their calls.

    A communicator is connected on first use for each list of ranks and GPUs, so it has one GPU per rank. If a
    rank crashes or the group is revoked, all communicators are aborted.
    """

    def __init__(self, mesh: Mesh, scope: Scope) -> None:
        self._mesh = mesh
        self.scope = scope
        self.order = LaunchOrder(mesh.rank, mesh.size)
        self._communicators: dict[tuple[tuple[int, int], ...], Any] = {}
        self._ended: list[Any] = []  # A work points to its communicator, but does not keep it alive.
        self._streams: dict[torch.device, torch.cuda.Stream] = {}
        self._notices: set[str] = set()
        self._aborting = threading.Lock()
        mesh.on_failure.append(self._abort_if_broken)
        mesh.on_close.append(self._close)

    def post(self, buf: Any) -> PostedTensor | None:
        """Return a buffer as a PostedTensor, or None if it is in host memory."""
        return PostedTensor(buf, self) if is_device_buffer(buf) else None

    def gpu_id(self, gpu: torch.device) -> int:
        """Return a number that is equal for two ranks only if they use the same physical GPU."""
        return _uuid_digest(gpu)

    def side_stream(self, gpu: torch.device) -> torch.cuda.Stream:
        """Return the stream from which operations on `gpu` are launched."""
        if gpu not in self._streams:
            self._streams[gpu] = torch.cuda.Stream(gpu)  # type: ignore[no-untyped-call]
        return self._streams[gpu]

    def launcher(
        self, members: Members, posted: PostedTensor, part: Tensor, call: Callable[[Any], Any]
    ) -> Callable[[], Any]:
        """Return a function for the LaunchOrder that applies `call` to the communicator of `members`."""

        def launch() -> Any:
            try:
                with posted.stream(part):
                    return call(self._communicator(tuple(members), part.device))
            except TransportError:
                raise
            except RuntimeError as error:
                self._mesh.revoke(self.scope)  # The other ranks would wait in NCCL for ever.
                raise TransportError(f"NCCL failed on {part.device}: {first_line(error)}") from error

        return launch

    def launch_on_all(
        self,
        what: str,
        group: Group,
        channel: Channel,
        posted: PostedTensor,
        part: Tensor,
        call: Callable[[Any], Any],
    ) -> Any:
        """Launch a collective of ``group`` in the common order. Return its work, or None for shared GPUs."""
        # The ranks exchange their GPUs' ids and their proposed times. All launch at the latest of these.
        ticket = self.order.propose()
        try:
            table = group.allgather(what, self.gpu_id(part.device), ticket.time, channel=channel)
            gpus, times = zip(*table, strict=True)
            if len(set(gpus)) < group.size:
                return None
            launch = self.launcher(list(zip(group.scope.members, gpus, strict=True)), posted, part, call)
            return self.order.decide(ticket, max(times), launch).result()
        finally:
            self.order.withdraw(ticket)

    def notice_staging(self, reason: str) -> None:
        """Log, once for each reason, that a GPU tensor does not go through NCCL."""
        if reason not in self._notices:
            self._notices.add(reason)
            logger.warning("GPU tensors are staged through host memory instead of NCCL, because %s.", reason)

    def _communicator(self, members: tuple[tuple[int, int], ...], gpu: torch.device) -> Any:
        """Return the communicator of these (rank, GPU) pairs, and create it on first use."""
        if members not in self._communicators:
            backend: Any = dist.ProcessGroupNCCL
            name = f"hpc_fl-{self._mesh.id}-{self.scope.context}-{digest(members)}"
            options = backend.Options()
            options._timeout = FOREVER  # Its watchdog would end the process.
            options.group_name = name
            rank = [member for member, _ in members].index(self._mesh.rank)
            store = PrefixStore(name, self._mesh.store)
            with _without_error_handling():
                self._communicators[members] = new_backend(backend, store, rank, len(members), options, gpu)
        communicator = self._communicators.get(members)
        if self.is_broken:  # The abort may have come before this communicator.
            self._abort_if_broken()
            raise DeadRanksError(ABORTED, ())
        return communicator

    @property
    def is_broken(self) -> bool:
        """Whether the communicators are aborted, or about to be."""
        return self._mesh.mailbox.is_broken(self.scope)

    def _abort_if_broken(self) -> None:
        if not self.is_broken:
            return
        self.order.fail(DeadRanksError(ABORTED, ()))
        with self._aborting:
            taken = [self._communicators.pop(members, None) for members in list(self._communicators)]
            self._ended += filter(None, taken)
            # An abort can wait for another communicator's operation, so all of them run at once.
            aborts = [threading.Thread(target=communicator.abort) for communicator in filter(None, taken)]
            for abort in aborts:
                abort.start()
            for abort in aborts:
                abort.join()

    def _close(self) -> None:
        self.order.fail(TransportError("NCCL: the transport is closed"))
        self.order.join()
        while self._communicators:
            _, communicator = self._communicators.popitem()
            self._ended.append(communicator)
            communicator.shutdown()


@contextmanager
def _without_error_handling() -> Iterator[None]:
    """Keep the watchdog of a new communicator from ending the process on an error, as ``abort`` requires."""
    with _environment:
        before = os.environ.get(_ERROR_HANDLING)
        os.environ[_ERROR_HANDLING] = "0"
        try:
            yield
        finally:  # The script's own process groups keep their setting.
            del os.environ[_ERROR_HANDLING]
            if before is not None:
                os.environ[_ERROR_HANDLING] = before
