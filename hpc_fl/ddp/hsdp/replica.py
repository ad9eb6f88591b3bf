"""A view of a model that FSDP2 has sharded: its mesh, its parameters and their buckets."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from typing import TYPE_CHECKING, Any, Final, TypeAlias

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

from hpc_fl.ddp.replica import Layout
from hpc_fl.errors import ModelError, few
from hpc_fl.optimizers.buckets.bucketing import split_by_size
from hpc_fl.optimizers.dtensors import fsdp_units, is_dtensor, local_part

if TYPE_CHECKING:
    from torch.distributed.device_mesh import DeviceMesh
    from torch.distributed.fsdp import FSDPModule

Replicas: TypeAlias = "dist.ProcessGroup | DeviceMesh | None"
"""The ranks that hold the same shard of a model on a 1-D mesh."""
_LEAST_BYTES: Final = 256 << 10
"""An FSDP module with less on a rank shares a bucket with the next, because each bucket costs messages."""


class ShardedReplica:
    """This rank's shard of one replica. Creating it reshards the model, and changes nothing else.

    Args:
        model: A module to which, or to whose submodules, ``fully_shard`` was applied.
        replicas: The group of replicas, if the model's mesh has one dimension.

    Attributes:
        names: The name of each parameter whose gradient is exchanged.
        units: The FSDP modules, each before its submodules, with the parameters that belong to it.
        roots: The FSDP modules that no other one contains.
        mesh: The mesh of all sharded parameters.
        group: The ranks that hold this shard, one in each replica.
        shards: The ranks of this replica.

    Raises:
        ModelError: If the model has one replica, or is split in another way than by FSDP2 on one mesh.
    """

    has_joined = False
    counts_joined_ranks = True
    remedy = "Close the state, and call compress again."

    def __init__(self, model: nn.Module, replicas: Replicas) -> None:
        self.units: dict[FSDPModule, list[nn.Parameter]] = {unit: [] for unit in fsdp_units(model)}
        for unit in self.units:
            unit.reshard()  # After a forward pass without a backward pass, a root holds whole parameters.

        self._sharded: dict[Any, str] = {
            parameter: name.replace("_orig_mod.", "").replace("_checkpoint_wrapped_module.", "")
            for name, parameter in model.named_parameters()
            if is_dtensor(parameter)  # FSDP2 leaves the other parameters to the script.
        }
        self.names: dict[nn.Parameter, str] = {
            param: name for param, name in self._sharded.items() if param.requires_grad
        }
        self.mesh = _common_mesh(self._sharded)
        self.group = _replica_group(self.mesh, replicas)
        self.shards = self.mesh.get_group(self.mesh.ndim - 1)
        self.roots: list[nn.Module] = []
        self._assign(model, None, set(self._sharded))

        if not self.names:
            raise ModelError("ddp.compress: all sharded parameters are frozen, so no gradients are sent.")
        if empty := [name for param, name in self._sharded.items() if local_part(param).is_meta]:
            raise ModelError(
                f"ddp.compress: {few(empty)} is on the meta device. Call compress after to_empty() or after "
                "loading the weights."
            )

    def _assign(self, module: Any, unit: FSDPModule | None, unassigned: set[nn.Parameter]) -> None:
        """Give each parameter under ``module`` to the innermost FSDP module around its first use."""
        if module in self.units:
            if unit is None:
                self.roots.append(module)
            unit = module
        for parameter in filter(unassigned.__contains__, module.parameters(recurse=False)):
            if unit is None:
                raise ModelError(
                    f"ddp.compress: {self._sharded[parameter]} is a DTensor outside all FSDP modules. Apply "
                    "fully_shard to the whole model, and pass that model."
                )
            unassigned.remove(parameter)
            self.units[unit].append(parameter)
        for child in module.children():
            self._assign(child, unit, unassigned)

    def follow(self, also: Collection[str] = ()) -> bool:
        """Add unfrozen parameters and those named in ``also`` to :attr:`names`. Return whether any is new."""
        before = len(self.names)
        if before < len(self._sharded):
            self.names |= {
                param: name for param, name in self._sharded.items() if param.requires_grad or name in also
            }
        return len(self.names) > before

    def on_gradient(
        self, callback: Callable[[nn.Parameter], object], before: Callable[[Tensor], None] | None = None
    ) -> list[RemovableHandle]:
        """Call ``callback`` after each write to a parameter's gradient, also once the parameter is unfrozen.

        ``before`` precedes those writes that autograd makes itself, instead of FSDP2.
        """
        handles = []
        for parameter in filter(torch.is_floating_point, self._sharded):
            trainable = parameter.requires_grad
            hooked: Any = parameter.requires_grad_()  # torch refuses to hook a frozen tensor.
            handles.append(hooked.register_post_accumulate_grad_hook(callback))
            if before:
                handles.append(hooked.register_hook(before))
            parameter.requires_grad_(trainable)
        return handles

    def shapes(self) -> dict[str, list[object]]:
        """Return the shape of each parameter's local shard, by name."""
        return {name: list(local_part(parameter).shape) for parameter, name in self.names.items()}

    def final_layout(self, order: Sequence[nn.Parameter] = ()) -> Layout:
        """Return a bucket for each FSDP module, the last module first. The layout needs no ``order``."""
        parts = [[param for param in parameters if param in self.names] for parameters in self.units.values()]
        least = _LEAST_BYTES * self.shards.size()  # A DTensor's size is that of all its shards.
        return split_by_size([part for part in reversed(parts) if part], first=least, most=least)


def _common_mesh(names: dict[Any, str]) -> DeviceMesh:
    """Return the mesh of the parameters. Raise ModelError unless FSDP2 alone has split them, on one mesh."""
    if not names:
        raise ModelError(
            "ddp.compress: the FSDP modules have no sharded parameter, so no gradients are sent."
        )
    first = next(iter(names))
    mesh: DeviceMesh = first.device_mesh
    for parameter, name in names.items():
        *outer, inner = parameter.placements
        if parameter.device_mesh != mesh:
            fault = f"{name} is on {parameter.device_mesh}, but {names[first]} is on {mesh}"
        elif len(outer) > 1 or not inner.is_shard() or not all(placed.is_replicate() for placed in outer):
            fault = f"{name} has the placements {parameter.placements}"
        else:
            continue
        raise ModelError(
            f"ddp.compress: {fault}. Tensor parallelism and experts on another mesh are not supported. Apply "
            "only fully_shard, with one mesh of replicas x shards for all modules."
        )
    return mesh


def _replica_group(mesh: DeviceMesh, replicas: Replicas) -> dist.ProcessGroup:
    """Return the group of the ranks that hold the same shard. Raise ModelError if there is no second one."""
    group: object = replicas
    if mesh.ndim == 2:
        if replicas is not None:
            raise ModelError("ddp.compress: the model's 2-D mesh already has replicas. Leave replicas= out.")
        group = mesh.get_group(0)
    elif isinstance(replicas, type(mesh)) and replicas.ndim == 1:
        group = replicas.get_group()

    if group is not None and not isinstance(group, dist.ProcessGroup):
        raise ModelError(
            f"ddp.compress: replicas is {replicas!r:.80}, expected a process group or a 1-D mesh of the "
            "ranks that hold this rank's shard, such as mesh['replicate']."
        )
    if group is None or group.size() == 1:
        raise ModelError(
            f"ddp.compress: the model has one replica, on a mesh of shape {tuple(mesh.shape)}, and only the "
            "exchange between replicas is compressed. Pass fully_shard a 2-D mesh of nodes x ranks per node, "
            "or shard inside each node and pass the group across the nodes as replicas=."
        )
    return group
