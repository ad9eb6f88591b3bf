"""The context in which a trial pass leaves no trace."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Final, NamedTuple

from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from hpc_fl.core.generators import restored_generators
from hpc_fl.models.state.object_state import ObjectState
from hpc_fl.models.state.preserve import ModuleState

_SMALL_BYTES: Final = 16 << 20
"""Frozen parameters of this size may always be copied for a trial."""


class Record(NamedTuple):
    """A module's tensors and its other objects, as they were before a trial."""

    tensors: ModuleState
    objects: ObjectState


@contextmanager
def trial(module: nn.Module, *, weights: bool = True, keeps_success: bool = False) -> Iterator[Record]:
    """Restore a module's tensors, attributes, modes, ``requires_grad`` and all generators after the block.

    Two things remain: the initialisation of lazy layers, and a write in place to a frozen base that is too
    large to copy, which :class:`~hpc_fl.models.state.frozen_writes.FrozenWatch` finds in training.

    Args:
        module: The module.
        weights: Whether to copy the parameters to the host. Otherwise the block must restore their values.
        keeps_success: Whether the block is undone only if it raises.

    Yields:
        The record, which tells what the block has changed so far.
    """
    was_training = module.training
    # A list, because the hash of a torchmetrics metric changes with its state.
    modes = [(layer, layer.training) for layer in module.modules()]
    gradients = [(parameter, parameter.grad) for parameter in module.parameters() if not is_lazy(parameter)]
    record = Record(record_tensors(module, weights=weights), ObjectState(module, light=True))

    def restore() -> None:
        record.objects.restore()
        record.tensors.restore_values()
        for layer, training in modes:
            layer.training = training
        for parameter, gradient in gradients:
            parameter.grad = gradient

    with ExitStack() as undo:
        undo.enter_context(restored_generators())
        undo.callback(restore)
        yield record
        if keeps_success:
            undo.pop_all()
        elif module.training != was_training:  # An override may take adapters out of the weights again.
            module.train(was_training)


def record_tensors(module: nn.Module, *, weights: bool = True) -> ModuleState:
    """Record the module's tensors, with the parameters' values if ``weights``, but not a large base's."""
    copies_frozen = weights and has_small_frozen_part(module)

    def copies(tensor: Tensor) -> bool:
        if not isinstance(tensor, nn.Parameter):
            return True
        return weights if tensor.requires_grad else copies_frozen

    return ModuleState(module, copies)


def has_small_frozen_part(module: nn.Module) -> bool:
    """Return whether a copy of the whole module needs no more memory than its training does."""
    tensors = [tensor for tensor in (*module.parameters(), *module.buffers()) if not is_lazy(tensor)]
    trained_bytes = sum(tensor.numel() * tensor.element_size() for tensor in tensors if tensor.requires_grad)
    total_bytes = sum(tensor.numel() * tensor.element_size() for tensor in tensors)
    return total_bytes <= 2 * trained_bytes + _SMALL_BYTES
