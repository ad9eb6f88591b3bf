"""The resources that a job requests, and their validation against the cluster's partitions."""

import math
import os
import re
import sys
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, fields, replace
from typing import Any, Final

from hpc_fl.cluster.slurm.commands import NodeGroup, parse_time_limit
from hpc_fl.cluster.slurm.defaults import ClusterDefaults
from hpc_fl.cluster.slurm.option_names import NEED_VALUE, full_name, meanings
from hpc_fl.errors import ConfigError, few

Options = Mapping[str, bool | int | str]
"""Long options of sbatch. True stands for an option without a value, and False switches one off."""

_GPU_OPTIONS: Final = frozenset(("gpus", "gpus-per-node", "gpus-per-task", "gpus-per-socket"))
_ALTERNATIVES: Final = (
    _GPU_OPTIONS,
    {"mem", "mem-per-cpu", "mem-per-gpu"},
    {"cpus-per-task", "cpus-per-gpu"},
    {"ntasks-per-gpu", "ntasks-per-node"},
    {"ntasks-per-gpu", "gpus-per-task"},
    {"ntasks-per-gpu", "gpus-per-socket"},
    {"ntasks-per-gpu", "tres-per-task"},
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
        The request, and a copy of `site` whose `sbatch` holds the remaining options by their full names.
        Those that were removed or replaced are False.

    Raises:
        ConfigError: If ``ntasks`` is given, a value is missing, or a count is not a whole number.
    """
    defaults: dict[str, bool | int | str] = {"ntasks-per-node": 1, "cpus-per-task": 1}
    if site.partition:
        defaults["partition"] = site.partition
    of_site = _by_full_name(site.sbatch.items())
    options = _overridden(defaults, of_site)
    options = _overridden(options, kept or {})
    options = _overridden(options, _by_full_name(given))
    options |= {key: False for key in defaults | of_site if key not in options}
    if options.get("ntasks"):
        raise ConfigError("ntasks: ranks are requested per node; give nodes and ntasks-per-node instead")
    if str(options.get("gpus-per-node")) == "0":  # A cluster without GPUs would reject the option.
        options["gpus-per-node"] = False

    resources: dict[str, Any] = {}
    for field in fields(AllocationRequest):
        key = field.name.replace("_", "-")
        # A type of GPU, as in a100:4, goes to sbatch as it is.
        if options.get(key, False) is False or (key == "gpus-per-node" and ":" in str(options[key])):
            continue
        value = options.pop(key)
        if isinstance(field.default, int) and not str(value).isdecimal():
            with_type = ", or a type and a number as in a100:4" if key == "gpus-per-node" else ""
            raise ConfigError(f"{key}: got {value!r}, expected a whole number{with_type}")
        resources[field.name] = int(value) if isinstance(field.default, int) else str(value)
    request = AllocationRequest(**resources)
    site = site.model_copy(update={"sbatch": options})
    if options.get("ntasks-per-gpu"):
        request = replace(request, ntasks_per_node=_tasks_for_gpus(request, site))
    return request, site


def _by_full_name(options: Iterable[tuple[str, bool | int | str | None]]) -> dict[str, bool | int | str]:
    """Return the options that are not None, so that two spellings of one option override each other."""
    named = {full_name(key): value for key, value in options if value is not None}
    for key, value in named.items():
        if value is True and key in NEED_VALUE:  # sbatch would take the next option for the value.
            raise ConfigError(f"--sbatch {key}: needs a value; write {key}=VALUE, or {key}= to remove it")
        if value is False and len(names := meanings(key)) > 1:  # sbatch would never see this spelling.
            raise ConfigError(f"--sbatch {key}=: could mean {few(names)}; write the option's full name")
    return named


def _tasks_for_gpus(request: AllocationRequest, site: ClusterDefaults) -> int:
    """Return the tasks that ``--ntasks-per-gpu`` puts on each node."""
    per_gpu = str(site.sbatch["ntasks-per-gpu"])
    if not per_gpu.isdecimal():
        raise ConfigError(f"ntasks-per-gpu: got {per_gpu!r}, expected a whole number")
    if site.sbatch.get("ntasks-per-node") is not False:
        raise ConfigError("ntasks-per-gpu: Slurm does not take it with ntasks-per-node; remove one of them")
    if (gpus := gpu_count(site.sbatch.get("gpus"))) % max(1, request.nodes):
        raise ConfigError(
            f"ntasks-per-gpu: {gpus} GPUs give {request.nodes} nodes unequal numbers of ranks; ask for the "
            "GPUs with --gpus-per-node"
        )
    # If no option asks for GPUs, Slurm starts a task on each node and derives the GPUs from that.
    return int(per_gpu) * gpus_per_node(request, site) or 1


def gpus_per_node(request: AllocationRequest, site: ClusterDefaults) -> int:
    """Return the GPUs that the job asks for on each node, in any of sbatch's spellings."""
    resources = filter(_is_gpu, str(site.sbatch.get("gres")).split(","))
    # An entry without a number, such as gpu or gpu:a100, asks for one.
    counted = (entry if re.search(r":\d+$", entry) else f"{entry}:1" for entry in resources)
    return (
        request.gpus_per_node
        or gpu_count(site.sbatch.get("gpus-per-node"))
        or sum(map(gpu_count, counted))
        or gpu_count(site.sbatch.get("gpus")) // max(1, request.nodes)
    )


def gpu_count(value: object) -> int:
    """Return the GPUs in a value such as 4, "a100:4" or "a100:2,v100:2", or 0 if it has no number."""
    numbers = (entry.rpartition(":")[2] for entry in str(value).split(","))
    return sum(int(number) for number in numbers if number.isdecimal())


def _overridden(earlier: Options, later: Options) -> dict[str, bool | int | str]:
    """Merge options. A later one also replaces the earlier ones that are alternatives to it."""
    asked = {key for key, value in later.items() if value is not False}
    if any(map(_is_gpu, str(later.get("gres")).split(","))):
        asked.add("gpus-per-node")
    replaced = {key for group in _ALTERNATIVES if group & asked for key in group}
    if re.search(r"\bcpu[=:]", str(later.get("tres-per-task"))):
        replaced.add("cpus-per-task")
    options = {key: value for key, value in earlier.items() if key not in replaced}
    if asked & _GPU_OPTIONS and (resources := options.get("gres")):
        options["gres"] = ",".join(name for name in str(resources).split(",") if not _is_gpu(name)) or False
    return options | dict(later)


def _is_gpu(resource: str) -> bool:
    """Return whether an entry of ``--gres``, such as gpu:a100:4, asks for GPUs."""
    return resource.partition(":")[0] == "gpu"
