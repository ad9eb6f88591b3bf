"""Undo what a trial pass does to a module's tensors, without keeping copies of them on a GPU."""

from collections.abc import Iterator
from contextlib import contextmanager
from copy import deepcopy

import torch
from torch import Tensor, nn

from hpc_fl.models.deferred import DeferredTensor, materialize
from hpc_fl.slots import as_bytes


@contextmanager
def preserved_buffers(module: nn.Module) -> Iterator[set[str]]:
    """Restore the module's buffers after the block, whether it modified or replaced them.

    Yields:
        A set that receives the names of the changed buffers when the block ends.
    """
    buffers, changed = dict(module.named_buffers()), set[str]()
    before = {name: _snapshot(buffer) for name, buffer in buffers.items()}
    yield changed
    for name, found in list(module.named_buffers()):
        if name not in buffers:
            continue
        buffer, saved = buffers[name], before[name]
        modified = not _equal(buffer, saved)
        if modified or (found is not buffer and not _equal(found, saved)):
            changed.add(name)
        if modified and isinstance(saved, DeferredTensor):
            buffer.data = saved
        elif modified:
            buffer.detach().copy_(saved)
        owner, _, key = name.rpartition(".")
        module.get_submodule(owner)._buffers[key] = buffer


def _snapshot(buffer: Tensor) -> Tensor:
    if isinstance(buffer, DeferredTensor):
        return deepcopy(buffer.detach())
    return buffer.detach().to("cpu", copy=True)


def _equal(tensor: Tensor, saved: Tensor) -> bool:
    values = [one.deferred_storage.snapshot() for one in (tensor, saved) if isinstance(one, DeferredTensor)]
    if len(values) == 2 and values[0] == values[1]:
        return True
    return torch.equal(as_bytes(materialize(tensor).cpu()), as_bytes(materialize(saved)))
