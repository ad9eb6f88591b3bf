"""The communication hook: the bookkeeping of a step, and the uncompressed allreduce.

DDP's reducer hands it the buckets. For a sharded model, :mod:`hpc_fl.ddp.hsdp.reducer` does.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Sequence
from typing import Any, NamedTuple, Protocol

import numpy as np
import torch
from torch import Tensor, nn
from torch._C._distributed_c10d import GradBucket
from torch.futures import Future
from torch.utils.hooks import RemovableHandle

from hpc_fl.collectives.dense.algorithm import dense_bytes
from hpc_fl.comm.group import GroupTransport
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.ddp.checkpoint import Checkpoint
from hpc_fl.ddp.replica import Layout
from hpc_fl.errors import TransportError
from hpc_fl.optimizers.method import Method


class DDPBucket(NamedTuple):
    """One of the reducer's buckets: the gradients of ``parameters``, one after the other in ``buffer``."""

    parameters: Sequence[nn.Parameter]
    buffer: Tensor


class Replicated(Protocol):
    """This rank's part of a replicated model: a DDP module's ``Replica``, or a ``ShardedReplica``.

    Attributes:
        names: The name of each parameter whose gradient is exchanged.
        remedy: A sentence that says how to continue after a failed exchange.
        has_joined: Whether this rank has run out of batches under DDP's ``join()``.
        counts_joined_ranks: Whether the mean also divides by such ranks.
    """

    names: dict[nn.Parameter, str]
    remedy: str

    @property
    def has_joined(self) -> bool: ...

    @property
    def counts_joined_ranks(self) -> bool: ...

    def on_gradient(self, callback: Callable[[nn.Parameter], object]) -> list[RemovableHandle]: ...

    def shapes(self) -> dict[str, list[object]]: ...

    def final_layout(self, order: Sequence[nn.Parameter]) -> Layout: ...


class Hook(ABC):
    """Averages the buckets that a reducer hands over. All ranks get the same buckets in the same order.

    Attributes:
        steps: The number of completed exchanges.
        abandoned: Whether the buckets of the current step only complete an interrupted backward pass.
        method: The method that has chosen the codec, if any.
        buffer_dtype: The dtype of buckets that need no copy, or None for that of the gradients.
    """

    method: Method | None = None
    buffer_dtype: torch.dtype | None = None
    abandoned = False

    def __init__(self, replica: Replicated, transport: GroupTransport) -> None:
        self.replica = replica
        self.transport = transport
        self.ledger = Ledger()
        self.steps = self._dense_bytes = self._missing = 0
        self._arrived: set[nn.Parameter] = set()
        """The first parameter of each bucket of the current step."""
        self._refusal = ""

    @property
    def dense_bytes(self) -> int:
        """DDP's own bytes, scaled so that their ratio to the ledger's is the saving on a node's link."""
        transport = self.transport
        if transport.local_size in (1, transport.size):
            return self._dense_bytes
        # DDP's ring leaves a node once, so the node's ranks share the bytes of one.
        return round(self._dense_bytes / transport.local_size / self._share_on_link())

    @abstractmethod
    def _share_on_link(self) -> float:
        """Return the share of the ledger's bytes that leave the node."""

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle and copy as None, because a copy of a DDP module has no active hook."""
        return type(None), ()

    def require_usable(self) -> None:
        """Raise TransportError if the hook was closed, or the ranks may no longer be in step."""
        if self._refusal:
            raise TransportError(f"ddp.compress: backward() {self._refusal}. {self.replica.remedy}")

    def count_dense(self, gradients: Tensor) -> None:
        """Count the bytes of the uncompressed allreduce that torch would have run on ``gradients``."""
        self._dense_bytes += dense_bytes(gradients.numel(), self.transport.size, gradients.element_size())

    def run(self, received: DDPBucket) -> Future[Tensor]:
        """Start to average a bucket in place."""
        parameters = received.parameters
        # ``_missing`` counts the parameters that this step has yet to get. If a bucket comes again before
        # that is 0, a new backward pass has begun.
        if self._missing and parameters[0] in self._arrived:
            # The ranks may have stopped at different buckets, so any further collective could hang.
            self._refusal = self._refusal or "after an interrupted backward pass"
        if self._refusal:
            self.require_usable()

        # bucket.index() and is_last() are wrong in the first step of a static graph, so count parameters.
        if not self._missing:
            self._missing = len(self.replica.names)
            self._arrived.clear()
            self._begin()
        self._missing -= len(parameters)
        self._arrived.add(parameters[0])

        # A script may call backward() inside autocast, which would round a codec's matrix products.
        device_type = received.buffer.device.type
        if not torch.is_autocast_enabled(device_type):
            return self._average(received, last=not self._missing)
        with torch.autocast(device_type, enabled=False):
            return self._average(received, last=not self._missing)

    @abstractmethod
    def _begin(self) -> None:
        """Prepare for the first bucket of a step."""

    @abstractmethod
    def _average(self, bucket: DDPBucket, *, last: bool) -> Future[Tensor]:
        """Return a future of the bucket's mean. It is read after the ``last`` call of a step."""

    @abstractmethod
    def unused(self) -> Collection[nn.Parameter]:
        """Return the parameters that had no gradient on any rank in the last exchange (collective)."""

    def before_gradients(self) -> None:  # noqa: B027 - only residuals need it
        """Look at the gradients before new ones are added, where autograd does not write them itself."""

    def restart(self) -> None:  # noqa: B027 - only residuals need it
        """Drop the buckets and their residuals between steps, because the replica has gained parameters."""

    def describe(self) -> str:
        """Return the algorithms of the last exchange."""
        return "dense"

    def save(self, empty: Checkpoint, *, local: bool) -> Checkpoint:
        """Return this rank's state, given a checkpoint of this job and step without any tensors.

        ``local`` says that the state will not be gathered, so that every rank should save its own.
        """
        return empty

    def load(self, checkpoint: Checkpoint) -> None:
        """Continue from this rank's part of a checkpoint, without communicating."""
        self.steps = checkpoint.steps

    def close(self) -> None:
        """Free the residuals, and refuse further steps."""
        self._refusal = "after close()"


@torch.compiler.disable  # type: ignore[untyped-decorator]
def run_hook(hook: Hook, bucket: GradBucket) -> Future[Tensor]:
    """Run ``hook`` on a bucket, also inside a compiled training step. DDP calls this function."""
    parameters: Any = bucket.parameters()
    buffer = bucket.buffer()
    hook.count_dense(buffer)
    return hook.run(DDPBucket(parameters, buffer))


class DenseHook(Hook):
    """Repeats DDP's own arithmetic on DDP's own buckets and backend, so the result is DDP's."""

    def _share_on_link(self) -> float:
        return 1 / self.transport.local_size

    def _begin(self) -> None:
        self._ranks = self.transport.size
        if not self.replica.counts_joined_ranks:
            active = np.array([not self.replica.has_joined], np.int64)
            self.transport.allreduce(active)
            self._ranks = int(active[0])

    def _average(self, bucket: DDPBucket, *, last: bool) -> Future[Tensor]:
        if last and not self.abandoned:
            self.steps += 1
        buffer = bucket.buffer
        self.ledger.add("allreduce", dense_bytes(buffer.numel(), self.transport.size, buffer.element_size()))
        buffer.mul_(1 / self._ranks)

        mean: Future[Tensor] = Future()
        if buffer.is_cpu and self.transport.nccl:  # The transport sends offloaded gradients from the GPU.
            self.transport.allreduce(buffer)
            mean.set_result(buffer)
        else:
            work = self.transport.group_for(buffer).allreduce([buffer])
            mean = work.get_future().then(lambda done: done.value()[0])
        return mean

    def unused(self) -> Collection[nn.Parameter]:
        users = np.array([param.grad is not None for param in self.replica.names], np.int32)
        self.transport.allreduce(users)
        return {param for param, count in zip(self.replica.names, users, strict=True) if not count}
