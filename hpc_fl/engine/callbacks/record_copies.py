"""Keeps metrics.jsonl whole in every run folder, because any site of an elastic run can become rank 0."""

from __future__ import annotations

from pathlib import Path
from zlib import crc32

from hpc_fl.checkpoint.files import replace_durably
from hpc_fl.comm.control import allgather_integers, broadcast_bytes
from hpc_fl.comm.gate import declare
from hpc_fl.comm.gate.kinds.control import RECORDS
from hpc_fl.comm.transport import Transport
from hpc_fl.core.telemetry.jsonl import JsonlSink
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.elastic.replicas import RECOVERY, REPLICATION
from hpc_fl.engine.callbacks.base import Callback


class RecordCopies(Callback):
    """Sends rank 0's records to the other folders before each commit. Every rank must call :meth:`open`.

    Args:
        transport: All ranks of the run.
        path: The metrics file in this rank's folder, or None if another rank writes that folder.
        ledger: Counts the bytes that are sent.
    """

    def __init__(self, transport: Transport, path: Path | None, ledger: Ledger) -> None:
        self._transport, self._path, self._ledger = declare(transport, RECORDS), path, ledger
        self._copied = self._unreported = 0

    def open(self, after_round: int | None, *, recovering: bool) -> None:
        """Give every folder the longest of the copies, before rank 0 opens its own.

        See :class:`JsonlSink` for the arguments.
        """
        transport, path, own = self._transport, self._path, b""
        if path is not None:
            JsonlSink(path, after_round, recovering=recovering).close()
            own = path.read_bytes()
        mine = (-1, 0, 0) if path is None else (own.count(b"\n"), len(own), crc32(own))
        table = allgather_integers(transport, *mine)
        source = int(table[:, 0].argmax())
        self._copied = int(table[source, 1])
        if (table[table[:, 0] >= 0] != table[source]).any():
            whole = broadcast_bytes(transport, own, source)
            self._unreported = len(whole) * (transport.size - 1) if transport.rank == source else 0
            if path is not None and whole != own:
                replace_durably(path, whole)

    def before_commit(self) -> None:
        transport, path, lines = self._transport, self._path, b""
        if transport.rank == 0 and path is not None:
            with path.open("rb") as file:
                file.seek(self._copied)
                lines = file.read()
            self._ledger.add(REPLICATION, len(lines) * (transport.size - 1))
        lines = broadcast_bytes(transport, lines)
        self._ledger.add(RECOVERY, self._unreported)  # The ledger was cleared when the rounds began.
        self._copied, self._unreported = self._copied + len(lines), 0
        if transport.rank > 0 and path is not None:
            with path.open("ab") as file:
                file.write(lines)
