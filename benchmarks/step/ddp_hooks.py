"""The DDP subjects of ``benchmarks.step``: plain DDP, torch's communication hooks, and ``ddp.compress``."""

from collections.abc import Callable
from functools import partial
from typing import Any, Final, TypeAlias

from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
from torch.nn.parallel import DistributedDataParallel

from hpc_fl.compression import Codec, OneBit, TopK
from hpc_fl.ddp import compress

Wrapper: TypeAlias = Callable[[nn.Module], nn.Module]
DDP = "DDP"
POWERSGD = "DDP with PowerSGD 4"
DENSE = "ddp.compress dense"
_wrap: Final = partial(DistributedDataParallel, gradient_as_bucket_view=True)
"""DDP at its fastest setting, which saves every subject one copy of the gradients."""


def _with_hook(hook: Callable[..., Any], model: nn.Module) -> nn.Module:
    ddp = _wrap(model)
    # DDP accepts a function named bf16_compress_hook only with NCCL, although gloo sums bfloat16 too.
    ddp.register_comm_hook(None, lambda state, bucket: hook(state, bucket))  # noqa: PLW0108
    return ddp


def _with_powersgd(rank: int, model: nn.Module) -> nn.Module:
    # Use one bucket: over gloo, the hook's collectives for several buckets interleave and crash the job.
    ddp = _wrap(model, bucket_cap_mb=4096)
    state = powerSGD_hook.PowerSGDState(None, matrix_approximation_rank=rank, start_powerSGD_iter=2)
    ddp.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    return ddp


def _compressed(codec: Codec | None, model: nn.Module) -> nn.Module:
    ddp = _wrap(model)
    compress(ddp, codec)
    return ddp


BUILT_IN: Final[dict[str, Wrapper]] = {
    "DDP with fp16": partial(_with_hook, default_hooks.fp16_compress_hook),
    "DDP with bf16": partial(_with_hook, default_hooks.bf16_compress_hook),
    "DDP with PowerSGD 1": partial(_with_powersgd, 1),
    POWERSGD: partial(_with_powersgd, 4),
}
COMPRESSED: Final[dict[str, Wrapper]] = {
    "ddp.compress topk 1%": partial(_compressed, TopK(ratio=0.01)),
    "ddp.compress onebit": partial(_compressed, OneBit(block=256)),
}
WRAPPERS: Final[dict[str, Wrapper]] = {
    DDP: _wrap,
    **BUILT_IN,
    DENSE: partial(_compressed, None),
    **COMPRESSED,
}
"""The functions that wrap a model, by the subject's name."""
