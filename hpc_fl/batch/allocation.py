"""What a job asks of the cluster, and whether the cluster has it."""

import math
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, fields
from typing import Any

from hpc_fl.batch.defaults import ClusterDefaults
from hpc_fl.batch.slurm import Nodes, seconds
from hpc_fl.errors import ConfigError


@dataclass(frozen=True)
class AllocationRequest:
    """``time``: as sbatch takes it; None: the partition's default. ``partition``: None is the default one."""

    nodes: int = 1
    ntasks_per_node: int = 1
    cpus_per_task: int = 1
    gpus_per_node: int = 0
    time: str | None = None
    partition: str | None = None

    @property
    def ranks(self) -> int:
        """On all nodes."""
        return self.nodes * self.ntasks_per_node

    def __str__(self) -> str:
        return f"{self.ranks} rank{'s' * (self.ranks > 1)} on {self.nodes} node{'s' * (self.nodes > 1)}"

    def check(self, cluster: Sequence[Nodes]) -> None:
        """Raise ConfigError where no partition asked for has such nodes, or so much time. Whatever else may
        be wrong, Slurm says by itself.
        """
        known = {nodes.partition for nodes in cluster}
        asked = (
            self.partition.split(",") if self.partition else [n.partition for n in cluster if n.is_default]
        )
        if unknown := [name for name in asked if name not in known]:
            raise ConfigError(f"--partition: got {unknown[0]!r}, expected one of {', '.join(sorted(known))}")
        there = [nodes for nodes in cluster if nodes.partition in asked]
        cpus, enough = self.ntasks_per_node * self.cpus_per_task, Counter[str]()
        for nodes in there:
            if nodes.cpus >= cpus and nodes.gpus >= self.gpus_per_node:
                enough[nodes.partition] += nodes.count
        if there and max(enough.values(), default=0) < self.nodes:
            raise ConfigError(
                f"asked for {self.nodes} nodes with {cpus} CPUs and {self.gpus_per_node} GPUs each, but "
                f"there are {'; '.join(map(str, there))}: change --nodes, --ntasks-per-node, "
                "--cpus-per-task, --gpus-per-node or --partition"
            )
        self._check_time(there)

    def _check_time(self, there: Sequence[Nodes]) -> None:
        if self.time is None:
            return
        if (asked := seconds(self.time)) is None:
            raise ConfigError(f"--time: got {self.time!r}, expected e.g. 30 (minutes), 8:00:00 or 2-12:00:00")
        if there and all(asked > (seconds(nodes.limit) or math.inf) for nodes in there):
            # Slurm takes such a job, and lets it wait for ever.
            raise ConfigError(
                f"--time: got {self.time}, but partition {there[0].partition} allows {there[0].limit}; a run "
                "that needs more is requeued, and goes on by itself"
            )


def settle(
    site: ClusterDefaults, given: Iterable[tuple[str, bool | int | str | None]]
) -> tuple[AllocationRequest, ClusterDefaults]:
    """What the job asks for, and the site's defaults with the other options of sbatch.

    ``given``: long options of the command line, which come before the site's; of two alike the last counts,
    and None is none. Raises ConfigError.
    """
    options = {"partition": site.partition or False, **site.sbatch}
    options |= {key: value for key, value in given if value is not None}
    if "ntasks" in options:
        raise ConfigError("ntasks: ranks are asked for by node; give nodes and ntasks-per-node in its place")
    asked: dict[str, Any] = {}
    for field in fields(AllocationRequest):
        key = field.name.replace("_", "-")
        if (value := options.pop(key, False)) is False:
            continue
        if isinstance(field.default, int) and not str(value).isdecimal():
            raise ConfigError(f"{key}: got {value!r}, expected a whole number")
        asked[field.name] = int(value) if isinstance(field.default, int) else str(value)
    return AllocationRequest(**asked), site.model_copy(update={"sbatch": options})
