"""The recognition of sharded tensors and modules, without importing torch's packages for them."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, TypeGuard, cast

from torch import Tensor, nn

from hpc_fl.errors import ModelError

if TYPE_CHECKING:
    from torch.distributed.fsdp import FSDPModule
    from torch.distributed.tensor import DTensor


def is_dtensor(tensor: Tensor) -> TypeGuard[DTensor]:
    """Return whether ``tensor`` is a DTensor, without the second that importing the class takes."""
    # A package that another thread is still importing lacks its classes, and nothing is an instance of ().
    return isinstance(tensor, getattr(sys.modules.get("torch.distributed.tensor"), "DTensor", ()))


def local_part(tensor: Tensor) -> Tensor:
    """Return this rank's part of a tensor, detached."""
    return (tensor.to_local() if is_dtensor(tensor) else tensor).detach()


def fsdp_units(module: nn.Module) -> list[FSDPModule]:
    """Return the submodules to which ``fully_shard`` was applied, each before its own submodules.

    Raises:
        ModelError: If the module uses FSDP1, whose flat parameters do not say which shard they are.
    """
    package = sys.modules.get("torch.distributed.fsdp")
    fsdp1 = getattr(package, "FullyShardedDataParallel", ())
    fsdp2 = getattr(package, "FSDPModule", ())
    if any(isinstance(layer, fsdp1) for layer in module.modules()):
        raise ModelError("FullyShardedDataParallel (FSDP1) is not supported. Use fully_shard (FSDP2).")
    return [cast("FSDPModule", layer) for layer in module.modules() if isinstance(layer, fsdp2)]
