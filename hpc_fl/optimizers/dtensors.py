"""The recognition of sharded tensors and modules, without importing torch's packages for them."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, TypeGuard

from torch import Tensor, nn

from hpc_fl.errors import ModelError

if TYPE_CHECKING:
    from torch.distributed.fsdp import FSDPModule
    from torch.distributed.tensor import DTensor


def is_dtensor(tensor: Tensor) -> TypeGuard[DTensor]:
    """Return whether ``tensor`` is a DTensor, without the second that importing the class takes."""
    package = sys.modules.get("torch.distributed.tensor")
    return package is not None and isinstance(tensor, package.DTensor)


def local_part(tensor: Tensor) -> Tensor:
    """Return this rank's part of a tensor, detached."""
    return (tensor.to_local() if is_dtensor(tensor) else tensor).detach()


def fsdp_units(module: nn.Module) -> list[FSDPModule]:
    """Return the submodules to which ``fully_shard`` was applied, each before its own submodules.

    Raises:
        ModelError: If the module uses FSDP1, whose flat parameters do not say which shard they are.
    """
    package = sys.modules.get("torch.distributed.fsdp")
    if package is None:
        return []
    if any(isinstance(layer, package.FullyShardedDataParallel) for layer in module.modules()):
        raise ModelError("FullyShardedDataParallel (FSDP1) is not supported. Use fully_shard (FSDP2).")
    return [layer for layer in module.modules() if isinstance(layer, package.FSDPModule)]
