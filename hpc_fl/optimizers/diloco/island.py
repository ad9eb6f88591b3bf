"""An island: the ranks that train one model together with DDP or FSDP2, found from the model itself."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from math import prod
from typing import TYPE_CHECKING

import torch
from torch import Tensor, nn
from torch import distributed as dist
from torch.nn.parallel import DistributedDataParallel

from hpc_fl.comm.group.transport import translated
from hpc_fl.errors import ModelError
from hpc_fl.optimizers.diloco.words import DILOCO, Words
from hpc_fl.optimizers.dtensors import is_dtensor

if TYPE_CHECKING:
    from torch.distributed.tensor import DTensor


@dataclass(frozen=True)
class Island:
    """The process groups of one island. Without groups, this rank is an island of its own.

    Every rank of the island must call the methods, which communicate inside the island only. They raise
    TransportError if a rank has died or a group's timeout has passed.

    Attributes:
        replica_groups: The groups whose ranks hold the same values: DDP's, or HSDP's replicate dimension.
        shard_groups: The groups whose ranks hold different shards.
        device: The device on which the groups communicate.
        words: The wording of errors.
    """

    replica_groups: Sequence[dist.ProcessGroup] = ()
    shard_groups: Sequence[dist.ProcessGroup] = ()
    device: torch.device = field(default_factory=lambda: torch.device("cpu"))
    words: Words = DILOCO

    @property
    def shard(self) -> int:
        """The number of the shard that this rank holds."""
        number = 0
        for group in self.shard_groups:
            number = number * group.size() + group.rank()
        return number

    @property
    def leads(self) -> bool:
        """Whether this rank is the first replica of its shard, which exchanges it with other islands."""
        return not any(group.rank() for group in self.replica_groups)

    @property
    def first(self) -> bool:
        """Whether this rank is the first replica of the first shard."""
        return self.leads and not self.shard

    def max(self, *numbers: int) -> list[int]:
        """Return the elementwise maximum of the ranks' int64 ``numbers``."""
        maxima: list[int] = self._reduce(torch.tensor(numbers), dist.ReduceOp.MAX, self._groups).tolist()
        return maxima

    def sum_(self, values: Tensor) -> None:
        """Overwrite ``values`` with the sum over the ranks."""
        values.copy_(self._reduce(values, dist.ReduceOp.SUM, self._groups))

    def replicas_differ(self, parts: Iterable[Tensor]) -> bool:
        """Return whether the replicas differ in the values of their ``parts``, by sending only a checksum.

        Replicas are normally identical. They differ under ``no_sync`` or post-local SGD.
        """
        if not self.replica_groups:
            return False
        # The checksum adds up the floats' bits as integers.
        sums = [part.float().view(torch.int32).sum(dtype=torch.int32) for part in parts]
        # The sum wraps, so the order of its terms does not matter.
        total = torch.stack(sums).sum(dtype=torch.int32).long() if sums else torch.tensor(0)
        # The bounds are the maximum and the negated minimum, which cancel if all totals are equal.
        bounds = self._reduce(torch.stack([total, -total]), dist.ReduceOp.MAX, self.replica_groups)
        return bool(bounds.sum())

    def replica_mean(self, values: Tensor) -> Tensor:
        """Return the mean of the replicas' float32 ``values``. It may overwrite ``values``."""
        if not self.replicas_differ([values]):
            return values
        replicas = prod(group.size() for group in self.replica_groups)
        return self._reduce(values, dist.ReduceOp.SUM, self.replica_groups).to(values.device).div_(replicas)

    def all_finite(self, values: Tensor) -> bool:
        """Return whether the ``values`` of all ranks are finite. Their sizes may differ."""
        finite = bool(values.sum().isfinite() or values.isfinite().all())  # a sum is faster, but can overflow
        return not self.max(int(not finite))[0]

    def from_leader(self, values: Tensor) -> Tensor:
        """Return the ``values`` of the first replica of this rank's shard. It may overwrite ``values``."""
        return self._broadcast(values, self.replica_groups)

    def from_first(self, values: Tensor) -> Tensor:
        """Return the ``values`` of the island's first rank. It may overwrite ``values``."""
        return self._broadcast(values, self._groups)

    @property
    def _groups(self) -> Sequence[dist.ProcessGroup]:
        return (*self.replica_groups, *self.shard_groups)

    def _reduce(
        self, values: Tensor, op: dist.ReduceOp.RedOpType, groups: Sequence[dist.ProcessGroup]
    ) -> Tensor:
        for group in groups:
            values = values.to(self.device)
            with _transport_errors("allreduce", self.words):
                dist.all_reduce(values, op, group)
        return values

    def _broadcast(self, values: Tensor, groups: Sequence[dist.ProcessGroup]) -> Tensor:
        original_device = values.device
        if values.numel():
            for group in groups:
                values = values.to(self.device)
                with _transport_errors("broadcast", self.words):
                    dist.broadcast(values, group=group, group_src=0)
        return values.to(original_device)


@contextmanager
def _transport_errors(collective: str, words: Words) -> Iterator[None]:
    try:
        yield
    except RuntimeError as error:
        raise translated(f"{words.name}: {collective} inside the {words.island}", error) from error


def island_of(module: nn.Module, names: Collection[str], words: Words = DILOCO) -> Island:
    """Return the island that trains the named parameters of a module. FSDP2's must be sharded now.

    Raises:
        ModelError: If these parameters are not all distributed over the same ranks in the same way.
    """
    ddp_islands = {
        id(parameter): Island([layer.process_group], device=layer.device)
        for layer in module.modules()
        if isinstance(layer, DistributedDataParallel)
        for name, parameter in layer.module.named_parameters()
        if name not in layer.parameters_to_ignore
    }

    # A parameter is distributed by FSDP2 or by DDP, or else it is local to this rank.
    named_islands: list[tuple[str, Island]] = []
    for name, parameter in module.named_parameters():
        if name not in names:
            continue
        if is_dtensor(parameter):
            named_islands.append((name, _island_of_mesh(parameter)))
        else:
            named_islands.append((name, ddp_islands.get(id(parameter), Island())))

    # Different group objects are fine if they hold the same ranks.
    (first_name, island), *others = named_islands
    for name, other in others:
        if other != island and _ranks(other) != _ranks(island):
            raise ModelError(
                f"{words.name}: the parameter {first_name} is {_describe(island)}, but {name} is "
                f"{_describe(other)}. Apply DDP or fully_shard to the whole model with one group or mesh, or "
                "freeze the parameters that it leaves out."
            )
    return replace(island, words=words)


def _island_of_mesh(parameter: DTensor) -> Island:
    mesh = parameter.device_mesh
    dimensions = [(mesh.get_group(dim), placed) for dim, placed in enumerate(parameter.placements)]
    return Island(
        [group for group, placed in dimensions if placed.is_replicate()],
        [group for group, placed in dimensions if not placed.is_replicate()],
        torch.device(mesh.device_type),
    )


def _ranks(island: Island) -> list[list[list[int]]]:
    """Return the global ranks of the replica groups, and those of the shard groups."""
    kinds = island.replica_groups, island.shard_groups
    return [[dist.get_process_group_ranks(group) for group in groups if group.size() > 1] for groups in kinds]


def _describe(island: Island) -> str:
    kinds = zip(("replicated", "sharded"), _ranks(island), strict=True)
    parts = [f"{kind} over ranks {ranks}" for kind, groups in kinds for ranks in groups]
    return " and ".join(parts) or "local to this rank"
