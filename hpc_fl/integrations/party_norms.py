"""Keeps the statistics of ``SyncBatchNorm`` inside a party.

A layer has the party's group only during its ``forward``, because a group can be neither copied nor pickled.
"""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, Final

from torch import distributed as dist
from torch import nn

_GROUPS: Final[dict[nn.Module, dist.ProcessGroup]] = {}
"""The group of each confined layer. A copy of the layer has its hooks, but no entry."""


@contextmanager
def norms_inside(model: nn.Module, party: dist.ProcessGroup) -> Iterator[None]:
    """Let the layers that would span all ranks span only ``party``, for the duration of the block."""
    with ExitStack() as undo:
        for layer in model.modules():
            if isinstance(layer, nn.SyncBatchNorm) and layer.process_group is None and layer not in _GROUPS:
                _GROUPS[layer] = party
                undo.callback(_GROUPS.pop, layer)
                undo.enter_context(layer.register_forward_pre_hook(_lend_group))
                undo.enter_context(layer.register_forward_hook(_take_group, always_call=True))
        yield


def _lend_group(layer: Any, _inputs: object) -> None:
    if layer in _GROUPS:
        layer.process_group = _GROUPS[layer]


def _take_group(layer: Any, _inputs: object, _output: object) -> None:
    if layer in _GROUPS:
        layer.process_group = None
