"""Detection of ranks that were given GPUs but compute on the CPU, and of the cause."""

import os
from collections import defaultdict
from collections.abc import Sequence
from typing import Final

import torch

from hpc_fl.comm.launch.liveness import format_ranks

_MASKS: Final = ("CUDA_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES")
_NO_DEVICES: Final = ("", "-1", "NoDevFiles")
_NODE_VARIABLES: Final = ("SLURM_GPUS_ON_NODE", "SLURM_STEP_GPUS")
_JOB_VARIABLES: Final = ("SLURM_JOB_GPUS", "SLURM_GPUS", "SLURM_GPUS_PER_NODE", "SLURM_GPUS_PER_TASK")
_ID_LISTS: Final = ("SLURM_STEP_GPUS", "SLURM_JOB_GPUS")
"""In these variables, 0 is the first GPU. The others hold a count, as in ``2`` or ``a100:2``."""


def usable_gpus() -> int:
    """Return the number of GPUs that torch can use. Its own count includes those with too old a driver."""
    count = torch.cuda.device_count()
    return count if count and torch.cuda.is_available() else 0


def why_no_gpu() -> str:
    """Return why torch can use no GPU in this process, and what to do."""
    if not (torch.version.cuda or torch.version.hip):
        return f"torch {torch.__version__} is a CPU build. Install a build for CUDA or ROCm."
    masks = _MASKS if torch.version.hip else _MASKS[:1]
    for name in masks:
        if os.environ.get(name) in _NO_DEVICES:
            return f"{name}={os.environ[name]!r} hides all GPUs. Remove that setting."
    if _slurm_gives(_JOB_VARIABLES) and not _slurm_gives(_NODE_VARIABLES) and not _mask_names_gpus():
        return "Slurm gave this step none of the job's GPUs. Start it with srun --gpus-per-node."

    answer = "no device"
    try:
        torch.cuda.init()  # type: ignore[no-untyped-call]
    except RuntimeError as error:  # Only this message tells a missing driver from an old one.
        answer = " ".join(str(error).split()).partition(" Please ")[0].rstrip(".")

    build = f"CUDA {torch.version.cuda}"
    tool = "nvidia-smi"
    flag = "--nv"
    if torch.version.hip:
        build = f"ROCm {torch.version.hip}"
        tool = "rocm-smi"
        flag = "--rocm"
    advice = f"Check that {tool} shows the GPUs there, and install a torch build that the driver supports."
    if "APPTAINER_CONTAINER" in os.environ or "SINGULARITY_CONTAINER" in os.environ:
        advice = f"Start the container with {flag}. {advice}"
    return f'torch for {build} reports "{answer}". {advice}'


def why_gpus_unused(cpu_setting: str = "") -> str:
    """Return why a process on the CPU does not use the GPUs that it was given, or "" if it got none.

    Args:
        cpu_setting: The setting with which the user chose the CPU, if any. Then only Slurm's GPUs count,
            because no other job can use them.
    """
    # The groups of a heterogeneous job inherit the first group's variables, but not its GPUs.
    job_variables = () if "SLURM_HET_SIZE" in os.environ else _JOB_VARIABLES
    reserved = _slurm_gives(_NODE_VARIABLES + job_variables)
    if cpu_setting:
        return f"{cpu_setting} selects it. Remove that setting, or ask for no GPUs." if reserved else ""
    was_given_gpus = reserved or _mask_names_gpus() or torch.cuda.device_count()
    return why_no_gpu() if was_given_gpus and not usable_gpus() else ""


def unused_gpu_warnings(causes: Sequence[str]) -> list[str]:
    """Return a sentence for each distinct result of :func:`why_gpus_unused`, given one result per rank."""
    affected = defaultdict(list)
    for rank, cause in enumerate(causes):
        if cause:
            affected[cause].append(rank)
    warnings = []
    for cause, ranks in affected.items():
        where = "" if len(ranks) == len(causes) else f" on {format_ranks(ranks)}"
        warnings.append(f"the job was given GPUs, but computes on the CPU{where}, because {cause}")
    return warnings


def _slurm_gives(variables: Sequence[str]) -> bool:
    """Return whether any of these Slurm variables names a GPU, or holds a count above 0."""
    values = {name: value for name in variables if (value := os.environ.get(name))}
    return any(name in _ID_LISTS or value.rpartition(":")[2] != "0" for name, value in values.items())


def _mask_names_gpus() -> bool:
    """Return whether the user, or any scheduler, has selected GPUs for this process."""
    masks = [os.environ[name] for name in _MASKS if name in os.environ]
    return bool(masks) and not any(mask in _NO_DEVICES for mask in masks)
