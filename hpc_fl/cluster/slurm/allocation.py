"""The resources that a job requests, and their validation against the cluster's partitions."""

import math
import os
import sys
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, fields, replace
from typing import Any, Final

from hpc_fl.cluster.slurm.commands import NodeGroup, parse_time_limit
from hpc_fl.cluster.slurm.defaults import ClusterDefaults
from hpc_fl.errors import ConfigError

Options = Mapping[str, bool | int | str]
"""Long options of sbatch. True stands for an option without a value, and False switches one off."""

_GPU_OPTIONS: Final = frozenset(("gpus", "gpus-per-node", "gpus-per-task", "gpus-per-socket"))
_ALTERNATIVES: Final = (
    _GPU_OPTIONS,
    {"mem", "mem-per-cpu", "mem-per-gpu"},
    {"cpus-per-task", "cpus-per-gpu"},
    {"exclusive", "oversubscribe"},
    {"requeue", "no-requeue"},
    {"core-spec", "thread-spec"},
    {"hint", "ntasks-per-core"},
    {"hint", "threads-per-core"},
    {"hint", "extra-node-info"},
)
"""Options that ask for the same thing in different ways. Slurm rejects most of them together."""


@dataclass(frozen=True)
class AllocationRequest:
    """The resources to request from sbatch. A `time` or `partition` of None uses Slurm's default."""

    nodes: int = 1
    ntasks_per_node: int = 1
    cpus_per_task: int = 1
    gpus_per_node: int = 0
    time: str | None = None
    partition: str | None = None

    @property
    def ranks(self) -> int:
        """The total number of ranks on all nodes."""
        return self.nodes * self.ntasks_per_node

    def __str__(self) -> str:
        rank_noun = "ranks" if self.ranks > 1 else "rank"
        node_noun = "nodes" if self.nodes > 1 else "node"
        return f"{self.ranks} {rank_noun} on {self.nodes} {node_noun}"

    def check(self, cluster: Sequence[NodeGroup]) -> None:
        """Raise ConfigError if no requested partition has enough suitable nodes or allows the time."""
        known = {nodes.partition for nodes in cluster}
        # A submit filter may choose any partition, and SBATCH_PARTITION overrides the script's.
        script_chooses = not os.environ.get("SBATCH_PARTITION")
        requested = self.partition.split(",") if self.partition and script_chooses else known
        if unknown := [name for name in requested if name not in known]:
            raise ConfigError(f"--partition: got {unknown[0]!r}, expected one of {', '.join(sorted(known))}")

        candidates = [nodes for nodes in cluster if nodes.partition in requested]
        cpus = self.ntasks_per_node * self.cpus_per_task
        suitable = Counter[str]()
        for nodes in candidates:
            if nodes.cpus >= cpus and nodes.gpus >= self.gpus_per_node:
                suitable[nodes.partition] += nodes.count
        if candidates and max(suitable.values(), default=0) < self.nodes:
            raise ConfigError(
                f"asked for {self.nodes} nodes with {cpus} CPUs and {self.gpus_per_node} GPUs each, but "
                f"there are {'; '.join(map(str, candidates))}: change --nodes, --ntasks-per-node, "
                "--cpus-per-task, --gpus-per-node or --partition"
            )
        self._check_time(candidates)

        # Without --partition, Slurm normally takes the default one. If only another would fit, just warn.
        default = next((nodes.partition for nodes in cluster if nodes.is_default), None)
        if default and script_chooses and not self.partition:
            try:
                replace(self, partition=default).check(cluster)
            except ConfigError as error:
                print(
                    f"hpc-fl submit: the job cannot start unless Slurm chooses another partition than "
                    f"{default}: {error}",
                    file=sys.stderr,
                )

    def _check_time(self, candidates: Sequence[NodeGroup]) -> None:
        if self.time is None:
            return
        if (requested_seconds := parse_time_limit(self.time)) is None:
            raise ConfigError(f"--time: got {self.time!r}, expected e.g. 30 (minutes), 8:00:00 or 2-12:00:00")
        if candidates and all(
            requested_seconds > (parse_time_limit(nodes.limit) or math.inf) for nodes in candidates
        ):
            # Slurm would accept such a job and leave it pending for ever.
            raise ConfigError(
                f"--time: got {self.time}, but partition {candidates[0].partition} allows "
                f"{candidates[0].limit}; a run that needs more is requeued and resumes automatically"
            )


def resolve_request(
    site: ClusterDefaults, given: Iterable[tuple[str, bool | int | str | None]], kept: Options | None = None
) -> tuple[AllocationRequest, ClusterDefaults]:
    """Merge command-line sbatch options into the cluster's defaults, and extract the resource request.

    Args:
        site: The cluster's defaults.
        given: (long option, value) pairs, which override the defaults. The last of a name wins, and a value
            of None is ignored.
        kept: The options of the job that is resumed. They override the defaults, and yield to ``given``.

    Returns:
        The request, and a copy of `site` whose `sbatch` holds the remaining options.

    Raises:
        ConfigError: If ``ntasks`` is given, or a count is not a whole number.
    """
    options = _overridden({"partition": site.partition or False, **site.sbatch}, kept or {})
    options = _overridden(options, {key: value for key, value in given if value is not None})
    if "ntasks" in options:
        raise ConfigError("ntasks: ranks are requested per node; give nodes and ntasks-per-node instead")
    # A type of GPU, as in a100:4, goes to sbatch as it is.
    typed_gpus = {key: options.pop(key) for key in ["gpus-per-node"] if ":" in str(options.get(key))}

    resources: dict[str, Any] = {}
    for field in fields(AllocationRequest):
        key = field.name.replace("_", "-")
        value = options.pop(key, False)
        if value is False:  # The option is absent, or switched off.
            continue
        if isinstance(field.default, int) and not str(value).isdecimal():
            with_type = ", or a type and a number as in a100:4" if key == "gpus-per-node" else ""
            raise ConfigError(f"{key}: got {value!r}, expected a whole number{with_type}")
        resources[field.name] = int(value) if isinstance(field.default, int) else str(value)
    return AllocationRequest(**resources), site.model_copy(update={"sbatch": options | typed_gpus})


def _overridden(earlier: Options, later: Options) -> dict[str, bool | int | str]:
    """Merge options. A later one also replaces the earlier ones that are alternatives to it."""
    asked = {key for key, value in later.items() if value is not False}
    if any(map(_is_gpu, str(later.get("gres")).split(","))):
        asked |= _GPU_OPTIONS
    replaced = {key for group in _ALTERNATIVES if group & asked for key in group}
    options = {key: value for key, value in earlier.items() if key not in replaced}
    if asked & _GPU_OPTIONS and (resources := options.get("gres")):
        options["gres"] = ",".join(name for name in str(resources).split(",") if not _is_gpu(name)) or False
    return options | dict(later)


def _is_gpu(resource: str) -> bool:
    """Return whether an entry of ``--gres``, such as gpu:a100:4, asks for GPUs."""
    return resource.partition(":")[0] == "gpu"
