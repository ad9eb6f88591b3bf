"""What all ranks must agree on before a collective moves anything, and what each of them brings."""

import json
import struct
import time
from collections.abc import Mapping
from hashlib import blake2b
from typing import Final, NamedTuple

import numpy as np

from hpc_fl.comm.control import allgather_bytes
from hpc_fl.comm.transport import Transport
from hpc_fl.errors import TransportError, TransportTimeout, few

_RECORD: Final = struct.Struct("<Qd")
RECORD_BYTES: Final = _RECORD.size
"""Bytes that a rank sends every other one: a digest of the facts, and its number."""
_LENGTH_BYTES: Final = 8
_WORD: Final = 1 << 64
_ODD: Final = 0x9E3779B97F4A7C15
_ROLL_CALL: Final = 0x7FF0
_ANSWER_WITHIN: Final = 2.0
_GLANCE: Final = 0.01


class CallSignature:
    """What must be alike on all ranks, described once for any number of calls of :func:`compare`."""

    def __init__(self, facts: Mapping[str, object]) -> None:
        self._texts = {key: str(value) for key, value in facts.items()}
        self._digest = _digest(json.dumps(self._texts, sort_keys=True).encode())

    def described(self, round_: int) -> bytes:
        """All of them and the round, as JSON."""
        return json.dumps(self._texts | {"round": str(round_)}, sort_keys=True).encode()

    def digest(self, round_: int, note: bytes) -> int:
        """64 bits that are others for other facts, another round and another note."""
        return (self._digest + round_ * _ODD + (_digest(note) if note else 0)) % _WORD


def _digest(data: bytes) -> int:
    return int.from_bytes(blake2b(data, digest_size=8).digest(), "little")


class Agreement(NamedTuple):
    """What each rank has brought, by rank; ``nbytes``: sent to every other one."""

    numbers: tuple[float, ...]
    notes: tuple[bytes, ...]
    nbytes: int = RECORD_BYTES


def compare(
    transport: Transport,
    facts: Mapping[str, object] | CallSignature,
    number: float = 0.0,
    note: bytes = b"",
    round_: int = 0,
) -> Agreement:
    """Every rank's ``number`` and ``note``, where ``facts`` and ``round_`` are the same on all (collective).

    One small allgather; notes themselves travel only where they differ. Raises :class:`TransportError` on
    every rank, with the same text, where the facts differ: it names them and the ranks;
    :class:`TransportTimeout` names the ranks that did not come.
    """
    if transport.size == 1:
        return Agreement((number,), (note,))
    facts = facts if isinstance(facts, CallSignature) else CallSignature(facts)
    digest = facts.digest(round_, note)
    mine = np.frombuffer(_RECORD.pack(digest, number), np.uint8)
    everyone = np.empty(transport.size * RECORD_BYTES, np.uint8)
    try:
        transport.allgather(mine, everyone)
    except TransportTimeout as error:
        raise TransportTimeout(f"{error}; {_roll_call(transport)}") from error
    records = list(_RECORD.iter_unpack(everyone.tobytes()))
    numbers = tuple(value for _, value in records)
    if all(theirs == digest for theirs, _ in records):
        return Agreement(numbers, (note,) * transport.size)
    described = facts.described(round_)
    sent = described + b"\0" + note  # JSON has no zeros
    parts = [one.split(b"\0", 1) for one in allgather_bytes(transport, sent)]
    if any(theirs != described for theirs, _ in parts):
        raise TransportError(difference({rank: json.loads(theirs) for rank, (theirs, _) in enumerate(parts)}))
    return Agreement(numbers, tuple(theirs for _, theirs in parts), RECORD_BYTES + _LENGTH_BYTES + len(sent))


def difference(everyone: Mapping[int, Mapping[str, str]]) -> str:
    """Which facts differ, and between which ranks: each value with the first few ranks that have it."""
    differing = []
    for key in sorted({key for one in everyone.values() for key in one}):
        ranks: dict[str, list[int]] = {}
        for rank, one in everyone.items():
            ranks.setdefault(one.get(key, "nothing"), []).append(rank)
        if len(ranks) > 1:
            found = "; ".join(f"{value} on rank {few(of)}" for value, of in ranks.items())
            differing.append(f"{key}: {found}")
    return f"ranks called different collectives: {', '.join(differing)}; all must make the same calls"


def _roll_call(transport: Transport) -> str:
    """Who waits here too and who does not, as far as messages still pass."""
    others = [rank for rank in range(transport.size) if rank != transport.rank]
    word = np.zeros(1, np.uint8)
    answers = {rank: np.empty(1, np.uint8) for rank in others}
    try:
        calls = [transport.isend(word, rank, _ROLL_CALL) for rank in others]
        waiting = {rank: transport.irecv(answer, rank, _ROLL_CALL, "no") for rank, answer in answers.items()}
        end = time.monotonic() + _ANSWER_WITHIN
        while waiting and time.monotonic() < end:
            waiting = {rank: request for rank, request in waiting.items() if not request.done()}
            for call in calls:
                call.done()
            time.sleep(_GLANCE)
    except TransportError as error:
        return f"and nobody can be asked: {error}"
    if not waiting:
        return "all ranks wait in this collective"
    return f"waited for rank {few(list(waiting))}"
