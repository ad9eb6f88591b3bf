"""The wire format of the message in which a rank sends its parties' payloads to all other ranks.

::

    head      a payload without a buffer. Its meta: round, number of buffers, stop. Its parts: the ids of the
              parties (int64), the ids of excluded parties (int64), each party's weight and loss (float32)
    payloads  for each party in that order, one payload per buffer

Each payload starts at a multiple of 8 bytes, so that its parts are aligned, and has its own checksum.

Each of P ranks sends its message P - 1 times. The payloads' bodies are counted as "allgather". The rest is
counted as "headers": 8 + 88 bytes, 16 for each party, 8 for each excluded party, and each payload's header.
That header takes 30 bytes, plus 8 for each meta value and 9 for each part, before padding.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

import numpy as np
from numpy.typing import NDArray

from hpc_fl.compression.payload import Payload, size_at_head
from hpc_fl.compression.reading import require, require_id, validated_parts
from hpc_fl.errors import WireError

_HEAD: Final = 255
"""The codec id that marks a message's head."""


@dataclass(frozen=True)
class Contribution:
    """One party's weight, loss and encoded update, with one payload per buffer."""

    party_id: int
    weight: float
    loss: float
    payloads: tuple[Payload, ...]


@dataclass
class Outgoing:
    """This rank's message, which is built party by party. Payloads are copied when they are added."""

    round_: int
    buffers: int
    payload_bytes: int = 0
    left_out: list[int] = field(default_factory=list)
    _ids: list[int] = field(default_factory=list)
    _numbers: list[float] = field(default_factory=list)
    _body: bytearray = field(default_factory=bytearray)

    def add(self, contribution: Contribution) -> None:
        """Append a party's contribution, or raise :class:`WireError` if the format cannot hold a payload."""
        encoded = [payload.tobytes() for payload in contribution.payloads]
        self._ids.append(contribution.party_id)
        self._numbers += contribution.weight, contribution.loss
        for data in encoded:
            self._body += data
            self._body += bytes(-len(data) % 8)  # Zeros up to a multiple of 8 bytes.
        self.payload_bytes += sum(payload.nbytes for payload in contribution.payloads)

    def pack(self, stop: bool) -> bytes:
        """Return the message as bytes. ``stop`` says whether this rank asks all ranks to stop."""
        ids = np.array(self._ids, np.int64)
        left_out = np.array(self.left_out, np.int64)
        parts = ids, left_out, np.array(self._numbers, np.float32)
        head = Payload(_HEAD, len(ids), parts, (self.round_, self.buffers, stop)).tobytes()
        return b"".join((head, bytes(-len(head) % 8), self._body))


@dataclass(frozen=True)
class Incoming:
    """A received message. Its payloads are views of the received bytes."""

    stop: bool
    contributions: Sequence[Contribution]
    left_out: Sequence[int]

    @classmethod
    def unpack(cls, data: NDArray[np.uint8], round_: int, buffers: int) -> Incoming:
        """Parse and validate the bytes of :meth:`Outgoing.pack`.

        Args:
            data: The received bytes.
            round_: The expected round.
            buffers: The expected number of buffers per party.

        Raises:
            WireError: If the message is malformed, or has another round or number of buffers. The error names
                the party whose payload cannot be read.
        """
        head, body = _split_first_payload(data.data.toreadonly())
        require_id(head, _HEAD, "the head of a message")
        require(len(head.meta) == 3, head, "round, buffers and stop expected as meta")
        its_round, its_buffers, stop = head.meta
        if (its_round, its_buffers) != (round_, buffers):
            raise WireError(
                f"message of round {its_round} with {its_buffers} buffers, "
                f"expected round {round_} with {buffers}"
            )

        # The dtype and length of the head's parts. ``numbers`` alternates between a weight and a loss.
        layout = ("int64", head.n), ("int64", None), ("float32", 2 * head.n)
        ids, left_out, numbers = (part.tolist() for part in validated_parts(head, data, *layout))
        contributions = []
        for party_id, weight, loss in zip(ids, numbers[::2], numbers[1::2], strict=True):
            if not (math.isfinite(weight) and weight >= 0 and math.isfinite(loss)):
                raise WireError(f"party {party_id}: weight {weight} and loss {loss} cannot enter a mean")
            payloads = []
            for _ in range(buffers):
                try:
                    payload, body = _split_first_payload(body)
                except WireError as error:
                    raise WireError(f"party {party_id}: {error}") from error
                payloads.append(payload)
            contributions.append(Contribution(party_id, weight, loss, tuple(payloads)))

        if len(body):
            raise WireError(f"message has {len(body)} bytes that belong to no party")
        return cls(bool(stop), contributions, left_out)


def _split_first_payload(data: memoryview) -> tuple[Payload, memoryview]:
    """Split off the first payload, and return it with the bytes that follow its padding."""
    end = size_at_head(data)
    payload = Payload.frombytes(data[:end])
    padded_end = end + -end % 8
    if data[end:padded_end] != bytes(padded_end - end):
        raise WireError("zeros up to a multiple of 8 bytes expected behind the payload")
    return payload, data[padded_end:]
