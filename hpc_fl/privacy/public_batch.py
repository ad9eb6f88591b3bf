"""Batches that have the form of a private one and none of its values."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial

import torch
from torch import Tensor

from hpc_fl.data.batch import Batch


def run_on_public_batch(run: Callable[[Batch], object], like: Batch) -> None:
    """Call ``run`` with made-up samples that have the shapes and dtypes of ``like``, and ignore its failure.

    Floats are random in [0, 1), and the same in every call. Integers are 0, which is valid as any index. If
    ``run`` fails on those, it is called again with ones, which are valid as lengths.
    """
    gpus = list({tensor.device for tensor in like.tensors() if tensor.is_cuda})
    for integer in (0, 1):
        made_up = like.map(partial(_made_up, integer=integer, generator=torch.Generator().manual_seed(0)))
        # Callers compare values afterwards, so a model that refuses these samples gains nothing.
        with suppress(Exception), torch.random.fork_rng(devices=gpus):
            run(made_up)
            return


def _made_up(like: Tensor, integer: int, generator: torch.Generator) -> Tensor:
    if like.is_floating_point():
        return torch.rand(like.shape, dtype=torch.float32, generator=generator).to(like)
    return torch.full_like(like, integer)
