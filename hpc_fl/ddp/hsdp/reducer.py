"""The reducer, which does for FSDP2 what DDP's own does: it hands buckets of gradients to the hook.

::

    FSDP2, for each module   reduce-scatter -> all-reduce hook -> .grad -> the parameters' hooks
    the reducer                                begins a pass               copies a full bucket, and sends it
    at the end of backward   sends the rest, waits, and writes the means to .grad

FSDP2 uses the all-reduce hook's tensor as soon as the hook returns, and does not say which parameters are in
it. Sending from ``.grad`` instead leaves an exchange in flight during the next modules' backward passes, also
on a CPU, and keeps each residual with its parameter when some parameters have no gradient.
"""

from __future__ import annotations

import warnings
import weakref
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import fields, is_dataclass
from typing import TYPE_CHECKING, Any, Final

import torch
from torch import Tensor, nn
from torch.futures import Future
from torch.optim import Optimizer

from hpc_fl.collectives.agreement import handshake
from hpc_fl.ddp.hook import DDPBucket, Hook
from hpc_fl.ddp.hsdp.replica import ShardedReplica
from hpc_fl.ddp.hsdp.takeover import Takeover
from hpc_fl.ddp.steps import observe_steps
from hpc_fl.errors import ModelError
from hpc_fl.optimizers.bucket import views_of
from hpc_fl.optimizers.dtensors import local_part

if TYPE_CHECKING:
    from torch.distributed.fsdp import FSDPModule

_TOO_EARLY: Final = (
    "ddp.compress: gradients were used before their exchange, which ends with backward(). Step the optimiser "
    "after backward() has returned, and not in a parameter's hook."
)


class Reducer:
    """Averages a sharded model's gradients over its replicas, in each backward pass that FSDP2 reduces.

    Buckets are sent in the order of the layout on all ranks, whichever parameters a rank has used.

    Args:
        replica: The model.
        takeover: The replacement of its allreduce, which this installs.
        hook: Averages the buckets.
    """

    def __init__(self, replica: ShardedReplica, takeover: Takeover, hook: Hook) -> None:
        self._replica, self._takeover, self._hook = replica, takeover, hook
        self.parameters = replica.names
        self._buckets: list[DDPBucket] = []
        self._views: dict[nn.Parameter, Tensor] = {}
        self._is_first, self._repeats = True, False
        """Until a pass has shown that no module is reduced twice in it, nothing is sent before its end."""
        self._end: Callable[[], object] = type(None)
        """Returns the callback that ends the running pass, for as long as autograd holds it."""
        self._stream: torch.cuda.Stream | None = None
        self._reset()
        self._handles = replica.on_gradient(self._on_gradient)
        self._handles += [root.register_forward_hook(self._watch_outputs) for root in replica.roots]
        takeover.install(self._on_reduce_scatter)
        observe_steps(self)

    def _reset(self) -> None:
        self._reduced: list[FSDPModule] = []
        self._arrived: set[nn.Parameter] = set()
        self._ready: set[nn.Parameter] = set()
        """The parameters whose gradient has arrived, or whose module has been reduced without one."""
        self._sent: set[nn.Parameter] = set()
        self._means: list[Future[Tensor]] = []

    def follow(self, also: Collection[str] = ()) -> None:
        """Restart the buckets and the residuals if parameters were unfrozen or ``also`` has new ones."""
        if self._replica.follow(also):
            self._buckets, self._is_first = [], True
            self._hook.restart()

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _watch_outputs(self, module: nn.Module, inputs: object, outputs: object) -> None:
        """Learn of the outermost backward pass. A reentrant checkpoint reduces a module in a nested one."""
        for tensor in _tensors_in(outputs):
            if tensor.grad_fn is not None:
                tensor.register_hook(self._await_end)  # type: ignore[no-untyped-call]

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _await_end(self, _: Tensor | None = None) -> None:
        """Have :meth:`_on_end` called after the running backward pass, once."""
        if self._end() is not None:
            return
        if torch._C._current_graph_task_id() < 0:
            raise ModelError(
                "ddp.compress: FSDP2 has reduced gradients outside backward(), as a pipeline schedule makes "
                "it do. That is not supported. Call set_requires_gradient_sync(True) before a step's last "
                "backward()."
            )
        self._reset()  # An exception may have interrupted the last pass.
        queue = torch.autograd.Variable._execution_engine.queue_callback

        def after_fsdp() -> None:  # FSDP2 reduces its root module in a callback of its own.
            queue(self._on_end)

        self._end = weakref.ref(after_fsdp)
        queue(after_fsdp)

    def _on_reduce_scatter(self, unit: FSDPModule, gradients: Tensor) -> None:
        """Note that FSDP2 is about to add ``gradients`` to the ``.grad`` of a module's parameters."""
        self._hook.require_usable()
        self._await_end()
        if unit in self._reduced:
            self._repeats = True
            if self._means:  # The first gradients may be in flight.
                self._finish()
        if not self._reduced:
            self.follow()
            self._hook.before_gradients()
            self._buckets = self._buckets or self._allocate(self._hook.buffer_dtype or gradients.dtype)
            self._stream = torch.cuda.current_stream(gradients.device) if gradients.is_cuda else None
        else:
            self._ready.update(self._replica.units[self._reduced[-1]])
        self._reduced.append(unit)
        self._hook.count_dense(gradients)

    def _allocate(self, dtype: torch.dtype) -> list[DDPBucket]:
        buckets, self._views = [], {}
        for parameters in self._replica.final_layout():
            shards = list(map(local_part, parameters))
            buffer = shards[0].new_empty(sum(map(torch.numel, shards)), dtype=dtype)
            buckets.append(DDPBucket(parameters, buffer))
            self._views |= views_of(buffer, parameters)
        return buckets

    def _on_gradient(self, parameter: nn.Parameter) -> None:
        if not self._reduced or parameter in self._sent:
            raise ModelError(
                f"ddp.compress: the gradient of {self.parameters.get(parameter, 'a parameter')} has bypassed "
                "the exchange. Do not call set_all_reduce_hook, and put tied parameters in one FSDP module."
            )
        self._arrived.add(parameter)
        self._ready.add(parameter)
        if self._is_first or self._repeats:
            return
        # The last bucket waits for the end of the pass, because the hook then waits for all buckets.
        for bucket in self._buckets[len(self._means) : -1]:
            if not self._ready.issuperset(bucket.parameters):
                break
            self._send(bucket)

    @torch.no_grad()
    def _send(self, bucket: DDPBucket) -> None:
        """Copy the bucket's gradients, which may include earlier means, and hand it to the hook."""
        for parameter in bucket.parameters:
            if parameter.grad is not None:
                self._views[parameter].copy_(local_part(parameter.grad))
            elif parameter in self._arrived:
                raise ModelError(_TOO_EARLY)
            else:
                self._views[parameter].zero_()
        self._sent.update(bucket.parameters)
        self._means.append(self._hook.run(bucket))

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _on_end(self) -> None:
        self._end = type(None)
        if self._reduced:  # Otherwise FSDP2 is accumulating.
            self._finish()

    @torch.no_grad()
    def _finish(self) -> None:
        """Send the remaining buckets, and replace the local gradients with their means."""
        if not self._arrived:
            raise ModelError(
                "ddp.compress: the model's parameters were replaced after compress, for example by "
                "load_state_dict(assign=True). Call compress after that."
            )
        if self._stream is not None:  # FSDP2 waits for its stream only in the last backward pass of a step.
            torch.cuda.current_stream(self._stream.device).wait_stream(self._stream)
        if self._is_first:
            self._compare_weights()
        for bucket in self._buckets[len(self._means) :]:
            self._send(bucket)
        for mean in self._means:
            mean.wait()
        unused = self._hook.unused()
        for parameter, view in self._views.items():
            if parameter not in unused:
                if parameter.grad is None:  # Only another replica has used it.
                    parameter.grad = torch.empty_like(parameter)
                local_part(parameter.grad).copy_(view)
        self._is_first = False
        self._reset()

    def _compare_weights(self) -> None:
        """Warn if the replicas' weights differ, because unlike DDP, FSDP2 broadcasts none (collective)."""
        bits = [local_part(one).float().view(torch.int32).sum() for one in self.parameters]
        checksum = int(torch.stack(bits).sum()) % 2**53  # The handshake sends a float.
        if len(set(handshake(self._hook.transport, {"ddp.compress": "weights"}, checksum).numbers)) > 1:
            warnings.warn(
                "ddp.compress: the replicas have different weights, and FSDP2 does not synchronise them. "
                "Build the model with the same seed in all replicas, or load the same checkpoint.",
                RuntimeWarning,
                stacklevel=2,
            )

    def before_step(self, optimizer: Optimizer, parameters: list[nn.Parameter]) -> None:
        """Raise ModelError if an optimiser is about to apply gradients of this replica alone."""
        if self._reduced:
            raise ModelError(_TOO_EARLY)

    def after_step(self, optimizer: Optimizer, parameters: list[nn.Parameter]) -> None:
        """Do nothing."""

    def close(self) -> None:
        """Free the buckets, and remove the hooks from the parameters and the root modules."""
        for handle in self._handles:
            handle.remove()
        self._takeover.release()
        self._buckets, self._views = [], {}
        self._reset()


def _tensors_in(value: Any) -> Iterator[Tensor]:
    """Yield the tensors of a module's output, which may nest lists, tuples, mappings and dataclasses."""
    if isinstance(value, Tensor):
        yield value
    elif isinstance(value, Mapping | list | tuple):
        for part in value.values() if isinstance(value, Mapping) else value:
            yield from _tensors_in(part)
    elif is_dataclass(value):
        yield from _tensors_in([getattr(value, field.name, None) for field in fields(value)])
