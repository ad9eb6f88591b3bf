"""Point-to-point transfer of payloads, and the latency-bandwidth model of a link.

An empty message means that the sender has no finite data to send.
"""

import math
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Final, Self

import numpy as np
import torch
from numpy.typing import NDArray

from hpc_fl.collectives.device_payloads import BODY_TAG, MARKER, header_and_body, is_on_gpu, receive_body
from hpc_fl.comm.group import GroupTransport
from hpc_fl.comm.phases import Phases
from hpc_fl.comm.staging import takes_device_memory
from hpc_fl.comm.transport import Request, Transport
from hpc_fl.compression import Codec, Payload
from hpc_fl.compression.payload import ENVELOPE, Frame
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.errors import CodecError, WireError

_MAGIC: Final = 4
"""The length of the marker that starts every payload. Receives zero it, to recognise an empty message."""
_HOST: Final = torch.device("cpu")


@dataclass(frozen=True)
class Link:
    """The latency and bandwidth of a network link. The defaults describe TCP over 1 Gbit/s Ethernet.

    Attributes:
        latency: The seconds that an empty message takes.
        bandwidth: Bytes per second in each direction.

    Raises:
        CodecError: If the latency is negative or not finite, or the bandwidth is not positive.
    """

    latency: float = 50e-6
    bandwidth: float = 125e6

    def __post_init__(self) -> None:
        if not (0 <= self.latency < math.inf and self.bandwidth > 0):
            raise CodecError(f"link: latency >= 0 s and bandwidth > 0 bytes/s expected; given: {self}")

    def seconds(self, messages: float, nbytes: float) -> float:
        """Return the time to send ``messages`` messages with ``nbytes`` bytes in total."""
        return messages * self.latency + nbytes / self.bandwidth


def room_for(codec: Codec, n: int) -> int:
    """Return the most bytes of a payload besides its envelope: the body, and the meta of each tensor."""
    # The meta has a segment's length, or a matrix's rows and columns, in 8 bytes each.
    numbers = len(getattr(codec, "segments", None) or ()) + 2 * len(getattr(codec, "shapes", None) or ())
    # A warm-up sends the most in its first round. MPI may write beyond a receive buffer that is too short.
    return max(codec.nbytes(n), codec.at(0, 0).nbytes(n)) + 8 * numbers


def other_ranks(transport: Transport) -> list[int]:
    """Return the other ranks, starting with the next one so that not all ranks send to rank 0 first."""
    return [(transport.rank + step) % transport.size for step in range(1, transport.size)]


def send_payload(
    transport: Transport, ledger: Ledger, payload: Payload | None, ranks: Sequence[int], kind: str
) -> list[Request]:
    """Start sending a payload, or an empty message for None, to each of ``ranks``, and return the requests.

    The ledger counts the payload's body as ``kind`` and its header as "headers". A body on a GPU is sent
    from there if the transport can, and that send is complete only once the receiver asks for the payload.
    """
    if not ranks:
        return []
    if payload is not None and is_on_gpu(payload) and takes_device_memory(transport):
        header, body = header_and_body(payload)
        ledger.add(kind, len(ranks) * payload.nbytes)
        ledger.add("headers", len(ranks) * (len(header) + len(body) - payload.nbytes))
        messages = (header, 0), (body, BODY_TAG)  # (data, tag)
        return [transport.isend(data, rank, tag) for rank in ranks for data, tag in messages]

    message = np.empty(0, np.uint8) if payload is None else payload.message()
    if payload is not None:
        nbytes = payload.nbytes
        ledger.add(kind, len(ranks) * nbytes)
        ledger.add("headers", len(ranks) * (len(message) - nbytes))
    return [transport.isend(message, rank) for rank in ranks]


send_gossip = partial(send_payload, kind="gossip")


@dataclass
class PendingPayload:
    """A pending receive of a payload for ``n`` elements from the rank ``source``."""

    source: int
    n: int
    _transport: Transport
    _memory: NDArray[np.uint8]
    _request: Request
    _frame: Frame | None = None

    @classmethod
    def expect(cls, transport: Transport, source: int, n: int, nbytes: int) -> Self:
        """Post a nonblocking receive with room for a payload body of ``nbytes``."""
        memory = np.empty(nbytes + ENVELOPE, np.uint8)
        memory[:_MAGIC] = 0
        return cls(source, n, transport, memory, transport.irecv(memory, source))

    @classmethod
    def expect_frame(cls, transport: Transport, source: int, frame: Frame) -> Self:
        """Post a nonblocking receive into ``frame``. A payload of another format counts as corrupt."""
        frame.memory[:_MAGIC] = 0
        return cls(source, frame.n, transport, frame.memory, transport.irecv(frame.memory, source), frame)

    def done(self) -> bool:
        """Return whether the message has arrived. Polling also lets MPI make progress."""
        return self._request.done()

    def wait(self, timeout: float | None = None) -> None:
        """Block until the message has arrived, for at most ``timeout`` seconds."""
        self._request.wait(timeout)

    def payload(self, device: torch.device = _HOST) -> Payload | None:
        """Wait for the message and return its payload, or None if it is empty.

        A body that is sent from a GPU arrives on ``device``. Call this once, in the order of sending.

        Raises:
            WireError: If the message is corrupt or has the wrong size. The error names the sender.
        """
        self._request.wait()
        if self._frame is not None and self._frame.is_intact():
            return self._frame
        if not any(self._memory.data[:_MAGIC]):  # An empty message leaves the zeros from before the receive.
            return None
        with sent_by(self.source):
            data = self._memory.data
            from_gpu = bytes(data[: len(MARKER)]) == MARKER and takes_device_memory(self._transport)
            if from_gpu:
                payload = receive_body(self._transport, self.source, data, device)
            else:
                payload = Payload.at_head(data)

            if payload.n != self.n:
                raise WireError(f"payload of {payload.n} elements, {self.n} expected")
            # The message is valid, but the frame was not intact, so the sender has used another format.
            if self._frame is not None and not from_gpu:
                raise WireError(
                    f"payload of codec {payload.codec} with meta {payload.meta[:8]} does not have the "
                    f"expected format of codec {self._frame.codec} with meta {self._frame.meta[:8]}"
                )
        return payload


@contextmanager
def sent_by(rank: int) -> Iterator[None]:
    """Prefix every :class:`WireError` raised inside the block with the sender's rank."""
    try:
        yield
    except WireError as error:
        raise WireError(f"message of rank {rank}: {error}") from error


def fence(transport: Transport, ledger: Ledger | None = None) -> Phases[None]:
    """End a phase of sends, before waiting for their messages. Every rank must run this equally often.

    A process group moves the messages here, and ``ledger`` counts their framing. Other transports have
    started to send them already.
    """
    if not isinstance(transport, GroupTransport):
        yield None
        return
    framing = yield from transport.deliver()
    if ledger is not None:
        ledger.add("headers", framing)


def progress(requests: Sequence[Request]) -> None:
    """Let MPI advance all pending requests, by polling one of them."""
    if requests:
        requests[-1].done()


def wait_for(requests: Sequence[Request]) -> None:
    """Block until all requests are complete."""
    for request in requests:
        request.wait()
