"""The compressed allreduces of a model's gradient buckets, with their error-feedback residuals."""

from collections.abc import Callable, Sequence
from typing import cast

import torch

from hpc_fl.collectives import reduction
from hpc_fl.collectives.collective import Reduced
from hpc_fl.collectives.compressed import Compressed
from hpc_fl.collectives.sharded import Sharded
from hpc_fl.comm.transport import Transport
from hpc_fl.compression import Codec
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.optimizers.bucket import Bucket
from hpc_fl.optimizers.delay_compensation import Method, residual_damping


class BucketReductions:
    """One compressed allreduce for each float32 bucket of a layout. Every rank must make the same calls.

    Args:
        transport: The ranks.
        codec: Returns the codec for a bucket, given the shapes of its tensors.
        mean: Whether to compute the weighted mean instead of the weighted sum.
        ledger: Counts the bytes sent.
        method: The method that has chosen the codec, if any. Its residuals decay and are damped.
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
    ) -> None:
        self._transport, self._codec, self._mean, self._ledger = transport, codec, mean, ledger
        self._method = method
        self._reductions: dict[int, Compressed] = {}

    def of(self, bucket: Bucket) -> Compressed:
        """Return the bucket's reduction. The first call for a bucket creates it, and is collective."""
        if bucket.number not in self._reductions:
            codec, decay = self._codec(bucket.shapes), self._method.decay if self._method else 1.0
            self._reductions[bucket.number] = reduction(
                self._transport, codec, mean=self._mean, ledger=self._ledger, decay=decay
            )
        return self._reductions[bucket.number]

    def reduce(self, bucket: Bucket, weight: float, round_: int | None = None, note: bytes = b"") -> Reduced:
        """Reduce ``bucket.flat`` in place, with the arguments of :meth:`Reduction.allreduce`.

        If the bucket is not finite on some rank, it is filled with NaN on all, so that every rank's
        GradScaler skips the step.
        """
        own = torch.linalg.vector_norm(bucket.flat) if self._method and weight > 0 else None
        bucket.damping = 1.0
        reduced = self.of(bucket).allreduce(bucket.flat, weight, round_, note)
        if reduced.left_out:
            bucket.flat.fill_(torch.nan)
            self.overflowed = True
        elif own is not None:
            self._damp(bucket, float(own), 1.0 if self._mean else reduced.weight)
        return reduced

    def _damp(self, bucket: Bucket, own: float, total_weight: float) -> None:
        bucket.damping = residual_damping(own, float(torch.linalg.vector_norm(bucket.flat)) / total_weight)
        if bucket.damping < 1:
            cast("Sharded", self.of(bucket)).scale_residuals(bucket.damping)

    def close(self) -> None:
        """Free the reductions."""
        while self._reductions:
            self._reductions.popitem()[1].close()
