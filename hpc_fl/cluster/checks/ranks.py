"""The description of each rank's host, cores, GPU and libraries, and the faults that show in it."""

import os
import platform
import sys
from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Any, Final

import torch

from hpc_fl.comm.gpu_use import gpu_use, shared_gpus
from hpc_fl.comm.launch.liveness import format_ranks
from hpc_fl.comm.missing_gpus import unused_gpu_warnings, why_gpus_unused
from hpc_fl.comm.mpi import library
from hpc_fl.compression.backends import cpu
from hpc_fl.compression.backends.cupy_launcher import why_no_cupy
from hpc_fl.core.versions import release, version_of
from hpc_fl.errors import HpcFlError

_PACKAGES: Final = ("torch", "numpy", "mpi4py", "horovod", "cupy", "cupy-cuda12x", "cupy-cuda13x")


def describe_rank(device: torch.device) -> dict[str, Any]:
    """Return the facts about this rank as JSON values."""
    mpi = sys.modules.get("mpi4py.MPI")
    on_gpu = device.type == "cuda"
    versions = {"python": platform.python_version(), "hpc_fl": release()}
    versions |= {name: version for name in _PACKAGES if (version := version_of(name))}
    warnings = [library.hidden_mpi_warning(), on_gpu and why_no_cupy()]
    if mpi and on_gpu:
        warnings.append(library.host_copy_warning())
    if cpu().name != "native":
        warnings.append("the C++ kernels are not in use: see hpc-fl doctor")

    return {
        **gpu_use([device]),
        "device": torch.cuda.get_device_name(device) if on_gpu else "cpu",
        "why_gpus_unused": why_gpus_unused(),
        "cores": sorted(os.sched_getaffinity(0)),
        "host_cores": os.cpu_count(),
        # The library's first line up to a comma, such as "Open MPI v5.0.3". None without MPI.
        "mpi": mpi and " ".join(mpi.Get_library_version().strip("\0").splitlines()[0].split(",")[0].split()),
        "mpi_library": mpi and str(library.library_path()),
        "mpi_takes_gpus": mpi and library.supports_gpus(),
        "versions": versions | {"cuda": torch.version.cuda or torch.version.hip},
        "warnings": list(filter(None, warnings)),
    }


def rank_line(rank: int, facts: dict[str, Any]) -> str:
    """Return a line for the screen about one rank."""
    hardware = f"{facts['host']}, {len(facts['cores'])} cores, {' '.join([facts['device'], *facts['gpus']])}"
    return f"rank {rank:<4}{hardware}, {facts['mpi'] or 'no MPI'}, torch {facts['versions'].get('torch')}"


def warnings_about(ranks: Sequence[Any]) -> Iterator[str]:
    """Yield a sentence for each finding that costs speed."""
    # Sharing a GPU while another one idles is an error instead; see require_no_idle_gpus.
    yield from (text for text, some_idle in shared_gpus(ranks) if not some_idle)

    affected = defaultdict(list)  # the ranks, by the text of each warning
    any_gpu = any(facts["gpus"] for facts in ranks)
    for rank, facts in enumerate(ranks):
        bound_to_one_core = len(facts["cores"]) == 1 and facts["host_cores"] != 1
        applies = {
            "bound to one core, which training, data loading and communication then share. Use mpirun "
            "--bind-to none, or srun --cpus-per-task.": bound_to_one_core,
            "no GPU, although other ranks have one. Check the driver there.": any_gpu and not facts["gpus"],
            "other versions than rank 0. Use one installation.": facts["versions"] != ranks[0]["versions"],
        }
        for text in (*filter(applies.get, applies), *facts["warnings"]):
            affected[text].append(rank)
    yield from (f"{format_ranks(numbers)}: {text}" for text, numbers in affected.items())


def require_no_idle_gpus(ranks: Sequence[Any]) -> None:
    """Raise HpcFlError if a rank cannot use its job's GPUs, or ranks share a GPU while another idles."""
    if unused := unused_gpu_warnings([facts["why_gpus_unused"] for facts in ranks]):
        raise HpcFlError(" Also, ".join(unused))
    for text, some_idle in shared_gpus(ranks):
        if some_idle:
            raise HpcFlError(text)
