"""The mesh of parties and their ranks, under any launcher."""

import json
import os
import socket
import warnings
from datetime import timedelta
from itertools import count
from typing import Any, Final, cast
from weakref import WeakSet

import torch
from torch import distributed as dist
from torch._C._distributed_c10d import HashStore, Store, TCPStore
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.rendezvous import rendezvous

from hpc_fl.comm import runtime
from hpc_fl.comm.control import broadcast_bytes
from hpc_fl.comm.group.departure import PARTY_GROUPS, announce_departure
from hpc_fl.comm.launch.liveness import format_ranks
from hpc_fl.comm.launchers import as_srun_tasks, device_rank, sized_launch
from hpc_fl.comm.process_group import uses_nccl
from hpc_fl.comm.torch import addresses
from hpc_fl.comm.torch.rendezvous import START_WITHIN, serve_store
from hpc_fl.errors import ConfigError

_GPU_BACKEND: Final = "cpu:gloo,cuda:nccl"
"""With gloo beside NCCL, offloading needs no GPU memory."""
_GLOO_COSTS: Final = (
    "It copies through host memory, and crashes in DTensor.full_tensor() if a party has several ranks."
)
_comparisons: Final = count()
"""Numbers this process's comparisons of GPUs, because a store keeps the keys of earlier ones."""
_started_for_gpus: Final[WeakSet[dist.ProcessGroup]] = WeakSet()
"""The default groups whose backend party_mesh has chosen. A later call does not blame the script for them."""


def party_mesh(
    ranks_per_party: int | None = None, *, device: str | None = None, timeout: timedelta = timedelta(hours=6)
) -> DeviceMesh:
    """Return a mesh with the dimensions "across" and "inside" the parties. Every rank must call this.

    Unless torch.distributed is initialised, this starts it under mpirun, srun or torchrun, and selects each
    rank's GPU. A script needs no address or port. ``mesh["across"].get_local_rank()`` is the party's number.
    If any ranks share a GPU, which NCCL refuses, the groups use gloo and rank 0 warns. They also use gloo if
    the script has started torch.distributed without NCCL.

    Args:
        ranks_per_party: The size of a party, which may span nodes. None makes each node one party.
        device: "cuda" or "cpu". None takes the GPUs if there are any.
        timeout: The longest wait of a party for the slowest one at the end of a round.

    Raises:
        ConfigError: If the ranks do not divide into parties of equal size, or if they share a GPU and
            torch.distributed was initialised with NCCL alone.
    """
    device = device or ("cuda" if torch.cuda.is_available() else "cpu")
    if not dist.is_initialized():
        start_distributed(timeout, on_gpus=device == "cuda")
        if device == "cuda":
            _started_for_gpus.add(dist.distributed_c10d._get_default_group())
    elif device == "cuda" and dist.group.WORLD not in _started_for_gpus:
        _check_script_group()
    world = dist.distributed_c10d._get_default_group()
    backend = _GPU_BACKEND if device == "cuda" and uses_nccl(world) else "gloo"

    # Group the ranks by node. GROUP_RANK tells apart torchrun's agents, which may share a host.
    hosts: list[object] = [None] * dist.get_world_size()
    dist.all_gather_object(hosts, (_host(), os.environ.get("GROUP_RANK")))
    nodes: dict[object, list[int]] = {}
    for rank, node in enumerate(hosts):
        nodes.setdefault(node, []).append(rank)

    ranks = _divide(list(nodes.values()), ranks_per_party)  # (parties, ranks per party)
    # The columns of ``ranks`` run across the parties, and its rows inside them. [0] is this rank's group.
    groups = [
        cast(dist.ProcessGroup, dist.new_subgroups_by_enumeration(rows.tolist(), timeout, backend)[0])
        for rows in (ranks.T, ranks)
    ]
    PARTY_GROUPS.update(groups)
    return DeviceMesh.from_group(groups, device, ranks, mesh_dim_names=("across", "inside"))


def _divide(nodes: list[list[int]], ranks_per_party: int | None) -> torch.Tensor:
    """Return the ranks (parties, ranks per party), so that a party has as few nodes as possible."""
    ranks = [rank for node in nodes for rank in node]
    sizes = sorted({len(node) for node in nodes})
    if ranks_per_party is None and len(sizes) > 1:
        raise ConfigError(
            f"party_mesh: the nodes have {sizes[0]} to {sizes[-1]} ranks. Start as many on each, or pass "
            "ranks_per_party."
        )
    size = sizes[0] if ranks_per_party is None else ranks_per_party
    if not isinstance(size, int) or size < 1 or len(ranks) % size:
        raise ConfigError(f"ranks_per_party: got {size!r}, expected a divisor of the {len(ranks)} ranks")
    if ranks_per_party is None and len(nodes) == 1 < size and dist.get_rank() == 0:
        warnings.warn(
            f"party_mesh: all {size} ranks share one node, so they form a single party. For several parties, "
            "pass ranks_per_party.",
            RuntimeWarning,
            stacklevel=3,
        )
    return torch.tensor(ranks, device="cpu").view(-1, size).sort().values


def _host() -> str:
    return os.environ.get("SLURMD_NODENAME") or socket.gethostname()


def _local_rank(store: Store, rank: int) -> int:
    """Return the number of lower ranks on this rank's node. Every rank must call this."""
    store.set(f"hpc_fl/host/{rank}", _host())
    return sum(store.get(f"hpc_fl/host/{lower}").decode() == _host() for lower in range(rank))


def _select_gpu(local_rank: int) -> torch.device:
    """Make this rank's GPU current and return it. NCCL would otherwise take one by the global rank."""
    gpu = torch.device("cuda", device_rank(local_rank) % torch.cuda.device_count())
    torch.cuda.set_device(gpu)
    return gpu


def _ranks_sharing_a_gpu(store: Store, rank: int, size: int, gpu: torch.device | int) -> list[int]:
    """Return the ranks of the first GPU that several use, or none. Every rank must call this."""
    # torchrun's store may outlive a restart.
    prefix = f"hpc_fl/gpu/{os.environ.get('TORCHELASTIC_RESTART_COUNT', '0')}/{next(_comparisons)}"
    store.set(f"{prefix}/{rank}", f"{_host()} {torch.cuda.get_device_properties(gpu).uuid}")
    users: dict[bytes, list[int]] = {}
    for user, name in enumerate(store.multi_get([f"{prefix}/{peer}" for peer in range(size)])):
        users.setdefault(name, []).append(user)
    return next((ranks for ranks in users.values() if len(ranks) > 1), [])


def _check_script_group() -> None:
    """Warn if the default group lacks NCCL. Raise on all ranks if it has only NCCL, and some share a GPU."""
    world = dist.distributed_c10d._get_default_group()
    if not uses_nccl(world) and world.rank() == 0:
        warnings.warn(
            f"party_mesh: torch.distributed was started without NCCL, so all ranks use gloo. {_GLOO_COSTS} "
            f'For NCCL, start it with the backend "{_GPU_BACKEND}".',
            RuntimeWarning,
            stacklevel=3,
        )
    if dist.get_backend(world) != "nccl":  # Beside gloo, NCCL connects only if the script sends a GPU tensor.
        return
    store = dist.distributed_c10d._get_default_store()
    if sharing := _ranks_sharing_a_gpu(store, world.rank(), world.size(), torch.cuda.current_device()):
        raise ConfigError(
            f"party_mesh: {format_ranks(sharing)} share one GPU, but torch.distributed was started with "
            "NCCL, which refuses that. Give each rank its own GPU with torch.cuda.set_device, or start "
            'torch.distributed with the backend "gloo" (Trainer: ddp_backend="gloo", Lightning: '
            'process_group_backend="gloo").'
        )


def _suits_nccl(store: Store, rank: int, size: int, gpu: torch.device) -> bool:
    """Return whether each rank has its own GPU, and warn on rank 0 if not. Every rank must call this."""
    sharing = _ranks_sharing_a_gpu(store, rank, size, gpu)
    if sharing and rank == 0:
        warnings.warn(
            f"party_mesh: {format_ranks(sharing)} share one GPU, which NCCL refuses, so all ranks use gloo. "
            f"{_GLOO_COSTS} For NCCL, give each rank a GPU of its own.",
            RuntimeWarning,
            stacklevel=4,
        )
    return not sharing


def _init_group(gpu: torch.device | None, timeout: timedelta, *, nccl: bool, **meeting: Any) -> None:
    """Initialise torch.distributed. Without the store, rank and size in ``meeting``, it reads env://."""
    if nccl:  # With a device, NCCL connects at once.
        dist.init_process_group(_GPU_BACKEND, timeout=timeout, device_id=gpu, **meeting)
    else:
        dist.init_process_group("gloo", timeout=timeout, **meeting)


def start_distributed(timeout: timedelta = timedelta(hours=6), *, on_gpus: bool, gloo: bool = False) -> None:
    """Initialise torch.distributed on the launcher's ranks, and select each rank's GPU (collective).

    GPUs are connected by NCCL, unless ``gloo`` is set or ranks share one.
    """
    launch = sized_launch()
    gpu = None
    nccl = on_gpus and not gloo
    if launch is None:
        gpu = _select_gpu(0) if on_gpus else None
        _init_group(gpu, timeout, nccl=nccl, store=HashStore(), rank=0, world_size=1)
        return
    if launch.needs_torch:
        if on_gpus:
            meeting, rank, size = next(rendezvous("env://", timeout=timeout))
            # LOCAL_RANK overrides the local rank.
            gpu = _select_gpu(0 if "LOCAL_RANK" in os.environ else _local_rank(meeting, rank))
            nccl = nccl and _suits_nccl(meeting, rank, size, gpu)
        _init_group(gpu, timeout, nccl=nccl)
        return

    # The tasks of srun meet without MPI, which may not be built for this Slurm.
    transport = runtime.start(transport="torch" if as_srun_tasks(launch) else "auto")
    # Rank 0 serves torch's store, and tells the others its address.
    store = None
    endpoint = None
    if transport.rank == 0:
        is_local = transport.local_size == transport.size
        address = addresses.loopback() if is_local else addresses.chosen_address(None)
        store = serve_store(address or addresses.outward_address())
        endpoint = json.dumps([store.host, store.port]).encode()
    host, port = json.loads(broadcast_bytes(transport, endpoint))
    store = store or TCPStore(host, port, timeout=START_WITHIN)

    # gloo would take the address of this host's name, which is often that of loopback.
    os.environ.setdefault(
        "GLOO_SOCKET_IFNAME", addresses.interface_of(addresses.address_towards(host) or host)
    )
    if on_gpus:
        gpu = _select_gpu(_local_rank(store, transport.rank))
        nccl = nccl and _suits_nccl(store, transport.rank, transport.size, gpu)
    _init_group(gpu, timeout, nccl=nccl, store=store, rank=transport.rank, world_size=transport.size)
    announce_departure(transport)
