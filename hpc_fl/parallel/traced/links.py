"""Send activations and gradients between a party's pipeline stages, across threads and across ranks."""

from collections.abc import Sequence
from functools import cache
from threading import Condition
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor

from hpc_fl.comm.staging import uses_nccl
from hpc_fl.comm.transport import Buffer, Request, Transport
from hpc_fl.parallel.traced.messages import receive_value, send_value
from hpc_fl.parallel.workers import AbandonedError

OWNERSHIP_TAG: Final = 0
"""The tag of tied weights and their gradients. Activations use the tags above it."""


class MessageKey(NamedTuple):
    """The address of one message: a named ``value`` of a micro-batch from stage ``source`` to stage ``to``.

    If ``back`` is true, the message is the value's gradient.
    """

    value: str
    source: int
    to: int
    microbatch: int
    back: bool = False


class _CopyStreams(NamedTuple):
    sending: torch.cuda.Stream
    receiving: torch.cuda.Stream


@cache
def _copy_streams(device: torch.device) -> _CopyStreams:
    """Return a GPU's streams for sending and receiving. torch caches memory by stream, so they are fixed."""
    return _CopyStreams(torch.cuda.Stream(device), torch.cuda.Stream(device))  # type: ignore[no-untyped-call]


class _AsyncCopy:
    """An asynchronous copy between GPUs on side streams, so that both GPUs can compute meanwhile."""

    def __init__(self, value: Tensor, device: torch.device) -> None:
        source_stream = _copy_streams(value.device).sending
        target_stream = _copy_streams(device).receiving
        source_stream.wait_stream(torch.cuda.current_stream(value.device))
        with torch.cuda.stream(source_stream), torch.cuda.stream(target_stream):
            self._moved = value.to(device, non_blocking=True)
        value.record_stream(source_stream)  # keeps its memory from being reused before the copy ends
        self._done = target_stream.record_event()

    def wait(self) -> Tensor:
        """Return the copy; the target device's current stream waits for it, but the host does not."""
        current = torch.cuda.current_stream(self._moved.device)
        current.wait_event(self._done)
        self._moved.record_stream(current)
        return self._moved


class Links:
    """A mailbox between one rank's stage threads; ``devices`` has each stage's device, then the loss's."""

    def __init__(self, devices: Sequence[torch.device]) -> None:
        self._devices = devices
        self._changed = Condition()
        self._messages: dict[MessageKey, Any] = {}
        self._failed = False

    def put(self, key: MessageKey, content: Any) -> None:
        """Post ``content`` for the destination stage, moving it to that stage's device, without waiting."""
        device = self._devices[key.to]
        if isinstance(content, Tensor) and content.device != device:
            between_gpus = content.is_cuda and device.type == "cuda"
            content = _AsyncCopy(content, device) if between_gpus else content.to(device)
        with self._changed:
            self._messages[key] = content
            self._changed.notify_all()

    def take(self, key: MessageKey) -> Any:
        """Wait for a message and return its content. Raise :class:`AbandonedError` if a stage has failed."""
        with self._changed:
            self._changed.wait_for(lambda: key in self._messages or self._failed)
            if key not in self._messages:
                raise AbandonedError("another stage has failed")
            content = self._messages.pop(key)
        return content.wait() if isinstance(content, _AsyncCopy) else content

    def fail(self) -> None:
        """Mark the step as failed, and wake all threads that wait for a message."""
        with self._changed:
            self._failed = True
            self._changed.notify_all()

    def end(self) -> None:
        """Finish a step, and discard the messages that were not received."""
        self._messages.clear()
        self._failed = False


class RankLinks(Links):
    """A mailbox that also sends messages to stages on other ranks.

    Args:
        devices: The device of each stage, then that of the loss.
        transport: The party's ranks.
        rank_of: The rank of each stage.
        streams: Every (value name, source stage, destination stage), identical on all ranks.
    """

    def __init__(
        self,
        devices: Sequence[torch.device],
        transport: Transport,
        rank_of: Sequence[int],
        streams: Sequence[tuple[str, int, int]],
    ) -> None:
        super().__init__(devices)
        self._transport = transport
        self._rank_of = rank_of
        # A stream has two tags: one for its values, and the next for their gradients.
        self._tags = {stream: OWNERSHIP_TAG + 1 + 2 * number for number, stream in enumerate(streams)}
        self._nccl = uses_nccl(transport)
        self._sent: list[tuple[Request, Buffer]] = []

    def put(self, key: MessageKey, content: Any) -> None:
        to = self._rank_of[key.to]
        if to == self._transport.rank:
            return super().put(key, content)
        return send_value(content, lambda buffer: self._send(buffer, to, self._tag(key)), on_gpu=self._nccl)

    def _send(self, buffer: Buffer, to: int, tag: int) -> None:
        self._sent.append((self._transport.isend(buffer, to, tag), buffer))

    def take(self, key: MessageKey) -> Any:
        source = self._rank_of[key.source]
        if source == self._transport.rank:
            return super().take(key)
        tag = self._tag(key)
        device = self._devices[key.to]
        # "no" says that a message must not be shorter than its buffer.
        return receive_value(
            lambda buffer: self._transport.recv(buffer, source, tag, "no"), device, on_gpu=self._nccl
        )

    def _tag(self, key: MessageKey) -> int:
        # A gradient runs against its stream's direction, and takes the stream's second tag.
        ends = (key.to, key.source) if key.back else (key.source, key.to)
        return self._tags[key.value, *ends] + key.back

    def end(self) -> None:
        for request, _ in self._sent:
            request.wait()
        self._sent.clear()
        super().end()
