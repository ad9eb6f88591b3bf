"""Detection of ranks that share a GPU while another GPU of their node idles."""

import os
import socket
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import TypedDict

import torch

from hpc_fl.comm.launch.liveness import format_ranks


class GpuUse(TypedDict):
    """A rank's ``host``, the UUIDs of its ``gpus``, and the number of ``host_gpus`` of its job there."""

    host: str
    gpus: list[str]
    host_gpus: int


def gpu_use(devices: Iterable[torch.device]) -> GpuUse:
    """Describe this rank, which computes on ``devices``."""
    uuids = {
        str(torch.cuda.get_device_properties(device).uuid) for device in devices if device.type == "cuda"
    }

    # Slurm may show a rank only some of the job's GPUs.
    node_gpus = os.environ.get("SLURM_GPUS_ON_NODE", "")
    job_gpu_ids = os.environ.get("SLURM_JOB_GPUS", "")
    visible_count = torch.cuda.device_count()
    node_count = int(node_gpus) if node_gpus.isdecimal() else 0
    counts = visible_count, node_count, len(job_gpu_ids.split(","))

    host = os.environ.get("SLURMD_NODENAME") or socket.gethostname()
    return GpuUse(host=host, gpus=sorted(uuids), host_gpus=max(counts) if uuids else 0)


def shared_gpus(ranks: Sequence[GpuUse]) -> Iterator[tuple[str, bool]]:
    """Yield a sentence about each GPU that several ranks use, and whether another GPU of its host idles."""
    # users[host][uuid] lists the ranks that compute on that GPU.
    users: defaultdict[str, dict[str, list[int]]] = defaultdict(dict)
    for rank, use in enumerate(ranks):
        for uuid in use["gpus"]:
            users[use["host"]].setdefault(uuid, []).append(rank)

    for host, by_gpu in users.items():
        for gpu_ranks in by_gpu.values():
            if len(gpu_ranks) <= 1:
                continue
            text = f"{format_ranks(gpu_ranks)} share one GPU of {host}"
            host_gpus = ranks[gpu_ranks[0]]["host_gpus"]
            if host_gpus > len(by_gpu):
                advice = "Leave device at auto, and check CUDA_VISIBLE_DEVICES and Slurm's --gpu-bind."
                yield f"{text}, and only {len(by_gpu)} of its {host_gpus} GPUs are used. {advice}", True
            else:
                yield f"{text}, so NCCL cannot connect them. Start one rank per GPU.", False
