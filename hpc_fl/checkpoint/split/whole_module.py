"""The whole module of a model that is split over ranks or devices, without the memory for all of it."""

from __future__ import annotations

from pathlib import Path

from torch import Tensor, nn

from hpc_fl.checkpoint.agreement import on_every
from hpc_fl.checkpoint.lazy import materialize
from hpc_fl.checkpoint.split.remote import RemoteTensors
from hpc_fl.checkpoint.tensor_file import map_tensors
from hpc_fl.comm.transport import Transport
from hpc_fl.core.flat import tensors_of
from hpc_fl.core.slots import ModelShare, named_tensors
from hpc_fl.errors import CheckpointError


def first_names(module: nn.Module) -> dict[str, str]:
    """Map each ``state_dict`` key of a parameter or buffer to that tensor's first name in the module."""
    names = {id(tensor): name for name, tensor in named_tensors(module).items()}
    state = module.state_dict(keep_vars=True)
    return {key: names[id(value)] for key, value in state.items() if id(value) in names}


def whole_state(module: nn.Module, share: ModelShare, remote: RemoteTensors) -> dict[str, Tensor]:
    """Return the module's ``state_dict`` with each tensor from the rank that holds it (collective).

    Args:
        module: This rank's module, in which the parameters of other ranks are meta tensors.
        share: Says which tensors this rank holds.
        remote: Provides the other ranks' tensors, which can be read during its turn.

    Raises:
        CheckpointError: If a ``state_dict`` hook computes an entry from the layers of several ranks.
    """
    names = {name: name for name in named_tensors(module)} | first_names(module)
    state = tensors_of(module)
    # A key that names no parameter or buffer comes from a hook, and any rank that has its values offers it.
    held = {
        key: tensor
        for key, tensor in state.items()
        if not tensor.is_meta and (key not in names or share.holds(names[key]))
    }
    offered = remote.offer(held)
    if missing := state.keys() - offered.keys():
        raise CheckpointError(
            f"no single rank can compute the state_dict entry {min(missing)}. Keep the layers that it is "
            "made from in one stage (parallel.cuts)."
        )
    return {key: parts[min(parts)] for key, parts in offered.items()}


def host_tensors(
    module: nn.Module,
    share: ModelShare,
    file: Path,
    world: Transport,
    party: Transport | None,
    frozen: Path | None = None,
) -> dict[str, Tensor]:
    """Return all parameters and buffers of a split module on the CPU, by first name (collective).

    They are memory maps of the files. Only those that both files omit are copied from their ranks.

    Args:
        module: This rank's module.
        share: Says which tensors this rank holds.
        file: The module's current ``state_dict``, as safetensors.
        world: All ranks. None returns before all have mapped the file.
        party: The ranks that share the module, or None if this rank has all of it.
        frozen: The file of the frozen weights that ``file`` lacks, if there is one.

    Raises:
        CheckpointError: On every rank, if one cannot map the file.
    """
    mapped: dict[str, Tensor] = {}
    on_every(world, lambda: mapped.update((map_tensors(frozen) if frozen else {}) | map_tensors(file)))
    tensors = {name: mapped[key] for key, name in first_names(module).items() if key in mapped}

    remote = RemoteTensors(party)
    omitted = remote.offer(
        {
            name: tensor
            for name, tensor in named_tensors(module).items()
            if name not in tensors and share.holds(name)
        }
    )
    with remote.turn():
        return tensors | {
            name: materialize(parts[min(parts)]).detach().cpu() for name, parts in omitted.items()
        }
