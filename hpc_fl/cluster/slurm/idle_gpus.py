"""The warning that a job reserves GPUs which its ranks will not use."""

from hpc_fl.cluster.slurm.allocation import AllocationRequest, gpu_count, gpus_per_node
from hpc_fl.cluster.slurm.defaults import ClusterDefaults
from hpc_fl.config import Config
from hpc_fl.core.arithmetic import ceil_div


def idle_gpu_warning(
    config: Config, request: AllocationRequest, site: ClusterDefaults, spares: int = 0
) -> str | None:
    """Return a warning with the flags that use all GPUs of a node, or None if none is known to idle."""
    per_task = gpu_count(site.sbatch.get("gpus-per-task"))
    reserved = per_task * request.ntasks_per_node or gpus_per_node(request, site)
    per_rank = _gpus_per_rank(config)
    numbered = [name for name in config.parallel.devices or () if ":" in name]

    settings = []
    used = per_rank * request.ntasks_per_node
    if config.device not in ("auto", "cuda"):
        settings.append("device=auto")
    if numbered:
        names = ("cpu" if name == "cpu" else "cuda" for name in config.parallel.devices or ())
        settings.append(f"'parallel.devices=[{','.join(names)}]'")
    if config.device == "cpu" and not config.parallel.devices:
        used = 0
    elif not per_task and (len(numbered) == per_rank or ":" in config.device):
        used = per_rank  # All ranks of a node take the same GPUs.
    if used >= reserved:
        return None

    problem = f"the job uses {used} of the {reserved} GPUs of each node, so the others are idle."
    if not per_rank:
        return f"{problem} parallel.devices names no GPU: remove it, or ask for no GPUs."
    tasks = max(request.ntasks_per_node, reserved // per_rank)
    parties, stray_ranks = divmod(request.nodes * tasks - spares, config.parallel.party_ranks)
    if tasks * per_rank < reserved or stray_ranks:
        return (
            f"{problem} A rank takes {per_rank}, and whole parties cannot fill the nodes. Ask for {used} "
            "GPUs on each node, or change parallel.stages, parallel.shards or parallel.party_ranks."
        )

    # Keep the node's cores, but give each GPU at least one.
    cores = max(per_rank, request.ntasks_per_node * request.cpus_per_task // tasks)
    flags = [f"--ntasks-per-node {tasks}", f"--cpus-per-task {cores}"]
    if site.sbatch.get("ntasks-per-gpu"):
        flags.append("--sbatch ntasks-per-gpu=")
    if per_task:
        gpu_type, colon, _ = str(site.sbatch["gpus-per-task"]).rpartition(":")
        flags.append(f"--sbatch gpus-per-task={gpu_type}{colon}{per_rank}")
    if config.parties < parties:  # More parties would change the experiment, so that is the user's decision.
        problem += f" Filling them takes {parties} parties, and the run has {config.parties}."
    return f"{problem} To use them all, add: {' '.join([*flags, *settings])}"


def _gpus_per_rank(config: Config) -> int:
    """Return the most GPUs on which one rank computes."""
    parallel = config.parallel
    if parallel.devices:
        return sum(name != "cpu" for name in parallel.devices)
    stages = ceil_div(parallel.total, parallel.party_ranks)  # The stages of one rank.
    return stages * parallel.shards
