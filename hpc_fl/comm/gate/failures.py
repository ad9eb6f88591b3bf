"""Keeps the text of errors and notes at the site, because it can quote a cell, an id or a path."""

from __future__ import annotations

import logging
import tempfile
from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING

from hpc_fl.comm.gate.declaration import gate_of, site_number, worker_of
from hpc_fl.comm.launchers import launched
from hpc_fl.core.telemetry.log import print_and_log

if TYPE_CHECKING:
    from hpc_fl.comm.transport import Transport


def for_others(transport: Transport, text: str, summary: str) -> str:
    """Return what other ranks may be told of a problem: ``text`` itself, or behind a gate only ``summary``.

    An empty text, which stands for no problem, stays empty.
    """
    return text if not text or gate_of(transport) is None else f"{summary} (the details stay at that site)"


def prints_at_site(transport: Transport) -> bool:
    """Return whether this rank may print private text, because its output stays at its site.

    mpirun and srun forward the output of every rank to the machine that launched them, which is taken to be
    that of rank 0. Sites of a lead, and the nodes of torchrun, have consoles of their own. The launcher of an
    elastic run is taken to be at the site of its first worker.
    """
    if (worker := worker_of(transport)) is not None:
        return not worker.is_forwarded
    if gate_of(transport) is None or transport.rank == 0 or transport.local_size == transport.size:
        return True
    launch = launched()
    # A transport is "apart" if each site has started its own process, as over TLS.
    return getattr(transport, "apart", False) or launch is None or launch.needs_torch


def keep_at_site(transport: Transport, text: str, name: str) -> str:
    """Append private text to a file that only this site reads, and return a phrase that says where.

    The file is ``NAME-RANK.txt`` in the site's own run folder. If the site has none, or shares rank 0's, it
    is a temporary file.
    """
    gate = gate_of(transport)
    file_name = f"{name}-{site_number(transport):04d}"
    try:
        if gate is not None and gate.private_folder is not None:
            gate.private_folder.mkdir(parents=True, exist_ok=True)
            with (gate.private_folder / f"{file_name}.txt").open("a", encoding="utf-8") as private_file:
                private_file.write(f"{text}\n")
            return f"see {file_name}.txt in that site's run folder"
    except OSError:
        pass  # The error at hand may be that the folder cannot be written.

    try:
        with tempfile.NamedTemporaryFile(
            "w", encoding="utf-8", prefix=f"hpc_fl-{file_name}-", suffix=".txt", delete=False
        ) as file:
            file.write(f"{text}\n")
    except OSError as error:
        return f"the details could not be stored at that site ({error.strerror})"
    return f"see {file.name} at that site"


def show_own_notes(transport: Transport, notes: Sequence[str], shared: Collection[str] = ()) -> None:
    """Print a site's notes about its data, or store them if its output is forwarded to another site.

    Rank 0 shows its notes with the run's other events, and without a gate it has those of all ranks. Every
    rank has the notes in ``shared``, so only a site with a console of its own repeats them.
    """
    has_own_console = getattr(transport, "apart", False)
    notes = [note for note in notes if has_own_console or note not in shared]
    if transport.rank == 0 or gate_of(transport) is None or not notes:
        return
    if not prints_at_site(transport):
        where = keep_at_site(transport, "\n".join(notes), "notes")
        notes = [f"notes about the data: {where}"]
    for note in notes:
        level = logging.WARNING if note.startswith("warning: ") else logging.INFO
        print_and_log(__name__, level, note if has_own_console else f"rank {transport.rank}: {note}")
