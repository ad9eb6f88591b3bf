"""The replacement of FSDP2's allreduce between replicas. Every use of its private attributes is here."""

from __future__ import annotations

import warnings
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakSet

import torch
from torch import Tensor
from torch.futures import Future

from hpc_fl.ddp.hsdp.replica import ShardedReplica
from hpc_fl.errors import ModelError

if TYPE_CHECKING:
    from torch.distributed.fsdp import FSDPModule

_TAKEN: Final[WeakSet[FSDPModule]] = WeakSet()
"""The FSDP modules whose state has not been closed."""


class _Alone:
    """Replaces FSDP2's group of replicas, so that its allreduce does nothing.

    A real group of one rank would need a communicator, and NCCL's average is unreliable on such a group.
    """

    def size(self) -> int:
        return 1

    def allreduce(self, *_: object) -> Future[None]:
        done: Future[None] = Future()
        done.set_result(None)
        return done


class Takeover:
    """Checks that a model's allreduce can be replaced. :meth:`install` replaces it.

    Raises:
        ModelError: If the hook is in use, or this torch lacks the attributes that a 2-D mesh needs.
    """

    def __init__(self, replica: ShardedReplica) -> None:
        self._replica = replica
        if any(unit in _TAKEN for unit in replica.units):
            raise ModelError(
                "ddp.compress was already called on this module. Keep the state of the first call."
            )

        try:
            self._groups = {unit: _parameter_groups(unit, replica) for unit in replica.units}
        except AttributeError as error:
            if replica.mesh.ndim == 2:
                raise ModelError(
                    "ddp.compress: a 2-D mesh needs private attributes of FSDP2 that torch "
                    f"{torch.__version__} lacks ({error}). Shard the model on the 1-D mesh inside each "
                    "node, and pass the group across the nodes as replicas=."
                ) from error
            self._groups = {unit: [] for unit in replica.units}
            warnings.warn(
                f"ddp.compress: torch {torch.__version__} does not reveal a gradient divide factor, so the "
                "replicas are averaged. If you set one, it must cover only the ranks of one replica.",
                RuntimeWarning,
                stacklevel=3,
            )

    def install(self, callback: Callable[[FSDPModule, Tensor], None]) -> None:
        """Call ``callback`` with a module and its reduce-scattered gradients, in place of the allreduce."""
        for unit, groups in self._groups.items():
            unit.set_all_reduce_hook(_AllReduceHook(unit, groups, self._replica.group.size(), callback))
            if self._replica.mesh.ndim == 2:
                for group in groups:
                    group.mesh_info.replicate_process_group = _Alone()
            _TAKEN.add(unit)

    def release(self) -> None:
        """Let another call of compress take the model over. The allreduce stays off."""
        for unit in self._groups:
            _TAKEN.discard(unit)
        self._groups = {}


class _AllReduceHook:
    """Scales a module's gradients so that their mean over the replicas is what HSDP would have computed."""

    def __init__(
        self,
        unit: FSDPModule,
        groups: list[Any],
        replicas: int,
        callback: Callable[[FSDPModule, Tensor], None],
    ) -> None:
        self._unit = unit
        self._groups = groups
        self._replicas = replicas
        self._callback = callback

    def __call__(self, gradients: Tensor) -> None:
        if gradients.is_cuda:  # On a 1-D mesh, FSDP2 may free them while this stream still reads them.
            gradients.record_stream(torch.cuda.current_stream(gradients.device))
        if any(group.gradient_divide_factor is not None for group in self._groups):
            gradients.mul_(self._replicas)  # With a divide factor, HSDP sums the replicas.
        self._callback(self._unit, gradients)


def _parameter_groups(unit: Any, replica: ShardedReplica) -> list[Any]:
    """Return FSDP2's parameter groups of a module. Raise AttributeError if this torch's are different."""
    state = unit._get_fsdp_state()
    listed = state._fsdp_param_groups if hasattr(state, "_fsdp_param_groups") else [state._fsdp_param_group]
    groups = [group for group in listed if group is not None]
    for group in groups:
        _ = group.gradient_divide_factor  # This raises AttributeError now, and not in a backward pass.
        if not isinstance(group._all_reduce_hook, _AllReduceHook | None):
            raise ModelError(
                "ddp.compress: the model already has an all-reduce hook, and FSDP2 allows only one. Remove "
                "set_all_reduce_hook."
            )
        if replica.mesh.ndim == 2:
            used = group._all_reduce_process_group
            is_replaceable = used is group.mesh_info.replicate_process_group
            # A parameter may report an earlier, equal mesh from DTensor's cache, which has other groups.
            place = replica.group.rank(), replica.group.size()
            if not is_replaceable or not (isinstance(used, _Alone) or (used.rank(), used.size()) == place):
                raise AttributeError("its allreduce does not use the group of the mesh's first dimension")
    return groups
