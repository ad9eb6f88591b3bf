"""Chooses a rank's device, or those on which it runs its pipeline stages."""

from __future__ import annotations

import torch

from hpc_fl.comm.launchers import device_rank
from hpc_fl.comm.missing_gpus import usable_gpus, why_no_gpu
from hpc_fl.config import Config
from hpc_fl.config.compatibility import check_config
from hpc_fl.core.arithmetic import ceil_div
from hpc_fl.errors import ConfigError
from hpc_fl.parallel.workers import Workers


def pick_device(name: str, local_rank: int) -> torch.device:
    """Resolve a device name for this rank, and make a GPU the current device.

    Args:
        name: ``cpu``, ``cuda``, ``cuda:N`` or ``auto``, which takes a GPU if there is one.
        local_rank: The rank within its host. Modulo the number of GPUs, it selects a GPU that has no number.

    Returns:
        The device.

    Raises:
        ConfigError: If the named GPU does not exist.
    """
    gpus = usable_gpus()
    if name == "cpu" or (name == "auto" and not gpus):
        return torch.device("cpu")
    if not gpus:
        raise ConfigError(
            f"device: got {name!r}, but torch finds no GPU; expected cpu or auto. The cause: {why_no_gpu()}"
        )
    device = torch.device(name if ":" in name else f"cuda:{local_rank % gpus}")
    if device.index >= gpus:
        raise ConfigError(f"device: got {name!r}, but there are {gpus} GPUs, numbered from 0")
    torch.cuda.set_device(device)
    return device


def make_workers(config: Config, local_rank: int) -> Workers | None:
    """Return this rank's devices for a split model, or None if the model stays whole.

    Raises:
        ConfigError: If a configured GPU does not exist.
    """
    if config.parallel.total == 1 and (config.parallel.shards == 1 or why_unsharded(config, local_rank)):
        return None
    return Workers.on(_devices(config, local_rank), config.parallel.shards)


def main_device(config: Config, local_rank: int) -> torch.device:
    """Return the device of the whole model, or of this rank's first stage, and make it the current one."""
    split = make_workers(config, local_rank) is not None
    is_listed = split or (config.parallel.devices and config.device == "auto" and usable_gpus())
    name = str(_devices(config, local_rank)[0]) if is_listed else config.device
    return pick_device(name, device_rank(local_rank))


def is_distributed(config: Config, workers: Workers | None) -> bool:
    """Return whether the model's tensors are stored on more than one device or rank."""
    devices = set() if workers is None else {device for group in workers.groups for device in group}
    return config.parallel.party_ranks > 1 or len(devices) > 1


def why_unsharded(config: Config, local_rank: int) -> str | None:
    """Return why ``parallel.shards`` cannot act on a model of one stage, or None if it can."""
    section = config.parallel
    gpus = usable_gpus()
    if section.total > 1 or section.shards == 1:
        return None
    devices = _devices(config, local_rank) if gpus else []
    if not len(set(devices)) == len(devices) == section.shards:
        return f"this rank does not have {section.shards} different devices"
    # A single sharded stage runs in the pipeline, so it has the restrictions of several stages.
    pipelined = config.model_copy(update={"parallel": section.model_copy(update={"stages": 2})})
    problem = next(check_config(pipelined), None)
    return problem and f"it has the restrictions of parallel.stages ({problem})"


def _devices(config: Config, local_rank: int) -> list[torch.device]:
    """Resolve ``parallel.devices``; GPUs without a number are dealt to the ranks of a host in order."""
    section = config.parallel
    gpus = usable_gpus()
    stages = ceil_div(section.total, section.party_ranks)  # The stages of one rank.
    on_gpus = config.device.startswith("cuda") or (config.device == "auto" and gpus > 0)

    # A stage runs on a group of ``shards`` devices. If the stages divide evenly among the groups of GPUs,
    # each group is listed once and runs several stages. Otherwise each stage gets entries of its own.
    groups = max(1, gpus // section.shards)
    interleaved = on_gpus and stages % groups == 0
    listed_groups = groups if interleaved else stages
    names = section.devices or ("auto",) * (listed_groups * section.shards)
    if ":" in config.device:  # A device such as "cuda:2" names the first GPU.
        first_gpu = pick_device(config.device, 0).index
    else:
        first_gpu = device_rank(local_rank) * len(names)

    devices = []
    for number, name in enumerate(names, first_gpu):
        if name == "cuda" or (name == "auto" and on_gpus):
            devices.append(torch.device("cuda", number % max(1, gpus)))
        else:
            devices.append(torch.device("cpu" if name == "auto" else name))
    return devices
