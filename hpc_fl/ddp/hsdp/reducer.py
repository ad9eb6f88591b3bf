"""The reducer, which does for FSDP2 what DDP's own does: it hands buckets of gradients to the hook.

::

    FSDP2, for each module   reduce-scatter -> all-reduce hook -> .grad -> the parameters' hooks
    the reducer                                begins a pass               copies a full bucket, and sends it
    at the end of backward   sends the rest, waits, and writes the means to .grad

FSDP2 uses the all-reduce hook's tensor as soon as the hook returns, and does not say which parameters are in
it. Sending from ``.grad`` instead leaves an exchange in flight during the next modules' backward passes, also
on a CPU, and keeps each residual with its parameter when some parameters have no gradient.

On a GPU, the side stream follows FSDP2's reduce-scatters, and the compute stream waits only at the end of
``backward()``. The host waits twice a step, as under DDP. The exceptions are:

- In the first step, all buckets are sent after the backward pass.
- If exchanged gradients are accumulated, or zeroed in place without a step, the next pass reads a gradient to
  tell which, so the host waits for the GPU.
- Under ``CPUOffloadPolicy`` the host waits for each gradient, and the CPU encodes it. A group with only NCCL
  sends through the GPU.
"""

from __future__ import annotations

import warnings
import weakref
from collections import Counter
from collections.abc import Callable, Collection
from typing import TYPE_CHECKING, Any, Final

import torch
from torch import Tensor, nn
from torch.futures import Future
from torch.optim import Optimizer

from hpc_fl.collectives.agreement import handshake
from hpc_fl.ddp.hook import DDPBucket, Hook
from hpc_fl.ddp.hsdp.passes import BackwardPasses
from hpc_fl.ddp.hsdp.replica import ShardedReplica
from hpc_fl.ddp.hsdp.takeover import Takeover
from hpc_fl.ddp.steps import observe_steps
from hpc_fl.errors import ModelError
from hpc_fl.optimizers.buckets.bucket import views_of
from hpc_fl.optimizers.dtensors import local_part

if TYPE_CHECKING:
    from torch.distributed.fsdp import FSDPModule

_TOO_EARLY: Final = (
    "ddp.compress: gradients were used before their exchange, which ends with the backward() that reaches "
    "the model's outputs. Step the optimiser after that call, and not in a parameter's hook. Run a forward "
    "pass whose outputs get no gradient under torch.no_grad()."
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
        self._replica = replica
        self._takeover = takeover
        self._hook = hook
        self.parameters = replica.names
        self._buckets: list[DDPBucket] = []
        self._views: dict[nn.Parameter, Tensor] = {}
        self._usual: Counter[FSDPModule] | None = None
        """How often the first pass has reduced each module. That pass sends nothing before its end."""
        self._overlaps = True
        """Whether buckets may be sent early. That ends when a gradient grows after it seemed complete."""
        self._from_autograd = self._warned = False
        self._stream: torch.cuda.Stream | None = None
        self._reset()
        self._passes = BackwardPasses(replica.roots, self._on_begin, self._on_end)
        # Python cannot collect a cycle through a parameter's hook. The modules keep the reducer alive.
        self._handles = replica.on_gradient(_weakly(self._on_gradient), _weakly(self._before_autograd))
        takeover.install(self._on_reduce_scatter)
        observe_steps(self)

    def _reset(self) -> None:
        """Forget the current pass. ``_means`` has one entry for each bucket that the pass has sent."""
        self._reduced: Counter[FSDPModule] = Counter()
        self._last: FSDPModule | None = None
        self._arrived: set[nn.Parameter] = set()
        self._ready: set[nn.Parameter] = set()
        """The parameters whose gradient has arrived, or whose module has been reduced without one."""
        self._sent: set[nn.Parameter] = set()
        self._means: list[Future[Tensor]] = []

    def _on_begin(self) -> None:
        """Complete and discard the exchange of a pass that an error has ended, as FSDP2 discards its own.

        All replicas then have launched the same collectives, at whichever bucket each of them has stopped.
        """
        if self._means:
            self._hook.abandoned = True
            for bucket in self._buckets[len(self._means) :]:
                bucket.buffer.fill_(torch.nan)
                self._means.append(self._hook.run(bucket))
            for mean in self._means:
                mean.wait()
            self._hook.abandoned = False
        self._reset()

    def follow(self, also: Collection[str] = ()) -> None:
        """Restart the buckets and the residuals if parameters were unfrozen or ``also`` has new ones."""
        if self._replica.follow(also):
            self._buckets = []
            self._usual = None
            self._hook.restart()

    def _on_reduce_scatter(self, unit: FSDPModule, gradients: Tensor) -> None:
        """Note that FSDP2 is about to add ``gradients`` to the ``.grad`` of a module's parameters."""
        self._hook.require_usable()
        self._passes.enter()
        if gradients.is_cuda:
            self._continue_on(torch.cuda.current_stream(gradients.device))
        # A module that is reduced more often than in the first pass may add to gradients already sent.
        if self._usual is not None and self._reduced[unit] >= max(1, self._usual[unit]):
            self._stop_overlap()

        # The pass's first reduce-scatter prepares the buckets. Any later one shows that the previous module
        # is complete, including its parameters without a gradient.
        if self._last is None:
            self.follow()
            self._hook.before_gradients()
            self._buckets = self._buckets or self._allocate(self._hook.buffer_dtype or gradients.dtype)
        else:
            self._ready.update(self._replica.units[self._last])

        self._reduced[unit] += 1
        self._last = unit
        self._from_autograd = False
        self._hook.count_dense(gradients)

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _before_autograd(self, gradient: Tensor) -> None:
        """Note a gradient that does not pass through FSDP2, such as that of a penalty on the shards."""
        self._stop_overlap()
        self._from_autograd = True

    def _stop_overlap(self) -> None:
        """Complete the exchange if buckets are in flight, because their gradients are about to grow."""
        self._overlaps = False
        if self._means:
            self._finish()

    def _continue_on(self, stream: torch.cuda.Stream) -> None:
        """Order ``stream`` after the pass's earlier gradients. Each root module has a stream of its own."""
        if self._stream is not None and self._stream != stream:
            stream.wait_stream(self._stream)
        self._stream = stream

    def _allocate(self, dtype: torch.dtype) -> list[DDPBucket]:
        buckets = []
        self._views = {}
        for parameters in self._replica.final_layout():
            shards = list(map(local_part, parameters))
            buffer = shards[0].new_empty(sum(map(torch.numel, shards)), dtype=dtype)
            buckets.append(DDPBucket(parameters, buffer))
            self._views |= views_of(buffer, parameters)
        return buckets

    def _on_gradient(self, parameter: nn.Parameter) -> None:
        """Note a parameter's new gradient, and send the buckets that are now complete, in order."""
        if self._from_autograd:  # FSDP2 has not written this gradient, so it shows no progress.
            self._from_autograd = False
            return
        if self._last is None or parameter in self._sent:
            raise ModelError(
                f"ddp.compress: the gradient of {self.parameters.get(parameter, 'a parameter')} has bypassed "
                "the exchange. Do not call set_all_reduce_hook, and put tied parameters in one FSDP module."
            )

        if parameter in self._ready:
            self._overlaps = False
        self._arrived.add(parameter)
        self._ready.add(parameter)
        if self._usual is None or not self._overlaps:
            return

        # The last bucket waits for the end of the pass, because the hook then waits for all buckets.
        for bucket in self._buckets[len(self._means) : -1]:
            if not self._ready.issuperset(bucket.parameters):
                break
            self._send(bucket)

    @torch.no_grad()
    def _send(self, bucket: DDPBucket) -> None:
        """Copy the bucket's gradients, which may include earlier means, and hand it to the hook."""
        if self._stream is not None and bucket.buffer.is_cpu:
            self._stream.synchronize()  # Under CPU offload, earlier torch is still downloading the gradients.
        for parameter in bucket.parameters:
            if parameter.grad is not None:
                self._views[parameter].copy_(local_part(parameter.grad))
            elif parameter in self._arrived:
                raise ModelError(_TOO_EARLY)
            else:
                self._views[parameter].zero_()
        self._sent.update(bucket.parameters)
        self._means.append(self._hook.run(bucket))

    def _on_end(self) -> None:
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
        if self._stream is not None:  # FSDP2 waits for its streams only in the last backward pass of a step.
            self._continue_on(torch.cuda.current_stream(self._stream.device))
        if self._usual is None:
            self._usual = self._reduced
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
        self._reset()

    def _compare_weights(self) -> None:
        """Warn if the replicas' weights differ, because unlike DDP, FSDP2 broadcasts none (collective)."""
        bits = [local_part(param).float().view(torch.int32).sum() for param in self.parameters]
        checksum = int(torch.stack(bits).sum()) % 2**53  # The handshake sends a float.
        checksums = handshake(self._hook.transport, {"ddp.compress": "weights"}, checksum).numbers
        if len(set(checksums)) > 1:
            warnings.warn(
                "ddp.compress: the replicas have different weights, and FSDP2 does not synchronise them. "
                "Build the model with the same seed in all replicas, or load the same checkpoint.",
                RuntimeWarning,
                stacklevel=2,
            )

    def before_step(self, optimizer: Optimizer, parameters: list[nn.Parameter]) -> None:
        """Raise ModelError if an optimiser is about to apply gradients of this replica alone."""
        if self._reduced and any(param.grad is not None for param in parameters):
            raise ModelError(_TOO_EARLY)

    def after_step(self, optimizer: Optimizer, parameters: list[nn.Parameter]) -> None:
        """Warn, once, of an optimiser whose own traffic between the replicas outweighs the gradients'."""
        if not self._warned and self._replica.mesh.ndim == 2 and isinstance(optimizer, torch.optim.Muon):
            self._warned = True
            warnings.warn(
                "ddp.compress: on a 2-D mesh, DTensor spreads the matrix products of torch.optim.Muon over "
                "the replicas, and that traffic is not compressed. Shard the model on the 1-D mesh inside "
                "each node, and pass the group across the nodes as replicas=.",
                RuntimeWarning,
                stacklevel=2,
            )

    def close(self) -> None:
        """Free the buckets, and remove the hooks from the parameters and the root modules."""
        for handle in self._handles:
            handle.remove()
        self._passes.close()
        self._takeover.release()
        self._buckets = []
        self._views = {}
        self._reset()


def _weakly(method: Callable[[Any], None]) -> Callable[[Any], None]:
    """Return a hook that calls a bound method for as long as something else keeps its object alive."""
    reference = weakref.WeakMethod(method)

    def hook(argument: Any) -> None:
        if (alive := reference()) is not None:
            alive(argument)

    return hook
