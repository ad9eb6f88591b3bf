"""An allgather of variable-length messages, for payloads that cannot be summed in encoded form."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

import numpy as np
from numpy.typing import NDArray

from hpc_fl.collectives.messages import fence, other_ranks, wait_for
from hpc_fl.comm.phases import Phases
from hpc_fl.comm.transport import Request, Transport
from hpc_fl.core.telemetry.ledger import Ledger

_LENGTH: Final = 8
"""Bytes of the length announcement that precedes a message."""


def allgather_bytes_sent(nbytes: int, ranks: int) -> int:
    """Return the bytes that one rank sends to deliver ``nbytes`` to all others: ``(ranks - 1) * nbytes``."""
    return (ranks - 1) * nbytes


@dataclass(frozen=True)
class Gathering:
    """The handle of an allgather in flight."""

    messages: Sequence[NDArray[np.uint8]]
    """Every rank's message, by rank; filled after :meth:`wait`."""
    _requests: Sequence[Request]

    def wait(self) -> None:
        """Block until all messages have arrived and this rank's message has been sent."""
        wait_for(self._requests)


class Allgather:
    """Sends each rank's message directly to every other rank.

    Args:
        transport: The ranks.
        ledger: Counts the payload bytes as "allgather" and the remaining bytes as "headers", both once for
            each other rank.
    """

    name = "allgather"

    def __init__(self, transport: Transport, ledger: Ledger) -> None:
        self._transport = transport
        self._ledger = ledger

    def start(self, message: bytes | bytearray, payload_bytes: int) -> Gathering:
        """Start the allgather, blocking only to exchange the message lengths. Every rank must call this.

        Args:
            message: This rank's bytes. Do not modify them before ``wait()`` returns.
            payload_bytes: The part of the message's length that the ledger counts as payload.

        Returns:
            A handle whose ``messages`` are complete after ``wait()``.
        """
        transport = self._transport
        own_message = np.frombuffer(message, np.uint8)
        lengths = np.zeros(transport.size, np.int64)
        transport.allgather(np.array([len(own_message)], np.int64), lengths)

        messages = [np.empty(length, np.uint8) for length in lengths.tolist()]
        messages[transport.rank] = own_message
        receives = [transport.irecv(messages[rank], rank, shorter="no") for rank in other_ranks(transport)]
        sends = [transport.isend(own_message, rank) for rank in other_ranks(transport)]

        headers = len(own_message) - payload_bytes + _LENGTH
        self._ledger.add("allgather", allgather_bytes_sent(payload_bytes, transport.size))
        self._ledger.add("headers", allgather_bytes_sent(headers, transport.size))
        return Gathering(messages, [*receives, *sends])

    def phases(self, message: bytes | bytearray, payload_bytes: int) -> Phases[Sequence[NDArray[np.uint8]]]:
        """Run the allgather in phases, and return all ranks' messages. A process group needs this form."""
        gathering = self.start(message, payload_bytes)
        yield from fence(self._transport, self._ledger)
        gathering.wait()
        return gathering.messages
