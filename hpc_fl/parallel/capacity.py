"""Find out how much memory a rank can still allocate, and reject a run that needs more."""

from __future__ import annotations

import logging
import os
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from hashlib import sha256
from math import inf
from pathlib import Path
from typing import Final, NamedTuple

import torch
from torch import nn
from torch.nn.parameter import is_lazy

from hpc_fl.comm.control import allgather_json
from hpc_fl.comm.transport import Transport
from hpc_fl.core.memory_limit import address_space_left
from hpc_fl.core.slots import named_tensors
from hpc_fl.core.telemetry.run_warnings import recorded
from hpc_fl.core.telemetry.units import format_bytes
from hpc_fl.errors import ModelError
from hpc_fl.models.deferred import DeferredTensor, host_bytes, resident_bytes

_PROC: Final = Path("/proc")
_CGROUPS: Final = Path("/sys/fs/cgroup")
_NUMA_NODES: Final = Path("/sys/devices/system/node")
_CGROUP_POOL: Final = "the host's memory cgroup"


class Pool(NamedTuple):
    """Memory that ranks may share: a GPU, a host or a control group. Equal pools have equal keys."""

    key: str
    name: str
    free: int


class Demand(NamedTuple):
    """A rank's peak bytes on a device: a lower bound, an estimate, and the part that is allocated already."""

    least: int
    expected: int
    allocated: int = 0


def allocated_on(module: nn.Module, device: torch.device) -> int:
    """Return the bytes that the module's tensors occupy on ``device`` now."""
    tensors = named_tensors(module).values()
    real = (
        tensor for tensor in tensors if tensor.device == device and not isinstance(tensor, DeferredTensor)
    )
    behind_deferred = host_bytes(module) if device.type == "cpu" else resident_bytes(module, device)
    return sum(tensor.numel() * tensor.element_size() for tensor in real) + behind_deferred


def pools_of(device: torch.device) -> list[Pool]:
    """Return every known limit on allocations on ``device``. Caches and swap space count as free."""
    host = read_counters(_PROC / "meminfo")
    if device.type == "cuda":
        properties = torch.cuda.get_device_properties(device)
        cached = torch.cuda.memory_reserved(device) - torch.cuda.memory_allocated(device)
        # AMD's APUs are integrated too, but get a fixed part of the memory, which only HIP knows.
        shares_host_memory = properties.is_integrated and torch.version.hip is None
        if shares_host_memory and "MemAvailable" in host:  # CUDA would count the file cache as used.
            return [Pool(_key("host"), f"the host and {device}", host["MemAvailable"] + cached)]
        return [Pool(_key(properties.uuid), str(device), torch.cuda.mem_get_info(device)[0] + cached)]
    if "MemAvailable" not in host:
        return []
    swap = host.get("SwapFree", 0)
    available = max(0, host["MemAvailable"] - _available_on_gpu_nodes())
    return [Pool(_key("host"), "the host", available + swap), *_control_groups(swap)]


def _available_on_gpu_nodes() -> int:
    """Return the part of MemAvailable that is GPU memory.

    Grace Hopper shows that as NUMA nodes without processors. Without NVIDIA's driver, such a node is host
    memory, as that of a Xeon Max is.
    """
    if not (_PROC / "driver/nvidia").exists():
        return 0
    available = 0
    for node in _NUMA_NODES.glob("node[0-9]*"):
        if not _read(node / "cpulist"):
            counters = read_counters(node / "meminfo", skipped_words=2)  # A line begins with "Node 4".
            available += sum(counters.get(name, 0) for name in ("MemFree", "Active(file)", "Inactive(file)"))
    return available


def free_bytes(device: torch.device) -> float:
    """Return the bytes that this process can still allocate on ``device``; infinity if that is unknown."""
    return min((pool.free for pool in pools_of(device)), default=inf)


def spare_host_bytes(local_ranks: int) -> float:
    """Return the host memory that stays free when each of the host's ranks returns to this one's peak."""
    status = read_counters(_PROC / "self/status")
    below_peak = status.get("VmHWM", 0) - status.get("VmRSS", 0)
    spare = free_bytes(torch.device("cpu")) - local_ranks * below_peak
    if (left := address_space_left()) is not None:
        spare = min(spare, left - below_peak)
    return spare


def fair_shares(devices: Sequence[torch.device], world: Transport) -> list[float]:
    """Divide each pool's free bytes evenly among all ranks' ``devices``. Every rank must call this."""
    pools = [pools_of(device) for device in devices]
    keys = allgather_json(world, [pool.key for limits in pools for pool in limits])
    users = Counter(key for rank_keys in keys for key in rank_keys)
    return [min((pool.free / users[pool.key] for pool in limits), default=inf) for limits in pools]


def with_host_demand(
    demands: Mapping[torch.device, Demand], nbytes: float, likely: float = 0
) -> Mapping[torch.device, Demand]:
    """Return the ``demands`` with more host memory: ``nbytes`` for certain, and ``likely`` as an estimate."""
    if not (nbytes or likely):
        return demands
    host = torch.device("cpu")
    least, expected, allocated = demands.get(host, Demand(0, 0))
    return {**demands, host: Demand(least + round(nbytes), expected + round(nbytes + likely), allocated)}


def require_fit(demands: Mapping[torch.device, Demand], weights: float, world: Transport) -> None:
    """Check the demands of all ranks against the memory that they share. Every rank must call this.

    Only the lower bounds can reject a run. Estimates that exceed a pool are logged as a warning.

    Args:
        demands: This rank's demand on each of its devices.
        weights: The bytes of the whole model, for the message.
        world: All ranks of the run.

    Raises:
        ModelError: On every rank, if the demands on any pool exceed it.
    """
    local_demands = [(pool, demand) for device, demand in demands.items() for pool in pools_of(device)]
    if (left := address_space_left()) is not None:
        address_space = Pool(f"rank {world.rank}", "the address space (ulimit -v)", left)
        local_demands += [
            (address_space, demand) for device, demand in demands.items() if device.type == "cpu"
        ]

    # Group the demands of all ranks by their pool's key. JSON has turned the named tuples into lists.
    users: dict[str, list[tuple[int, Pool, Demand]]] = {}
    for rank, rank_demands in enumerate(allgather_json(world, local_demands)):
        for pool, demand in rank_demands:
            users.setdefault(pool[0], []).append((rank, Pool(*pool), Demand(*demand)))

    for sharing in users.values():
        ranks, pools, wanted = zip(*sharing, strict=True)
        needed = sum(demand.least for demand in wanted)
        # A demand includes what is allocated already, so those bytes count as available too.
        available = max(pool.free for pool in pools) + sum(demand.allocated for demand in wanted)
        expected = sum(demand.expected for demand in wanted)

        where = pools[0].name
        if world.size > 1:
            where += f" of rank {ranks[0]}"
        if len(set(ranks)) > 1:
            where += f" (shared by {len(set(ranks))} ranks)"
        sizes = (
            f"its weights take {format_bytes(weights)}, and training needs about {format_bytes(expected)} "
            f"(at least {format_bytes(needed)}) on {where}, where {format_bytes(available)} are available. "
            "Split the model over more devices or hosts (parallel.stages, parallel.shards, "
            "parallel.party_ranks), or reduce what hpc-fl plan lists, such as the state that a rank keeps "
            "for each of its parties under gossip or a codec."
        )
        if pools[0].name == _CGROUP_POOL:
            sizes += " In a Slurm job, ask for more host memory with sbatch's --mem."
        if needed > available:
            raise ModelError(f"the model does not fit: {sizes}")
        if expected > available and world.rank == ranks[0]:
            logging.getLogger(__name__).warning(recorded(f"the model may not fit: {sizes}"))


def read_counters(path: Path, skipped_words: int = 0) -> dict[str, int]:
    """Parse lines such as "MemAvailable: 12 kB" or "file 4096" into bytes. A missing file has none."""
    lines = (line.split()[skipped_words:] for line in _read(path).splitlines())
    return {
        words[0].rstrip(":"): int(words[1]) * (1024 if words[-1] == "kB" else 1)
        for words in lines
        if len(words) > 1 and words[1].isdigit()
    }


def _control_groups(swap: int) -> Iterator[Pool]:
    """Yield the limits of this process's control group and of its ancestors, for cgroup v1 and v2."""
    for line in _read(_PROC / "self/cgroup").splitlines():
        # A line is "id:controllers:path". Under cgroup v2 it names no controllers.
        _, controllers, path = line.split(":", 2)
        if controllers and "memory" not in controllers.split(","):
            continue
        cgroup = Path(path.lstrip("/"))
        for folder in (_CGROUPS / controllers / group for group in (cgroup, *cgroup.parents)):
            if controllers:  # cgroup v1
                memory = _headroom(folder, "limit_in_bytes", "usage_in_bytes")
                free = min(memory + swap, _headroom(folder, "memsw.limit_in_bytes", "memsw.usage_in_bytes"))
            else:
                memory = _headroom(folder, "max", "current")
                free = memory + min(swap, _headroom(folder, "swap.max", "swap.current"))
            if free < inf:
                # The usage includes caches that the kernel can reclaim, so these count as free.
                stat = read_counters(folder / "memory.stat")
                prefix = "total_" if controllers else ""
                free += sum(
                    stat.get(prefix + k, 0) for k in ("active_file", "inactive_file", "slab_reclaimable")
                )
                yield Pool(_key(folder.stat().st_ino), _CGROUP_POOL, max(0, int(free)))


def _headroom(folder: Path, limit: str, usage: str) -> float:
    """Return the difference of a control group's files ``limit`` and ``usage``; infinity without a limit."""
    allowed, used = (_read(folder / f"memory.{name}") for name in (limit, usage))
    return int(allowed) - int(used or 0) if allowed.isdigit() else inf


def _key(name: object) -> str:
    """Identify a pool of this machine without revealing the machine to other sites."""
    machine = _read(_PROC / "sys/kernel/random/boot_id"), os.uname().nodename
    return sha256(f"{machine} {name}".encode()).hexdigest()[:16]


def _read(path: Path) -> str:
    try:
        return path.read_text().strip()
    except OSError:
        return ""


def planning_device(module: nn.Module, device: torch.device, is_sharded: bool) -> torch.device:
    """Return where to check and trace the unsplit module before it is split over ``device`` and others.

    That is the CPU if tensor parallelism is to divide a tensor that, with its gradient, takes more than half
    of the model or of the device's free memory.
    """
    tensors = named_tensors(module).values()
    if not is_sharded or any(map(is_lazy, tensors)):
        return device
    sizes = [
        tensor.numel() * tensor.element_size() * (2 if tensor.requires_grad else 1) for tensor in tensors
    ]
    return torch.device("cpu") if 2 * max(sizes, default=0) > min(sum(sizes), free_bytes(device)) else device


def host_memory_warning(reason: str) -> str:
    """Return the warning for a model factory that could not be built layer by layer."""
    return (
        f"the model could not be built layer by layer ({reason}), so each rank built all of it in host "
        "memory before splitting it"
    )
