"""The settings of a split, with or without a trace."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Literal, TypeAlias

import torch

from hpc_fl.parallel.memory import Footprint

BatchDim: TypeAlias = int | Sequence[int | None]
"""The batch dimension of all arguments, or of each one. None marks an argument that is not divided."""

Checkpointing = Literal["never", "except_last", "always"]
"""Activation checkpointing: the micro-batches whose activations are recomputed instead of saved."""


@dataclass(frozen=True)
class PipelineOptions:
    """The settings of a split. Without a trace, those of micro-batches and their schedule have no meaning.

    Attributes:
        stages: The number of stages.
        devices: The D devices of the party. Stage s runs on device s mod D.
        microbatches: The number of parts into which a batch is divided.
        schedule: The order of the passes; see :mod:`hpc_fl.parallel.traced.schedule`.
        checkpointing: The micro-batches whose activations are recomputed for the backward pass.
        balance: The cost that the stages share evenly: "time", "parameters", "memory" or "layers".
        cuts: The modules with which the stages after the first begin. If given, ``balance`` is not used.
        deferred_batchnorm: Whether running statistics are updated once per batch, not per micro-batch.
        samples: The module's arguments that have a batch dimension, if tracing cannot tell.
        footprint: The memory that a run needs besides weights and gradients.
        collated: Whether every tensor argument has a batch dimension, and sequences may vary in length.
        batch_dim: The batch dimension of all of the module's arguments, or of each one.
        target_dim: The batch dimension of the targets, or None to take it from the outputs.
    """

    stages: int
    devices: tuple[torch.device, ...]
    microbatches: int = 4
    schedule: str = "1f1b"
    checkpointing: Checkpointing = "never"
    balance: str = "time"
    cuts: tuple[str, ...] = ()
    deferred_batchnorm: bool = True
    samples: tuple[str, ...] = ()
    footprint: Footprint = field(default_factory=Footprint)
    collated: bool = False
    batch_dim: BatchDim = 0
    target_dim: int | None = None
