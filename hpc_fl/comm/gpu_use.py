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
    uuids = {str(torch.cuda.get_device_properties(one).uuid) for one in devices if one.type == "cuda"}
    # Slurm may show a rank only some of the job's GPUs.
    on_node = os.environ.get("SLURM_GPUS_ON_NODE", "")
    of_job = os.environ.get("SLURM_JOB_GPUS", "")
    counts = torch.cuda.device_count(), int(on_node) if on_node.isdecimal() else 0, len(of_job.split(","))
    host = os.environ.get("SLURMD_NODENAME") or socket.gethostname()
    return GpuUse(host=host, gpus=sorted(uuids), host_gpus=max(counts) if uuids else 0)


def shared_gpus(ranks: Sequence[GpuUse]) -> Iterator[tuple[str, bool]]:
    """Yield a sentence about each GPU that several ranks use, and whether another GPU of its host idles."""
    users: defaultdict[str, dict[str, list[int]]] = defaultdict(dict)
    for rank, use in enumerate(ranks):
        for uuid in use["gpus"]:
            users[use["host"]].setdefault(uuid, []).append(rank)
    for host, by_gpu in users.items():
        for sharing in (one for one in by_gpu.values() if len(one) > 1):
            text = f"{format_ranks(sharing)} share one GPU of {host}"
            there = ranks[sharing[0]]["host_gpus"]
            if there > len(by_gpu):
                advice = "Leave device at auto, and check CUDA_VISIBLE_DEVICES and Slurm's --gpu-bind."
                yield f"{text}, and only {len(by_gpu)} of its {there} GPUs are used. {advice}", True
            else:
                yield f"{text}, so NCCL cannot connect them. Start one rank per GPU.", False
