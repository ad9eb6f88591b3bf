"""A handshake that checks that all ranks make the same collective call, and exchanges their weights.

It precedes the payloads, because a payload of an unexpected size could not be received.
"""

import json
import struct
import time
from collections.abc import Callable, Mapping
from hashlib import blake2b
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from hpc_fl.comm.control import allgather_bytes
from hpc_fl.comm.group import GroupTransport
from hpc_fl.comm.transport import Transport
from hpc_fl.errors import TransportError, TransportTimeout, few

_RECORD: Final = struct.Struct("<Qd")
RECORD_BYTES: Final = _RECORD.size
"""Bytes that a rank sends to each other rank: the signature's digest and one float."""
_LENGTH_BYTES: Final = 8
_DIGEST_MODULUS: Final = 1 << 64
_MARK_BITS: Final = 2
_ROUND_MULTIPLIER: Final = 0x9E3779B97F4A7C15
_ROLL_CALL_TAG: Final = 0x7FF0
_ROLL_CALL_TIMEOUT: Final = 2.0
_POLL_INTERVAL: Final = 0.01

Gather = Callable[[NDArray[np.uint8], NDArray[np.uint8]], None]
"""A function with the effect of ``Transport.allgather``."""


class CallSignature:
    """The properties of a call that must match on all ranks, hashed once for reuse in :func:`handshake`."""

    def __init__(self, facts: Mapping[str, object]) -> None:
        self._texts = {key: str(value) for key, value in facts.items()}
        self._digest = _digest(json.dumps(self._texts, sort_keys=True).encode())

    def described(self, round_: int) -> bytes:
        """Return the properties and the round as JSON."""
        return json.dumps(self._texts | {"round": str(round_)}, sort_keys=True).encode()

    def digest(self, round_: int, note: bytes) -> int:
        """Return a 64-bit hash of the properties, the round and the note."""
        # The multiplier is odd, so different rounds never give the same sum modulo 2^64.
        return (self._digest + round_ * _ROUND_MULTIPLIER + (_digest(note) if note else 0)) % _DIGEST_MODULUS


def _digest(data: bytes) -> int:
    return int.from_bytes(blake2b(data, digest_size=8).digest(), "little")


class Agreement(NamedTuple):
    """Every rank's number and note in rank order, the ``nbytes`` sent to each other rank, and all marks."""

    numbers: tuple[float, ...]
    notes: tuple[bytes, ...]
    nbytes: int = RECORD_BYTES
    marks: frozenset[int] = frozenset()


def handshake(
    transport: Transport,
    facts: Mapping[str, object] | CallSignature,
    number: float = 0.0,
    note: bytes = b"",
    round_: int = 0,
    *,
    mark: int = 0,
    gather: Gather | None = None,
) -> Agreement:
    """Check that all ranks make the same call, and gather a number and a note from each.

    Every rank must call this. It costs one small allgather. The notes are sent only if they differ.

    Args:
        transport: The ranks.
        facts: Named properties of the call that must match on all ranks.
        number: This rank's value to gather, usually its weight.
        note: This rank's bytes to gather.
        round_: The call's number, which must match too.
        mark: This rank's number from 0 to 3, which may differ between ranks. It is sent inside the hash.
        gather: Replaces the transport's allgather.

    Raises:
        TransportError: On every rank, naming the properties and the ranks that differ.
        TransportTimeout: Naming the ranks that did not join the call.
    """
    if transport.size == 1:
        return Agreement((number,), (note,), marks=frozenset([mark]))

    # A record is a 64-bit hash, whose lowest bits are replaced by the mark, and the number.
    signature = facts if isinstance(facts, CallSignature) else CallSignature(facts)
    digest = signature.digest(round_, note) % (_DIGEST_MODULUS >> _MARK_BITS) << _MARK_BITS
    own_record = np.frombuffer(_RECORD.pack(digest + mark, number), np.uint8)
    all_records = np.empty(transport.size * RECORD_BYTES, np.uint8)
    try:
        (gather or transport.allgather)(own_record, all_records)
    except TransportTimeout as error:
        raise name_absent_ranks(transport, error) from error

    # The fields alternate: rank 0's marked digest, rank 0's number, rank 1's marked digest, and so on.
    fields = struct.unpack("<" + "Qd" * transport.size, all_records.data)
    marked_digests = set(fields[::2])
    numbers = fields[1::2]
    marks = frozenset(marked % (1 << _MARK_BITS) for marked in marked_digests)
    if all(marked >> _MARK_BITS == digest >> _MARK_BITS for marked in marked_digests):
        return Agreement(numbers, (note,) * transport.size, marks=marks)

    # The calls or the notes differ. Only their full texts show which.
    described = signature.described(round_)
    sent = described + b"\0" + note  # JSON has no zeros
    parts = [message.split(b"\0", 1) for message in allgather_bytes(transport, sent)]
    if any(description != described for description, _ in parts):
        calls = {rank: json.loads(description) for rank, (description, _) in enumerate(parts)}
        raise TransportError(describe_mismatch(calls))
    notes = tuple(rank_note for _, rank_note in parts)
    return Agreement(numbers, notes, RECORD_BYTES + _LENGTH_BYTES + len(sent), marks)


def describe_mismatch(everyone: Mapping[int, Mapping[str, str]]) -> str:
    """Return an error message that lists each differing property, with its values and their ranks."""
    differing = []
    for key in sorted({key for properties in everyone.values() for key in properties}):
        ranks_by_value: dict[str, list[int]] = {}
        for rank, properties in everyone.items():
            ranks_by_value.setdefault(properties.get(key, "nothing"), []).append(rank)
        if len(ranks_by_value) > 1:
            listing = "; ".join(f"{value} on rank {few(ranks)}" for value, ranks in ranks_by_value.items())
            differing.append(f"{key}: {listing}")
    return f"ranks called different collectives: {', '.join(differing)}; all must make the same calls"


def name_absent_ranks(transport: Transport, error: TransportTimeout) -> TransportTimeout:
    """Return the timeout of a collective's first message, extended by the ranks that have not joined it."""
    if isinstance(transport, GroupTransport):  # Its messages need all ranks.
        return TransportTimeout(f"{error}; torch's flight recorder can name the absent ranks")
    return TransportTimeout(f"{error}; {_roll_call(transport)}")


def _roll_call(transport: Transport) -> str:
    """After a timeout, ping the other ranks and describe which of them have not joined this collective."""
    others = [rank for rank in range(transport.size) if rank != transport.rank]
    ping = np.zeros(1, np.uint8)
    answers = {rank: np.empty(1, np.uint8) for rank in others}
    try:
        # Only a rank that has timed out in this collective sends a ping too, so the silent ranks are absent.
        sends = [transport.isend(ping, rank, _ROLL_CALL_TAG) for rank in others]
        waiting = {
            rank: transport.irecv(answer, rank, _ROLL_CALL_TAG, "no") for rank, answer in answers.items()
        }
        deadline = time.monotonic() + _ROLL_CALL_TIMEOUT
        while waiting and time.monotonic() < deadline:
            waiting = {rank: request for rank, request in waiting.items() if not request.done()}
            for send in sends:
                send.done()  # Polling lets MPI make progress.
            time.sleep(_POLL_INTERVAL)
    except TransportError as error:
        return f"the other ranks cannot be reached: {error}"
    if not waiting:
        return "all ranks wait in this collective"
    return f"waited for rank {few(list(waiting))}"
