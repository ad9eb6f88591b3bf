"""Detecting a change of the cuts between ranks for checkpoints of format 3, which do not record them.

Under other cuts, one rank's stored tensors may well fit other layers of the same shapes. The ranks together
have as many parameters as before, however, so some rank has fewer, and its stored tensors no longer fit.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

from torch import Tensor

from hpc_fl.checkpoint.lazy import materialize
from hpc_fl.checkpoint.split.resharding import Fragmenter
from hpc_fl.core.flat import Segment
from hpc_fl.core.state import State

_OPTIMIZER: Final = re.compile(r"optimizer\.(\d+)\..+")
_VECTOR: Final = re.compile(r"(exchange\.(?:(\d+)\.)?.+)\.(residual|server)")
"""Matches the name of a residual. The groups are its prefix, its fragment's number if any, and its kind."""


def fits(state: State, segments: Sequence[Segment], fragmenter: Fragmenter | None) -> bool:
    """Return whether the state that one rank stored can belong to the parameters that it has now.

    Args:
        state: The rank's own tensors of one party, by name.
        segments: The rank's parameters.
        fragmenter: How the rank groups its parameters under Streaming DiLoCo, or None.
    """
    fragments = [segments] if fragmenter is None else fragmenter(segments)
    for name, tensor in state.items():
        if match := _OPTIMIZER.fullmatch(name):
            index = int(match[1])
            if index >= len(segments) or not _broadcasts(tensor, segments[index].shape):
                return False
        elif match := _VECTOR.fullmatch(name):
            fragment = fragments[int(match[2] or 0)]
            place = state.get(f"{match[1]}.place")
            # A server's residual covers only one shard of the fragment, whose start is stored as its place.
            start = 0
            if match[3] == "server" and place is not None:
                start = int(materialize(place)[0])
            if fragment[0].start + start + tensor.numel() > fragment[-1].stop:
                return False
    return True


def _broadcasts(tensor: Tensor, shape: tuple[int, ...]) -> bool:
    """Return whether ``tensor`` is a scalar, or has ``shape`` up to dimensions of size 1."""
    sizes = zip(tensor.shape, shape, strict=False)
    return tensor.ndim in (0, len(shape)) and all(size in (1, full) for size, full in sizes)
