"""The streams on which a GPU exchanges gradients or updates while training continues on its own."""

from contextlib import AbstractContextManager, nullcontext
from typing import Final

import torch

_ON_HOST: Final = nullcontext()


class _Switch(AbstractContextManager[None]):
    """Makes ``stream`` current in place of ``current``, with a fraction of the calls of torch's context."""

    def __init__(self, stream: torch.cuda.Stream, current: torch.cuda.Stream) -> None:
        self._stream = stream
        self._current = current

    def __enter__(self) -> None:
        torch.cuda.set_stream(self._stream)

    def __exit__(self, *_: object) -> None:
        torch.cuda.set_stream(self._current)


class SideStreams:
    """One stream for each GPU. No method makes the host wait.

    Work on a side stream follows the work that the current stream had at :meth:`after_current`, and
    :meth:`join` orders the other way. Memory of either stream may therefore be freed after a join without
    ``record_stream``, as long as the side stream's next work starts with :meth:`after_current`.
    """

    def __init__(self) -> None:
        self._streams: dict[torch.device, torch.cuda.Stream] = {}
        self._events: dict[torch.device, torch.cuda.Event] = {}
        """One is enough for each GPU, because a wait refers to the record that has preceded it."""

    def on(self, device: torch.device) -> AbstractContextManager[object]:
        """Return a context whose work on ``device`` continues the side stream."""
        if device.type != "cuda":
            return _ON_HOST
        return torch.cuda.stream(self._of(device))

    def after_current(self, device: torch.device) -> AbstractContextManager[object]:
        """Make the side stream wait for what is queued on ``device`` now, and return :meth:`on`."""
        if device.type != "cuda":
            return _ON_HOST
        stream = self._of(device)
        current = torch.cuda.current_stream(device.index)
        stream.wait_event(current.record_event(self._events[device]))
        return _Switch(stream, current) if torch.cuda.current_device() == device.index else self.on(device)

    def _of(self, device: torch.device) -> torch.cuda.Stream:
        if device not in self._streams:
            # A high priority lets the short kernels of an exchange pass those of the backward pass.
            self._streams[device] = torch.cuda.Stream(device, priority=-1)  # type: ignore[no-untyped-call]
            self._events[device] = torch.cuda.Event()  # type: ignore[no-untyped-call]
        return self._streams[device]

    def join(self) -> None:
        """Make the current streams wait for all work of the side streams."""
        for device, stream in self._streams.items():
            torch.cuda.current_stream(device.index).wait_event(stream.record_event(self._events[device]))
