"""Puts a gate before a transport, and declares the kind and the protection of its messages."""

from __future__ import annotations

from hpc_fl.comm.gate.gate import Gate
from hpc_fl.comm.gate.kind import MessageKind, Protection
from hpc_fl.comm.gate.kinds.control import CONNECTION, CONTROL_FRAMES
from hpc_fl.comm.gate.transport import GatedTransport
from hpc_fl.comm.gate.worker import SiteWorker
from hpc_fl.comm.transport import Transport

__all__ = ["MessageKind", "Protection", "declare", "gate_of", "protected", "with_gate"]


def with_gate(transport: Transport, gate: Gate | None = None) -> Transport:
    """Return a view of ``transport`` whose messages pass through a gate. This does not communicate.

    A transport that has a gate keeps it, so that one gate sees all messages of a rank. Otherwise it gets
    ``gate``, or a new one.
    """
    if isinstance(transport, GatedTransport):
        return transport
    gate = gate or Gate()
    # The TLS transport also sends control frames by itself. They bypass the view, so it reports each one.
    if (watch := getattr(transport, "watch_control", None)) is not None:
        watch(lambda name, nbytes: gate.count(CONTROL_FRAMES.get(name, CONNECTION), None, nbytes))
    return GatedTransport(transport, gate)


def gate_of(transport: Transport) -> Gate | None:
    """Return the gate of a transport, or None if it has none, as in a run without ``data.local``."""
    return transport.gate if isinstance(transport, GatedTransport) else None


def worker_of(transport: Transport) -> SiteWorker | None:
    """Return this site's identity in an elastic run under ``data.local``, and None in any other run."""
    return transport.gate.worker if isinstance(transport, GatedTransport) else None


def site_number(transport: Transport) -> int:
    """Return the number that names this site's files: its rank, or its worker's number if ranks change."""
    worker = worker_of(transport)
    return transport.rank if worker is None else worker.number


def declare(transport: Transport, kind: MessageKind) -> Transport:
    """Return a view of ``transport`` whose messages are of this kind, as are those of its subgroups.

    The view is unprotected, even if ``transport`` was protected. A transport without a gate is returned as
    it is.
    """
    return transport.view(kind, None) if isinstance(transport, GatedTransport) else transport


def protected(transport: Transport, protection: Protection) -> Transport:
    """Return a view of ``transport`` for buffers that the caller has masked or encrypted. The kind is kept.

    A transport without a gate is returned as it is.
    """
    return transport.view(transport.kind, protection) if isinstance(transport, GatedTransport) else transport
