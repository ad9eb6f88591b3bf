"""The streams on which a GPU exchanges gradients while the backward pass continues on its own."""

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext

import torch


class SideStreams:
    """One stream for each GPU. No method makes the host wait.

    Work on a side stream always follows the work that the current stream had at :meth:`after_current`, and
    :meth:`join` orders the other way. Memory of either stream may therefore be freed after a join without
    ``record_stream``.
    """

    def __init__(self) -> None:
        self._streams: dict[torch.device, torch.cuda.Stream] = {}

    def after_current(self, device: torch.device) -> AbstractContextManager[None]:
        """Return a context for any thread, whose work on ``device`` follows what is queued there now."""
        if device.type != "cuda":
            return nullcontext()
        if device not in self._streams:
            # A high priority lets the short kernels of an exchange pass those of the backward pass.
            self._streams[device] = torch.cuda.Stream(device, priority=-1)  # type: ignore[no-untyped-call]
        return _on(self._streams[device], torch.cuda.current_stream(device).record_event())

    def join(self) -> None:
        """Make the current streams wait for all work of the side streams."""
        for device, stream in self._streams.items():
            torch.cuda.current_stream(device).wait_stream(stream)


@contextmanager
def _on(stream: torch.cuda.Stream, ready: torch.cuda.Event) -> Iterator[None]:
    stream.wait_event(ready)
    with torch.cuda.device(stream.device), torch.cuda.stream(stream):
        yield
