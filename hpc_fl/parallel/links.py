"""How values and gradients get from one stage of a party to another: between threads, and between ranks."""

from collections.abc import Sequence
from threading import Condition
from typing import Any, NamedTuple

import torch
from torch import Tensor

from hpc_fl.comm.transport import Buffer, Request, Transport
from hpc_fl.errors import HpcFlError
from hpc_fl.parallel.messages import receive_value, send_value


class Parcel(NamedTuple):
    """``value`` on its way from stage ``source`` to ``to``, for a micro-batch; with ``back`` its gradient."""

    value: str
    source: int
    to: int
    microbatch: int
    back: bool = False


class AbandonedError(HpcFlError):
    """Another stage has failed, and its error is the one to read."""


class _Copy:
    """A tensor on its way to another GPU, on streams of its own: both compute meanwhile."""

    def __init__(self, value: Tensor, device: torch.device) -> None:
        here, there = (torch.cuda.Stream(one) for one in (value.device, device))  # type: ignore[no-untyped-call]
        here.wait_stream(torch.cuda.current_stream(value.device))
        with torch.cuda.stream(here), torch.cuda.stream(there):
            self._moved = value.to(device, non_blocking=True)
        value.record_stream(here)  # its memory is not used again before
        self._done = there.record_event()

    def wait(self) -> Tensor:
        """The tensor there; what is computed next on its device waits for it, this thread does not."""
        current = torch.cuda.current_stream(self._moved.device)
        current.wait_event(self._done)
        self._moved.record_stream(current)
        return self._moved


class Links:
    """Parcels between the threads of one rank. ``devices``: that of each stage, and of the loss."""

    def __init__(self, devices: Sequence[torch.device]) -> None:
        self._devices = devices
        self._changed = Condition()
        self._parcels: dict[Parcel, Any] = {}
        self._failed = False

    def put(self, parcel: Parcel, content: Any) -> None:
        """Leaves ``content`` for the stage that the parcel goes to; returns at once."""
        to = self._devices[parcel.to]
        if isinstance(content, Tensor) and content.device != to:
            content = _Copy(content, to) if content.is_cuda and to.type == "cuda" else content.to(to)
        with self._changed:
            self._parcels[parcel] = content
            self._changed.notify_all()

    def take(self, parcel: Parcel) -> Any:
        """The content, once it is there. Raises :class:`AbandonedError` where it will not come."""
        with self._changed:
            self._changed.wait_for(lambda: parcel in self._parcels or self._failed)
            if parcel not in self._parcels:
                raise AbandonedError("another stage has failed")
            content = self._parcels.pop(parcel)
        return content.wait() if isinstance(content, _Copy) else content

    def fail(self) -> None:
        """Wakes all threads that wait: what they wait for will not come."""
        with self._changed:
            self._failed = True
            self._changed.notify_all()

    def end(self) -> None:
        """Ends a step, and forgets what nobody has taken."""
        self._parcels.clear()
        self._failed = False


class RankLinks(Links):
    """Parcels between the ranks of ``transport`` as well. ``rank_of``: the rank of each stage; ``streams``:
    the values that go from one stage to another, with the two; the same on every rank.
    """

    def __init__(
        self,
        devices: Sequence[torch.device],
        transport: Transport,
        rank_of: Sequence[int],
        streams: Sequence[tuple[str, int, int]],
    ) -> None:
        super().__init__(devices)
        self._transport, self._rank_of = transport, rank_of
        self._tags = {stream: 2 * number for number, stream in enumerate(streams)}
        self._sent: list[tuple[Request, Buffer]] = []

    def put(self, parcel: Parcel, content: Any) -> None:
        to = self._rank_of[parcel.to]
        if to == self._transport.rank:
            return super().put(parcel, content)
        return send_value(content, lambda buffer: self._send(buffer, to, self._tag(parcel)))

    def _send(self, buffer: Buffer, to: int, tag: int) -> None:
        self._sent.append((self._transport.isend(buffer, to, tag), buffer))

    def take(self, parcel: Parcel) -> Any:
        source = self._rank_of[parcel.source]
        if source == self._transport.rank:
            return super().take(parcel)
        tag, device = self._tag(parcel), self._devices[parcel.to]
        return receive_value(lambda buffer: self._transport.recv(buffer, source, tag, "no"), device)

    def _tag(self, parcel: Parcel) -> int:
        ends = (parcel.to, parcel.source) if parcel.back else (parcel.source, parcel.to)
        return self._tags[parcel.value, *ends] + parcel.back

    def end(self) -> None:
        for request, _ in self._sent:
            request.wait()
        self._sent.clear()
        super().end()
