"""Keeps metrics.jsonl whole in every run folder, because any site of an elastic run can become rank 0."""

from __future__ import annotations

from collections import deque
from pathlib import Path
from zlib import crc32

from hpc_fl.comm.control import allgather_integers, broadcast_bytes
from hpc_fl.comm.gate import declare
from hpc_fl.comm.gate.kinds.control import RECORDS
from hpc_fl.comm.transport import Transport
from hpc_fl.core.telemetry.jsonl import CHUNK_BYTES, JsonlSink, chunks_of, replace_lines
from hpc_fl.core.telemetry.ledger import RECOVERY, REPLICATION, Ledger
from hpc_fl.engine.callbacks.base import Callback


class RecordCopies(Callback):
    """Sends rank 0's records to the other folders before each commit. Every rank must call :meth:`open`.

    Args:
        transport: All ranks of the run.
        path: The metrics file in this rank's folder, or None if another rank writes that folder.
        ledger: Counts the bytes that are sent.
    """

    def __init__(self, transport: Transport, path: Path | None, ledger: Ledger) -> None:
        self._transport = declare(transport, RECORDS)
        self._path = path
        self._ledger = ledger
        self._copied = 0  # The bytes of the file that every folder has.
        self._unreported = 0  # The bytes that ``open`` has sent and the ledger has yet to count.

    def open(self, after_round: int | None, *, recovering: bool) -> None:
        """Give every folder the longest of the copies, before rank 0 opens its own.

        See :class:`JsonlSink` for the arguments.
        """
        transport = self._transport
        path = self._path
        fingerprint = (-1, 0, 0)  # A rank without a file has -1 lines.
        if path is not None:
            JsonlSink(path, after_round, recovering=recovering).close()
            fingerprint = _fingerprint(path)
        table = allgather_integers(transport, *fingerprint)  # (ranks, 3): lines, length and checksum.
        source = int(table[:, 0].argmax())
        self._copied = length = int(table[source, 1])
        has_file = table[:, 0] >= 0
        if (table[has_file] == table[source]).all():
            return

        is_source = transport.rank == source
        # The other ranks pass one empty placeholder for each chunk that they will receive.
        outgoing = (
            chunks_of(path, length) if is_source and path else (b"" for _ in range(0, length, CHUNK_BYTES))
        )
        chunks = (broadcast_bytes(transport, chunk, source) for chunk in outgoing)
        self._unreported = length * (transport.size - 1) if is_source else 0
        try:
            if path is not None and fingerprint != tuple(table[source]):
                replace_lines(path, chunks)
        finally:
            deque(chunks, 0)  # Every rank takes part in all broadcasts, also if it cannot write.

    def before_commit(self) -> None:
        transport = self._transport
        path = self._path
        lines = b""
        if transport.rank == 0 and path is not None:
            with path.open("rb") as file:
                file.seek(self._copied)
                lines = file.read()
            self._ledger.add(REPLICATION, len(lines) * (transport.size - 1))
        lines = broadcast_bytes(transport, lines)
        self._ledger.add(RECOVERY, self._unreported)  # The ledger was cleared when the rounds began.
        self._copied += len(lines)
        self._unreported = 0
        if transport.rank > 0 and path is not None:
            with path.open("ab") as file:
                file.write(lines)


def _fingerprint(path: Path) -> tuple[int, int, int]:
    """Return the number of lines, the length and the checksum of a file."""
    lines = 0
    length = path.stat().st_size
    checksum = 0
    for chunk in chunks_of(path, length):
        lines += chunk.count(b"\n")
        checksum = crc32(chunk, checksum)
    return lines, length, checksum
