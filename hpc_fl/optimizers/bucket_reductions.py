"""The compressed allreduces of a model's gradient buckets, with their error-feedback residuals."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any, NamedTuple, cast

import torch
from torch import Tensor

from hpc_fl.collectives import reduction
from hpc_fl.collectives.collective import Reduced
from hpc_fl.collectives.compressed import Compressed
from hpc_fl.collectives.sharded import Sharded
from hpc_fl.comm.transport import Transport
from hpc_fl.compression import BF16, Codec
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.optimizers.bucket import Bucket
from hpc_fl.optimizers.delay_compensation import Method, residual_damping


class _Undelivered(NamedTuple):
    """What :meth:`BucketReductions.deliver` needs of a bucket's exchange."""

    own_norm: Tensor | None
    total_weight: float
    small_result: Tensor | None


class BucketReductions:
    """One compressed allreduce for each float32 bucket of a layout. Every rank must make the same calls.

    Args:
        transport: The ranks.
        codec: Returns the codec for a bucket, given the shapes of its tensors.
        mean: Whether to compute the weighted mean instead of the weighted sum.
        ledger: Counts the bytes sent.
        method: The method that has chosen the codec, if any. Its residuals decay and are damped, and its
            smallest tensors are sent as bf16.
        deferred: Whether the caller calls :meth:`deliver` after :meth:`reduce`, which saves memory.
    """

    overflowed = False
    """Whether a rank's bucket has held a NaN or an infinity since the caller reset this flag."""

    def __init__(
        self,
        transport: Transport,
        codec: Callable[[Sequence[tuple[int, ...]]], Codec],
        *,
        mean: bool = True,
        ledger: Ledger | None = None,
        method: Method | None = None,
        deferred: bool = False,
    ) -> None:
        self._transport, self._codec, self._mean, self._ledger = transport, codec, mean, ledger
        self._method, self._deferred = method, deferred
        self._reductions: dict[int, Compressed] = {}
        self._small: dict[int, Tensor] = {}
        """The positions of the smallest tensors' elements, in each bucket that has some."""
        self._small_reduction: Compressed | None = None
        self._undelivered: dict[int, _Undelivered] = {}

    def lay_out(self, buckets: Sequence[Bucket]) -> None:
        """Free the reductions of the previous layout, and switch to these buckets (collective)."""
        self.close()
        parameters = [one for bucket in buckets for one in bucket.parameters]
        smallest = self._method.smallest(parameters) if self._method else set()
        for bucket in buckets:
            ranges, start = [], 0
            for one in bucket.parameters:
                if one in smallest:
                    ranges.append(torch.arange(start, start + one.numel()))
                start += one.numel()
            if ranges:
                self._small[bucket.number] = torch.cat(ranges).to(bucket.flat.device)

    def of(self, bucket: Bucket) -> Compressed:
        """Return the bucket's reduction. The first call for a bucket creates it, and is collective."""
        if bucket.number not in self._reductions:
            decay = self._method.decay if self._method else 1.0
            self._reductions[bucket.number] = self._open(
                self._codec(bucket.shapes), decay=decay, deferred=self._deferred
            )
            if bucket.number in self._small and self._small_reduction is None:
                self._small_reduction = self._open(BF16(), feedback=False)
        return self._reductions[bucket.number]

    def _open(self, codec: Codec, **options: Any) -> Compressed:
        return reduction(self._transport, codec, mean=self._mean, ledger=self._ledger, **options)

    def reduce(self, bucket: Bucket, weight: float, round_: int | None = None, note: bytes = b"") -> Reduced:
        """Reduce ``bucket.flat`` in place, with the arguments of :meth:`Reduction.allreduce`.

        If the bucket is not finite on some rank, it is filled with NaN on all, so that every rank's
        GradScaler skips the step.
        """
        own = torch.linalg.vector_norm(bucket.flat) if self._method and weight > 0 else None
        bucket.damping, small = 1.0, None
        if (positions := self._small.get(bucket.number)) is not None:
            small = bucket.flat.index_select(0, positions)
            bucket.flat.index_fill_(0, positions, 0.0)
        reduced = self.of(bucket).allreduce(bucket.flat, weight, round_, note)
        left_out = reduced.left_out
        if small is not None and not left_out:
            assert self._small_reduction is not None
            left_out = self._small_reduction.allreduce(small, weight).left_out
        if left_out:
            bucket.flat.fill_(torch.nan)
            self.overflowed = True
            return replace(reduced, left_out=left_out)
        self._undelivered[bucket.number] = _Undelivered(own, 1.0 if self._mean else reduced.weight, small)
        if not self._deferred:
            self.deliver(bucket)
        return reduced

    def deliver(self, bucket: Bucket) -> None:
        """Write the result of a finite bucket's exchange. If deferred, this ends the chance to roll back."""
        own, total_weight, small = self._undelivered.pop(bucket.number)
        self.of(bucket).deliver(bucket.flat)
        if small is not None:
            bucket.flat.index_copy_(0, self._small[bucket.number], small)
        if own is not None:
            mean = float(torch.linalg.vector_norm(bucket.flat)) / total_weight
            bucket.damping = residual_damping(float(own), mean)
            if bucket.damping < 1:
                cast("Sharded", self.of(bucket)).scale_residuals(bucket.damping)

    def close(self) -> None:
        """Free the reductions."""
        while self._reductions:
            self._reductions.popitem()[1].close()
        if self._small_reduction is not None:
            self._small_reduction.close()
        self._small, self._small_reduction, self._undelivered = {}, None, {}
