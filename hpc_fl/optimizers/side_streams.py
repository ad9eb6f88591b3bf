"""The streams on which a GPU exchanges gradients or updates while training continues on its own."""

from contextlib import AbstractContextManager, nullcontext
from typing import Final

import torch

_ON_HOST: Final = nullcontext()


class SideStreams:
    """One stream for each GPU. No method makes the host wait.

    Work on a side stream follows the work that the current stream had at :meth:`after_current`, and
    :meth:`join` orders the other way. Memory of either stream may therefore be freed after a join without
    ``record_stream``, as long as the side stream's next work starts with :meth:`after_current`.
    """

    def __init__(self) -> None:
        self._streams: dict[torch.device, torch.cuda.Stream] = {}

    def on(self, device: torch.device) -> AbstractContextManager[object]:
        """Return a context whose work on ``device`` continues the side stream."""
        if device.type != "cuda":
            return _ON_HOST
        if device not in self._streams:
            # A high priority lets the short kernels of an exchange pass those of the backward pass.
            self._streams[device] = torch.cuda.Stream(device, priority=-1)  # type: ignore[no-untyped-call]
        return torch.cuda.stream(self._streams[device])

    def after_current(self, device: torch.device) -> AbstractContextManager[object]:
        """Make the side stream wait for what is queued on ``device`` now, and return :meth:`on`."""
        context = self.on(device)
        if device.type == "cuda":
            self._streams[device].wait_stream(torch.cuda.current_stream(device))
        return context

    def join(self) -> None:
        """Make the current streams wait for all work of the side streams."""
        for device, stream in self._streams.items():
            torch.cuda.current_stream(device).wait_stream(stream)
