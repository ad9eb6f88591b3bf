"""Gradient bucketing, which overlaps communication with the backward pass.

::

    backward   layer 4   layer 3   layer 2   layer 1      the last layer's gradients are ready first
    bucket 0   [4 3] ------------> exchange
    bucket 1                       [2 1] ------------> exchange

The Horovod interface fills the buckets from autograd hooks (:class:`.bucketing.Buckets`), and
:mod:`hpc_fl.ddp` from a communication hook. ``bucket`` holds one flat buffer, ``bucketing`` divides the
parameters and orders the buckets, ``reductions`` compresses and sums them, and ``guard`` watches the results
for an oscillation.

Li et al.: PyTorch Distributed: Experiences on Accelerating Data Parallel Training, VLDB 2020.
"""
