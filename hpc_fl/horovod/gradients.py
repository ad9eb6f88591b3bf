"""The bucketed gradient allreduce of DistributedOptimizer, overlapped with the backward pass."""

import os
from collections.abc import Callable, Sequence
from functools import partial
from operator import is_
from typing import Any, TypeAlias

import numpy as np
import torch
from torch import Tensor, nn

from hpc_fl.collectives.intranode import SharedBuffers, make_shared_buffers
from hpc_fl.compression import FP16, Codec
from hpc_fl.horovod.combine import SMALL, Average, ReduceOptions, Sum, allreduce_into
from hpc_fl.horovod.compressors import Compression, Compressor, Encoding, HalfCompressor, Shapes
from hpc_fl.horovod.engine import Engine
from hpc_fl.horovod.gather import sparse_allreduce_async
from hpc_fl.horovod.request import CollectiveRequest
from hpc_fl.horovod.world import engine_of
from hpc_fl.optimizers.bucket import Bucket, layout_of
from hpc_fl.optimizers.bucket_reductions import BucketReductions
from hpc_fl.optimizers.buckets import (
    BUCKET_BYTES,
    Buckets,
    BucketSizeTuner,
    BucketWait,
    agree_on_order,
    grouped,
    pack_buckets,
)

Groups: TypeAlias = int | Sequence[Sequence[nn.Parameter]] | None


class GradientReducer:
    """Reduces parameters' gradients over all ranks, in buckets that are sent during the backward pass.

    The buckets are laid out after the first pass, in the order in which rank 0's gradients became ready.
    Every rank must make the same calls. The arguments correspond to those of :func:`DistributedOptimizer`.

    Attributes:
        weight: This rank's weight in an average, such as its number of samples. With None all ranks count
            equally, including those that have joined, as in Horovod.
    """

    def __init__(
        self,
        parameters: Sequence[nn.Parameter],
        compression: type[Compressor] | Encoding,
        options: ReduceOptions,
        passes: int = 1,
        groups: Groups = None,
        sparse_as_dense: bool = False,
        overlap: bool = True,
    ) -> None:
        self._compression, self._options, self._groups = compression, options, groups
        self._overlap = self._wants_overlap = overlap
        self._sparse_as_dense = sparse_as_dense
        self.weight: float | None = None
        self.buckets = Buckets(parameters, self._send, passes, self._may_overlap, self.exchange)
        self._attach(engine_of(options.members))

    def _may_overlap(self) -> bool:
        """Return whether buckets may be sent during the backward pass. They may not after a restart."""
        return self._overlap and engine_of(self._options.members) is self._engine

    def follow(self, parameters: Sequence[nn.Parameter]) -> None:
        """Switch to this list of trainable parameters if any were added, frozen or unfrozen."""
        known = self.buckets
        if len(parameters) == len(known.parameters) and all(map(is_, parameters, known.parameters)):
            return
        if known.exchanged:  # the backward pass exchanged the previous parameters
            for frozen in set(known.parameters).difference(parameters):
                frozen.grad = None
            added = set(parameters).difference(known.parameters)
            self._rebuild_buckets([parameter for parameter in parameters if parameter in added])
            self.exchange()
        self._rebuild_buckets(parameters)
        if known.exchanged:
            self.buckets.settle()

    def _rebuild_buckets(self, parameters: Sequence[nn.Parameter]) -> None:
        """Replace the buckets by new ones for these parameters."""
        self.buckets.close()
        self.buckets = Buckets(parameters, self._send, self.buckets.passes, self._may_overlap, self.exchange)
        overflowed = self._reductions.overflowed
        self._attach(self._engine)
        self._reductions.overflowed = overflowed

    def _attach(self, engine: Engine) -> None:
        """Reset the layout and codec state, and register with ``engine`` under a new optimiser id."""
        self._engine, self._number = engine, next(engine.optimizers)
        self._laid_out, self._common = False, dict[int, SharedBuffers]()
        self._reset_reductions()
        self._sparse: list[nn.Parameter] = []
        self._order: list[nn.Parameter] = []
        tuned = os.environ.get("HOROVOD_AUTOTUNE", "0") != "0" and not (self._groups or self._encoded)
        self._tuning = BucketSizeTuner() if tuned else None
        self.buckets.lay_out([])
        engine.for_absent[f"layout {self._number}"] = lambda _: self._lay_out()
        engine.for_absent[f"discard {self._number}"] = lambda _: self._disable_overlap()
        engine.for_absent[f"size {self._number}"] = lambda _: self._resize()
        engine.for_absent[f"gradients {self._number}"] = self._contribute_zeros
        engine.for_absent[f"loss {self._number}"] = lambda _: engine.transport.allreduce(np.zeros(2))

    def reconnect(self) -> None:
        """Drop the interrupted step after a change of ranks, so that the next is like a newcomer's first."""
        self._follow_engine()
        self.buckets.lay_out([])
        self.buckets.forget()

    def _follow_engine(self) -> None:
        if (engine := engine_of(self._options.members)) is not self._engine:
            self._overlap = self._wants_overlap
            self._attach(engine)

    def _agree_on_layout(self) -> None:
        """Agree on the bucket layout with all ranks, unless that was done since the last restart."""
        options = self._options
        self._follow_engine()
        if not self._laid_out:
            chosen = self._compression
            how = str(chosen) if isinstance(chosen, Encoding) else chosen.__name__
            settings = options.op.name, how, self._sparse_as_dense, self._overlap, self._tuning is not None
            kinds = tuple([layout_of(parameter) for parameter in self.buckets.parameters])
            self._run_collectively("layout", self._lay_out, ("parameters", kinds), ("options", settings))

    def _run_collectively(self, what: str, carry: Callable[[], None], *facts: tuple[str, object]) -> None:
        """Run ``carry`` as a named request, once all ranks have submitted it with equal ``facts``."""
        name = f"{what} {self._number}"
        self._engine.run(CollectiveRequest(f"{name} of an optimizer", (("operation", name), *facts), carry))

    def exchange(self) -> None:
        """Reduce all gradients over the ranks, unless the backward pass has already done so."""
        if self.buckets.exchanged:
            return
        self._reductions.overflowed = False
        self._agree_on_layout()
        waits = self._start_sparse()
        self.buckets.exchange()
        for parameter, wait in zip(self._sparse, waits, strict=True):
            found = wait()
            parameter.grad = found if found._nnz() else None
        self.buckets.settle()
        if self._tuning is not None and self._tuning.stepped():
            self._run_collectively("size", self._resize)

    def _start_sparse(self) -> list[Callable[[], Tensor]]:
        """Start the allreduces of the sparse gradients, and return functions that wait for each."""
        options, waits, share = self._options, [], 1.0
        if self._sparse and self.weight is not None:
            total = np.array([self.weight], np.float64)
            self._run_collectively("weights", partial(self._engine.transport.allreduce, total))
            share = self.weight * self._engine.transport.size / float(total[0]) if total[0] else 0.0
        for number, parameter in enumerate(self._sparse):
            gradient = torch.zeros_like(parameter) if parameter.grad is None else parameter.grad
            sparse = gradient if gradient.is_sparse else gradient.to_sparse(1)
            name = f"optimizer {self._number}, sparse gradient {number}"
            waits.append(sparse_allreduce_async(sparse * share, name, options.op, options.members))
        return waits

    def loss(self, mine: Any) -> Any:
        """Reduce a closure's scalar loss over the ranks. Every rank must call this.

        Optimisers that branch on the loss (LBFGS) then act alike everywhere. A non-scalar is returned
        unchanged.
        """
        if not isinstance(mine, Tensor | float | int) or (isinstance(mine, Tensor) and mine.numel() != 1):
            return mine
        weight = 1.0 if self.weight is None else self.weight
        sums = np.array([weight * float(torch.as_tensor(mine).detach()), weight])
        self._run_collectively("loss", partial(self._engine.transport.allreduce, sums))
        found = float(sums[0] if self._options.op is Sum or not sums[1] else sums[0] / sums[1])
        return torch.full_like(mine.detach(), found) if isinstance(mine, Tensor) else found

    def discard(self) -> None:
        """Reset the buckets before zero_grad, which may drop gradients that were exchanged but never applied.

        That happens in a GAN, or when a GradScaler skips a step. Unless the cause was an overflow, the
        codecs' error-feedback residuals are dropped too, and overlap is disabled from then on.
        """
        encoded = isinstance(self._compression, Encoding)
        if encoded and self.buckets.exchanged and self._may_overlap() and not self._reductions.overflowed:
            self._run_collectively("discard", self._disable_overlap)
        self.buckets.forget()

    def _disable_overlap(self) -> None:
        self._overlap = False
        self._reset_reductions()

    def _reset_reductions(self) -> None:
        """Start again without error-feedback residuals."""
        engine = self._engine
        self._reductions = BucketReductions(engine.transport, self._codec, mean=self._options.op is Average)
        engine.held.callback(self._reductions.close)

    def _resize(self) -> None:
        """Rebuild the buckets with the autotuner's next size (collective)."""
        assert self._tuning is not None
        self._tuning.go_on(self._engine.transport)
        self._install_buckets(self._make_buckets(self._order))

    def _lay_out(self) -> None:
        """Agree on the buckets (collective). A gradient that is sparse on any rank is sent separately."""
        parameters = self.buckets.parameters
        order = agree_on_order(self._engine.transport, self.buckets.arrived, len(parameters))
        sparse = np.array([p.grad is not None and p.grad.is_sparse for p in parameters], np.uint8)
        self._engine.transport.allreduce(sparse, "max")
        unbucketed = () if self._sparse_as_dense else np.flatnonzero(sparse).tolist()
        self._sparse, self._laid_out = [parameters[number] for number in unbucketed], True
        self._order = [parameters[number] for number in order if number not in unbucketed]
        self._install_buckets(self._make_buckets(self._order))

    def _install_buckets(self, buckets: Sequence[Bucket]) -> None:
        """Switch to these buckets (collective). Large ones are reduced in shared memory on one machine."""
        self._common.clear()
        for bucket in buckets:
            if isinstance(self._compression, Encoding):
                bucket.share = 1.0 if self._options.op is Average else 1 / self._engine.transport.size
            flat = bucket.flat
            if self._is_plain_sum and flat.is_cpu and flat.dtype == torch.float32 and len(flat) > SMALL:
                common = make_shared_buffers(self._engine.transport, len(flat))
                if common is not None:
                    bucket.collect_in(torch.from_numpy(common.mine))
                    self._common[bucket.number] = common
        self.buckets.lay_out(buckets)

    def _make_buckets(self, parameters: Sequence[nn.Parameter]) -> list[Bucket]:
        """Group parameters into buckets by size, or by the user's ``groups``."""
        dtype, options = torch.float32 if self._encoded else None, self._options
        factor = options.factor(self._engine.transport.size) if self._is_plain_sum else 1.0
        if isinstance(self._groups, Sequence):
            return pack_buckets(grouped(parameters, self._groups), 0, dtype, factor)
        bucket_bytes = int(os.environ.get("HOROVOD_FUSION_THRESHOLD", BUCKET_BYTES))
        if self._tuning is not None:
            bucket_bytes = self._tuning.size
        if self._groups:
            bucket_bytes = sum(p.numel() * p.element_size() for p in parameters) // self._groups
        return pack_buckets([[parameter] for parameter in parameters], bucket_bytes, dtype, factor)

    @property
    def _is_plain_sum(self) -> bool:
        """Whether gradients are summed or averaged without compression."""
        return self._compression is Compression.none and self._options.op in (Average, Sum)

    @property
    def _encoded(self) -> bool:
        return isinstance(self._compression, Encoding) or self._compression is HalfCompressor

    def _send(self, bucket: Bucket) -> BucketWait:
        """Submit a bucket's reduction, and return a function that waits for it."""
        engine, weight, operation = self._engine, self.weight, f"gradients {self._number}"
        if self.buckets.added:  # averaging again leaves the earlier mean unchanged
            if self._options.op is not Average:
                raise AssertionError(
                    f"Gradients were computed more than {self.buckets.passes} times before step() or "
                    "synchronize(), and those of all ranks would be summed again: give DistributedOptimizer "
                    "backward_passes_per_step, or op=Average"
                )
            operation += ", added to exchanged ones,"
        facts = (
            ("operation", operation),
            ("bucket", bucket.number),
            ("elements", bucket.flat.numel()),
            ("weights (set on all ranks, or on none)", weight is not None),
        )
        carry = partial(self._reduce_bucket, bucket, bucket.flat, 1.0 if weight is None else weight)
        request = CollectiveRequest(
            f"gradients {self._number}.{bucket.number}", facts, carry, own=bucket.kinds
        )
        wait = engine.run
        if engine.transport.concurrent:
            request, wait = engine.start(request), engine.wait

        def kinds() -> Sequence[str]:
            wait(request)
            return request.everyone

        return kinds

    def _contribute_zeros(self, facts: Sequence[Sequence[Any]]) -> None:
        """Take part in the other ranks' reduction of a bucket with zeros, after this rank has joined."""
        (_, number), _, (_, weighted) = facts[1:]
        bucket = self.buckets.laid_out[number]
        last = bucket.result.clone()  # the gradients of this rank's last step
        self._reduce_bucket(bucket, bucket.flat.zero_(), 0.0 if weighted else 1.0)
        bucket.result.copy_(last)
        if self._tuning is not None and bucket is self.buckets.laid_out[-1]:
            self._tuning.stepped()

    def _reduce_bucket(self, bucket: Bucket, flat: Tensor, weight: float) -> None:
        """Overwrite the bucket's result with the ranks' weighted sum or mean of ``flat`` (collective)."""
        if self._encoded or isinstance(self._compression, Encoding):
            self._reductions.reduce(bucket, weight)
            return
        total = np.array([weight])
        if weight != 1.0 or self.weight is not None:
            self._engine.transport.allreduce(total)
            flat.mul_(weight * self._engine.transport.size / float(total[0]) if total[0] else 0.0)
        if bucket.number in self._common:
            self._common[bucket.number].allreduce(bucket.result.numpy())
            return
        compressed, context = self._compression.compress(flat)
        options = self._options
        if bucket.factor != 1.0:
            options = ReduceOptions(Sum, 1.0, 1.0, options.members)
        allreduce_into(self._engine, [compressed], [compressed], options)
        flat.copy_(self._compression.decompress(compressed, context))

    def _codec(self, shapes: Shapes) -> Codec:
        """Return the codec for a bucket of tensors with these shapes (collective)."""
        chosen = self._compression
        return chosen.choose(self._engine.transport, shapes) if isinstance(chosen, Encoding) else FP16()
