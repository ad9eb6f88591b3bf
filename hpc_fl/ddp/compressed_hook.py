"""The communication hook that passes DDP's gradients through the bucket engine.

DDP rebuilds its buckets after the first step of every process, so residuals cannot belong to them. The
engine has its own layout, which is fixed in the first step and stored in checkpoints. That layout is chosen
to equal DDP's final one, and a float32 bucket that does is reduced in DDP's buffer without a copy. That
buffer holds the new residual until all buckets are known to be finite, so a rollback needs no copy. The
quantisers of :class:`Method` skip even that: their residuals are updated in place, and zeroed by a rollback.

The *engine* is :mod:`hpc_fl.optimizers.buckets`. A :class:`Method` is a codec with its corrections, as a
ratio selects it. A bucket's *kinds* say for each parameter whether its gradient is dense, sparse or missing.
Its *carry* is what the codec has decoded for parameters without any gradient, which is added to their next
one. A rank has *joined* if it has run out of batches under DDP's ``join()``.
"""

from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import replace
from functools import partial
from typing import Final

import torch
from torch import Tensor, nn
from torch.futures import Future
from torch.optim import Optimizer

from hpc_fl.collectives.factory import Route
from hpc_fl.comm.group import GroupTransport
from hpc_fl.comm.phases import Phases, Pipeline, within
from hpc_fl.compression import Codec
from hpc_fl.ddp.bucket_memory import IN_FLIGHT, BucketMemory
from hpc_fl.ddp.checkpoint import Checkpoint, warn_of_lone_save
from hpc_fl.ddp.codecs import for_bucket
from hpc_fl.ddp.discards import DiscardDetector
from hpc_fl.ddp.hook import DDPBucket, Hook, Replicated
from hpc_fl.ddp.optimizers import CORRECTED, UNCORRECTED, CodecCorrections, Corrections
from hpc_fl.ddp.replica import Layout
from hpc_fl.ddp.step_reductions import StepReductions
from hpc_fl.ddp.steps import observe_steps
from hpc_fl.errors import ModelError, TransportError
from hpc_fl.optimizers.buckets.bucket import NONE, Bucket
from hpc_fl.optimizers.buckets.bucketing import BucketQueue, BucketWait, agree_on_order
from hpc_fl.optimizers.buckets.guard import BucketGuard
from hpc_fl.optimizers.dtensors import local_part
from hpc_fl.optimizers.method import Method
from hpc_fl.optimizers.side_streams import SideStreams
from hpc_fl.optimizers.step_guard import can_diverge
from hpc_fl.optimizers.use_watch import DROPS_EXCHANGE, UseWatch

_SAVED: Final = "s"
"""Ends a step's note of all buckets' kinds if this rank has saved its state since the last step."""
_ABANDONED: Final = "a"
"""Precedes that letter if this rank only completes an interrupted backward pass."""
_SEPARATOR: Final = ","


class CompressedHook(Hook):
    """Launches each full bucket's exchange, advances the earlier ones, and completes all in the last call.

    Everything runs in the thread of the backward pass, so all ranks launch their collectives in one order.
    GPU work goes to a side stream, for which the backward pass waits only after its last bucket.

    Args:
        replica: The model.
        transport: Its ranks.
        codec: The codec, which is adapted to each bucket.
        scale: Returns the loss scale of the current backward pass, for use on a device.
        route: The levels, and the scheme of a sparse sum.
        compensates: Whether steps may be corrected and guarded.
    """

    buffer_dtype = torch.float32

    def __init__(
        self,
        replica: Replicated,
        transport: GroupTransport,
        codec: Codec,
        scale: Callable[[torch.device], float | Tensor],
        route: Route,
        *,
        compensates: bool = True,
    ) -> None:
        super().__init__(replica, transport)
        self._codec = codec
        self._read_scale = scale
        self._compensates = compensates

        self._guard = BucketGuard("ddp.compress", "the default ratio")
        self._guard.restore(codec, {})
        self._reductions = StepReductions(
            transport,
            lambda shapes: for_bucket(self._codec, shapes),
            ledger=self.ledger,
            route=route,
            guard=self._guard,
        )
        self._queue = BucketQueue(self._send)
        self._pipeline = Pipeline()
        self._streams = SideStreams()
        self._pending: Checkpoint | None = None
        """A loaded checkpoint whose buckets do not exist yet."""
        self._saved = False

        self._discards = DiscardDetector(replica.names)
        self._watch = UseWatch("ddp.compress", DROPS_EXCHANGE)
        self.codec_corrections = CodecCorrections(codec, replica.names, is_allowed=compensates)
        self._corrections: Corrections | None = None
        self._memory = BucketMemory(self._queue)
        self._has_several_devices = len({param.device for param in replica.names}) > 1

        used: dict[nn.Parameter, None] = {}
        self._used = used
        """The parameters that autograd has reached since the last step, in order."""
        # The dictionary serves as an ordered set, to which setdefault adds a parameter.
        self._handles = replica.on_gradient(used.setdefault)
        self._kinds: list[tuple[str, ...]] = []
        """The ranks' kinds of gradients in the last exchange, for each bucket."""
        self.parameters: Collection[nn.Parameter] = replica.names
        observe_steps(self)

    def follow(self, optimizer: object) -> None:
        """Check an optimiser, or a list of them, and round the next gradients as it needs."""
        self._watch.check_optimizer(optimizer)
        if self.transport.size > 1:
            self._watch.check_sparsity(optimizer, self._codec, 'codec="qtopk"', "optimizer= without a codec")
        if self.method is not None:
            self.method = self.method.for_optimizer(optimizer)
            self._codec = self.method.codec

    def before_step(self, optimizer: Optimizer, parameters: list[nn.Parameter]) -> None:
        """Follow each optimiser that steps, because the script need not have passed it to ``compress``."""
        self.follow(optimizer)
        if self.method is None and self.transport.size > 1:
            self.codec_corrections.follow(optimizer)
        if self._corrections is not None or self.codec_corrections.status == CORRECTED:
            self._guard.is_wanted |= can_diverge(optimizer)

    def after_step(self, optimizer: Optimizer, parameters: list[nn.Parameter]) -> None:
        """Do nothing."""

    def use(self, method: Method, optimizers: Sequence[Optimizer]) -> None:
        """Use ``method`` from the next layout on, and correct the steps of ``optimizers`` for it."""
        self._codec = method.codec
        self.method = method
        self._discards.despite_updates = not method.corrects
        if self._corrections is not None:
            self._corrections.close()
        self._corrections = None
        # A single rank's gradients are exact.
        if optimizers and self._compensates and self.transport.size > 1:
            self._corrections = Corrections(optimizers, method, self.replica.names)

    def before_gradients(self) -> None:
        self._discards.before_gradient()

    def restart(self) -> None:
        self._reductions.settle()
        self._discards.forget()
        self._queue.lay_out(())
        self._pending = None

    def _begin(self) -> None:
        if self.transport.nccl and torch.cuda.is_current_stream_capturing():
            raise ModelError(
                "ddp.compress cannot be captured in a CUDA graph, because the ranks compare flags on the "
                "host in each step. Run backward() outside the capture. In torchtitan, set "
                "training.disable_cuda_graphs."
            )

        self._joined = self.replica.has_joined
        self._scales = dict[torch.device, float | Tensor]()
        # In a majority vote, zeros would count as positive signs.
        abstains = not self.replica.counts_joined_ranks or self._codec.collectives[0] == "vote"
        self._weight = 0.0 if self._joined and abstains else 1.0
        self._received: list[tuple[DDPBucket, Future[Tensor]]] = []

        self._reductions.settle()
        self._reductions.overflowed = False
        # An optimiser that has stepped since the last exchange may have changed the method's rounding.
        if (
            self.method
            and self._queue.laid_out
            and not self._pending
            and self.method != self._reductions.method
        ):
            self._reductions.switch_rounding(self.method)

        self._discarded = self._buckets_of(self._discards.begin())
        for bucket in self._discarded:
            bucket.carry = {}  # It cancels a part of the residuals, which all ranks are about to zero.

    def _buckets_of(self, parameters: Iterable[nn.Parameter]) -> set[Bucket]:
        return {self._queue.bucket_of[param] for param in parameters}

    def _average(self, bucket: DDPBucket, *, last: bool) -> Future[Tensor]:
        future: Future[Tensor] = Future()
        self._received.append((bucket, future))
        if (device := bucket.buffer.device) not in self._scales:
            self._scales[device] = self._read_scale(device)

        # The layout needs the order of all gradients, so the first step sends nothing before its last bucket.
        is_first = not self._queue.laid_out or self._pending is not None
        try:
            if not is_first:
                self._fill(bucket)
            elif last:
                self._lay_out()
                for received, _ in self._received:
                    self._fill(received)
            if last:
                self._finish(is_first=is_first)
        except Exception as error:
            error.add_note("ddp.compress: the gradient exchange failed. Another rank may show the cause.")
            self._refusal = "after a failed exchange"
            raise
        return future

    def _lay_out(self) -> None:
        """Create the buckets, as the loaded checkpoint has them if there is one (collective)."""
        loaded = self._pending
        self._pending = None
        resumed = "none" if loaded is None or not loaded.buckets else loaded.identity
        method = self.method and self.method.evenly_spaced()
        facts = {"ddp.compress step": self.steps, "loaded state": resumed, "method": method}
        self._reductions.require_agreement(facts)
        if loaded is not None and loaded.buckets:
            self._install(self._layout_in(loaded))
            self._restore(loaded)
            return

        # Predict DDP's final buckets from the order in which the gradients have arrived.
        parameters = list(self.replica.names)
        index = {parameter: number for number, parameter in enumerate(parameters)}
        order = agree_on_order(self.transport, [index[param] for param in self._used], len(parameters))
        self._install(self.replica.final_layout([parameters[number] for number in order]))

    def _layout_in(self, checkpoint: Checkpoint) -> Layout:
        by_name = {name: parameter for parameter, name in self.replica.names.items()}
        return [[by_name[name] for name in names] for names in checkpoint.buckets]

    def _install(self, layout: Layout) -> None:
        """Create the engine's buckets for ``layout``, each with a new reduction."""
        buckets = [Bucket(number, params, torch.float32, factor=1.0) for number, params in enumerate(layout)]
        self._queue.lay_out(buckets)
        self._reductions.method = self.method
        self._reductions.lay_out(self._queue.laid_out)
        self._memory.reset(may_stage=self._reductions.disposable)
        for bucket in self._queue.laid_out:
            # Only error feedback needs a carry, and then every rank takes all of it.
            bucket.share = float(self._reductions.reduction_of(bucket).feedback)

    def _fill(self, received: DDPBucket) -> None:
        """Hand the gradients of one of DDP's buckets to the engine."""
        for bucket in self._memory.fill(received, joined=self._joined):
            self._queue.mark_full(bucket)

    def _send(self, bucket: Bucket) -> BucketWait:
        """Start a full bucket's exchange. The queue calls this for the buckets in order."""
        if bucket.number == 0:
            self._reductions.begin(self._weight, self.steps, [lost.number for lost in self._discarded])

        device = bucket.flat.device
        phases = self._exchange(bucket)
        if self._has_several_devices:
            phases = within(partial(self._streams.on, device), phases)
        with self._streams.after_current(device):
            self._pipeline.add(phases)
        # The queue expects a function that waits for the bucket and returns its kinds. _conclude does both
        # for all buckets at once, so tuple() stands in as a function that returns nothing.
        return tuple

    def _exchange(self, bucket: Bucket) -> Phases[None]:
        """Unscale a full bucket and reduce it. A staged bucket's result goes back to DDP's buffer at once."""
        scale = self._scale_of(bucket)
        staged = self._memory.staged.get(bucket)
        if staged is not None:
            assert len(self._pipeline) <= IN_FLIGHT
            bucket.flat.copy_(staged)
        if scale is not None:
            bucket.flat.mul_(1 / scale)
        if bucket.carry:
            bucket.add_carry(bucket.carry)

        yield from self._reductions.exchange(bucket)
        if staged is not None:
            staged.copy_(bucket.flat if scale is None else bucket.flat.mul_(scale))

    def _scale_of(self, bucket: Bucket) -> float | Tensor | None:
        """Return the loss scale on the bucket's device, or None if it is known to be 1."""
        scale = self._scales[bucket.flat.device]
        return scale if isinstance(scale, Tensor) or scale != 1 else None

    def _conclude(self) -> list[tuple[str, ...]]:
        """Wait for all buckets, and return all ranks' kinds of gradients for each of them."""
        buckets = [bucket for bucket, _ in self._queue.arrivals()]
        with self._streams.on(buckets[0].flat.device):
            self._pipeline.drain()
        self._streams.join()

        # An interrupted pass is rolled back like an overflow. Each rank sends a note such as "11,12s": the
        # kinds of each bucket, followed by its flags. Only the distinct notes matter.
        self._reductions.overflowed |= self.abandoned
        own_note = _SEPARATOR.join(bucket.kinds for bucket in buckets)
        if self.abandoned:
            own_note += _ABANDONED
        if self._saved:
            own_note += _SAVED
        notes = {note.decode() for note in set(self._reductions.conclude(own_note.encode()))}

        if any((_ABANDONED in note) != self.abandoned for note in notes):
            raise TransportError(
                "ddp.compress: the backward pass was interrupted in only some replicas, so they are at "
                "different batches. Repeat a failed batch in all replicas, or resume from a checkpoint."
            )
        if self._saved and not all(_SAVED in note for note in notes):
            warn_of_lone_save(self.transport.rank)
        kinds = (note.rstrip(_ABANDONED + _SAVED).split(_SEPARATOR) for note in notes)
        return list(zip(*kinds, strict=True))

    @torch.no_grad()
    def _finish(self, *, is_first: bool) -> None:
        """Wait for all buckets, and either write the means to DDP's buffers or undo an overflowed step."""
        self._kinds = self._conclude()
        has_residuals = self._codec.needs_feedback and not self._reductions.overflowed
        self._discards.end(self._used if has_residuals else ())
        if not self.abandoned:
            is_scaled = self._scale_of(self._queue.laid_out[0]) is not None
            self._watch.count(dropped=self._reductions.overflowed, is_scaled=is_scaled)

        if self._reductions.overflowed:
            self._reductions.roll_back()
            for received, _ in self._received:  # Every optimiser of the model must skip this step.
                received.buffer.fill_(torch.nan)
        else:
            self._reductions.deliver()
            for bucket, kinds_by_rank in zip(self._queue.laid_out, self._kinds, strict=True):
                self._deliver(bucket, kinds_by_rank)
            self.steps += 1
            self.codec_corrections.exchanged(self._guard.halvings)
            if self._corrections is not None:
                self._corrections.exchanged(self._guard.halvings)

        for received, future in self._received:
            future.set_result(received.buffer)
        self._memory.end_step(is_first=is_first)
        self._queue.forget()
        self._used.clear()
        self._received = []
        self._saved = False

    def _deliver(self, bucket: Bucket, kinds: Iterable[str]) -> None:
        """Write a bucket's scaled mean to DDP's buffers."""
        scale = self._scale_of(bucket)
        staged = self._memory.staged.get(bucket)
        borrows = self._memory.borrows(bucket)
        # If every parameter has a gradient on this rank and nothing is carried, none needs special care.
        is_complete = (
            NONE not in bucket.kinds and len(self._used) == len(self.replica.names) and not bucket.carry
        )
        # A staged bucket's result is in DDP's buffer already, and its own memory may have been reused.
        if staged is not None and not is_complete:
            bucket.flat.copy_(staged).mul_(1 if scale is None else 1 / scale)
        elif staged is not None:
            return

        results = [] if is_complete and borrows else list(bucket.results(kinds, finite=True))
        if scale is not None:
            bucket.flat.mul_(scale)
        for parameter, mean, kind in results:
            target = self._memory.target(parameter)
            if kind == NONE:
                target.zero_()
                continue
            if not borrows:
                target.copy_(mean)
            # DDP does not update the existing gradient of a parameter that no rank has used.
            if parameter not in self._used and parameter.grad is not None and not self._joined:
                local_part(parameter.grad).copy_(target)

    def unused(self) -> Collection[nn.Parameter]:
        return {
            parameter
            for bucket, kinds_by_rank in zip(self._queue.laid_out, self._kinds, strict=True)
            for parameter, *kinds in zip(bucket.parameters, *kinds_by_rank, strict=True)
            if min(kinds) == NONE  # NONE is the largest kind, so no rank has a gradient.
        }

    def _share_on_link(self) -> float:
        traffic = self.transport.traffic
        return traffic.link / traffic.sent if traffic.link and not self._reductions.has_two_levels else 1.0

    def describe(self) -> str:
        return self._reductions.describe()

    def save(self, empty: Checkpoint, *, local: bool) -> Checkpoint:
        if self._pending is not None:
            return self._pending
        self._reductions.settle()
        checkpoint = replace(empty, buckets=self._names())
        lost = self._buckets_of(self._discards.lost())
        for bucket in self._queue.laid_out:
            checkpoint.store(
                self.transport.rank, bucket, self._reductions.reduction_of(bucket), zeroed=bucket in lost
            )
        checkpoint.shared.update(self._guard.state())
        self._saved |= local and any(checkpoint.ranks.values())
        return checkpoint

    def load(self, checkpoint: Checkpoint) -> None:
        super().load(checkpoint)
        self._reductions.settle()
        has_begun = checkpoint.steps > 0 and checkpoint.codec == repr(self._codec)
        self._guard.restore(self._codec, checkpoint.shared if self._compensates else {}, has_begun=has_begun)
        # The residuals are restored now if the buckets exist and fit, and otherwise in the next step.
        self._pending = checkpoint
        self._discards.forget()
        fits = self._reductions.method == self.method and checkpoint.buckets in ([], self._names())
        if self._queue.laid_out and fits:
            self._pending = None
            self._restore(checkpoint)

    def _names(self) -> list[list[str]]:
        return [[self.replica.names[param] for param in bucket.parameters] for bucket in self._queue.laid_out]

    def _restore(self, checkpoint: Checkpoint) -> None:
        self._reductions.unprepare()
        for bucket in self._queue.laid_out:
            checkpoint.restore(
                bucket, self._reductions.reduction_of(bucket), self.transport.size, repr(self._codec)
            )

    def close(self) -> None:
        for handle in self._handles:
            handle.remove()
        if self._corrections is not None:
            self._corrections.close()
        self._discards.close()
        self.codec_corrections.reset(UNCORRECTED)
        self.parameters = ()
        self._reductions.close()
        super().close()
