"""Gradient bucketing, which overlaps communication with the backward pass.

::

    backward   layer 4   layer 3   layer 2   layer 1      the last layer's gradients are ready first
    bucket 0   [4 3] ------------> exchange
    bucket 1                       [2 1] ------------> exchange

The Horovod interface fills the buckets from autograd hooks (:class:`Buckets`), and :mod:`hpc_fl.ddp` from a
communication hook. ``bucket`` holds one flat buffer, ``bucketing`` divides the parameters and orders the
buckets, ``reductions`` compresses and sums them, and ``guard`` watches the results for an oscillation.

Li et al.: PyTorch Distributed: Experiences on Accelerating Data Parallel Training, VLDB 2020.
"""

from hpc_fl.optimizers.buckets.bucket import Bucket
from hpc_fl.optimizers.buckets.bucketing import (
    BUCKET_BYTES,
    BucketQueue,
    Buckets,
    BucketSizeTuner,
    BucketWait,
    Reducer,
    agree_on_order,
    grouped,
    in_nested_backward,
    is_nonzero,
    pack_buckets,
    split_by_size,
)

__all__ = [
    "BUCKET_BYTES",
    "Bucket",
    "BucketQueue",
    "BucketSizeTuner",
    "BucketWait",
    "Buckets",
    "Reducer",
    "agree_on_order",
    "grouped",
    "in_nested_backward",
    "is_nonzero",
    "pack_buckets",
    "split_by_size",
]
