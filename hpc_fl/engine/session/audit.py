"""Puts the gate before a site's transport, and directs its audit log into the site's run folder.

Under ``data.local``, the gate admits and counts every message that leaves the site. The audit log lists them.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from functools import cache, partial
from pathlib import Path
from socket import gethostname

from hpc_fl.comm.gate import Gate, gate_of, with_gate
from hpc_fl.comm.gate.declaration import site_number, worker_of
from hpc_fl.comm.staging import with_staging
from hpc_fl.comm.transport import Transport
from hpc_fl.config import Config
from hpc_fl.config.accept import UNDECLARED_MESSAGES, how_to_accept
from hpc_fl.core.telemetry.audit import Audit
from hpc_fl.engine.assemble import RunContext
from hpc_fl.engine.callbacks.audit import AuditLogging
from hpc_fl.engine.callbacks.base import Callback
from hpc_fl.engine.metrics import KINDS
from hpc_fl.engine.rundir import RunDir, new_folder
from hpc_fl.errors import HpcFlError


def behind_gate(
    transport: Transport,
    config: Config,
    run_dir: Path | str | None,
    *,
    resume: bool,
    gate: Gate | None = None,
) -> Transport:
    """Return the transport that a run uses: under ``data.local``, one that has a gate.

    The gate buffers its counts until :func:`log_set_up` names the run folder. If the run fails before, they
    are written to ``run_dir``, or to a new folder if there is none or it belongs to another run. A worker of
    an elastic run passes the same ``gate`` in every generation.
    """
    if not config.data.local:
        return transport
    gated = with_gate(with_staging(transport), gate)

    def open_log() -> Audit:
        folder = None if run_dir is None else RunDir(Path(run_dir))
        if folder is None or (folder.holds_run() and not resume):
            folder = new_folder(config)
        folder.protect(config)
        return _audit(folder, gated)

    gate = gate_of(gated)
    if gate is not None and gate.open_log is None and _keeps_log(config):
        gate.open_log = cache(open_log)
    return gated


def log_set_up(transport: Transport, config: Config, folder: Path, first: Path) -> None:
    """Apply the agreed configuration to the gate, and log the set-up in ``folder`` from now on.

    ``first`` is the run folder of rank 0.
    """
    if (gate := gate_of(transport)) is not None:
        RunDir(folder).protect(config)
        gate.secure = config.exchange.secure is not None
        gate.write_ahead = True
        gate.open_log = cache(partial(_audit, RunDir(folder), transport)) if _keeps_log(config) else None
        gate.folder = folder
        if gate.worker is None or gate.worker.generation == 1:  # A later rank 0 does not name its folder.
            # The site's folder is private unless it is the one that rank 0 has announced.
            gate.private_folder = None if first.exists() and folder.resolve() == first.resolve() else folder


def decide_on_undeclared(
    transport: Transport, config: Config, unlisted: Collection[str], forbidden: Collection[str]
) -> None:
    """Let undeclared messages through the gate if the run accepts them.

    ``unlisted`` are the entries that a stored run accepts besides those of ``config``, and ``forbidden``
    those that this site's policy forbids.
    """
    if (gate := gate_of(transport)) is not None:
        gate.refuse_undeclared = UNDECLARED_MESSAGES not in (*config.accept, *unlisted)
        if UNDECLARED_MESSAGES not in forbidden:
            gate.how_to_accept = how_to_accept(UNDECLARED_MESSAGES, config.accept)


def end_set_up(transport: Transport) -> None:
    """Log the rest of the set-up. From now on, the audit log gets one line per round."""
    if (gate := gate_of(transport)) is not None:
        gate.write_ahead = False
        gate.flush("set-up")


@contextmanager
def logged_on_error(transport: Transport) -> Iterator[None]:
    """Write the messages that are not yet in the audit log if the block raises."""
    try:
        yield
    except BaseException:
        if (gate := gate_of(transport)) is not None:
            with suppress(OSError, HpcFlError):  # The original error is the one to report.
                gate.flush("error")
        raise


@contextmanager
def logged(transport: Transport) -> Iterator[None]:
    """Write the messages that are not yet in the audit log when the block ends, however it ends."""
    with logged_on_error(transport):
        yield
    if (gate := gate_of(transport)) is not None:
        gate.flush("end")


def make_audit_log(folder: RunDir, context: RunContext, privacy: Callback | None) -> AuditLogging | None:
    """Return the callback that logs what this rank sends in each round, or None if the run keeps no log."""
    if not _keeps_log(context.config):
        return None
    names = context.parties.store.names
    hosted = context.parties.store.party_ids
    gate = gate_of(context.world)
    parties = ", ".join(names[party] for party in hosted) if names else f"parties: {len(hosted)}"
    log = _audit(folder, context.world, parties)
    if gate is not None:
        gate.open_log = lambda: log
    return AuditLogging(log, dict if privacy is None else privacy.metrics, context.record, hosted, gate)


def _keeps_log(config: Config) -> bool:
    return config.data.local if config.telemetry.audit is None else config.telemetry.audit


def _audit(folder: RunDir, transport: Transport, parties: str = "") -> Audit:
    facts = {"host": gethostname(), "parties": parties}
    worker = worker_of(transport)
    if worker is not None:
        facts["worker"] = worker.name
    return Audit(folder.sent(site_number(transport)), facts, KINDS)
