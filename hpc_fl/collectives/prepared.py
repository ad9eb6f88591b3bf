"""A reduction whose buffers, kernel arguments and views are made once, because a GPU outruns Python.

A bucket's 4-bit kernel needs a few microseconds, but finding its arguments again takes thousands of Python
calls. :meth:`Compressed.prepare` therefore returns a function that only launches. It has the collectives, the
bytes and the results of an ordinary call, so each rank may choose either in any step.
"""

from collections.abc import Callable
from typing import TypeAlias

import torch
from torch import Tensor

from hpc_fl.collectives.call import Checks
from hpc_fl.comm.phases import Phases
from hpc_fl.compression.backends.prepared import KernelRecorder

Prepared: TypeAlias = Callable[[Checks], Phases[None]]
"""Runs an optimistic call on the buffer and on the stream that it was prepared for."""


class Workspace:
    """The memory that the prepared reductions of one stream share. Create it while that stream is current.

    Attributes:
        kernels: Prepares the launches, which all report a NaN in its ``flag``.
    """

    def __init__(self, device: torch.device) -> None:
        self.kernels = KernelRecorder(device)
        self._scratch = torch.empty(0, dtype=torch.float32, device=device)

    def scratch(self, n: int) -> Tensor:
        """Return at least n floats, which any other reduction may overwrite between two phases."""
        if len(self._scratch) < n:  # Earlier reductions keep the smaller memory, so grow in few steps.
            self._scratch = self._scratch.new_empty(n + n // 8)
        return self._scratch
