"""The transport between a lead and its sites over TLS."""

from __future__ import annotations

import os
from collections.abc import Hashable, Sequence
from hashlib import sha256
from pathlib import Path
from typing import Final, NoReturn, cast

from hpc_fl.comm.control import allgather_bytes
from hpc_fl.comm.threads.transport import InProcessTransport
from hpc_fl.comm.window import Window
from hpc_fl.errors import TransportError
from hpc_fl.sites.tls.hub import RecordControl, RemoteHub
from hpc_fl.sites.tls.lead import LeadHub
from hpc_fl.sites.tls.messages import WORLD, failure_text, group_name
from hpc_fl.sites.tls.site import SiteHub

_BOOT_ID: Final = Path("/proc/sys/kernel/random/boot_id")


class TlsTransport(InProcessTransport):
    """An :class:`InProcessTransport` whose hub sends messages over TLS.

    A reduction delivers every rank's buffer to every rank, so this suits only a few sites.
    """

    name = "TLS"
    apart = True
    """Whether each rank has its own console, so that errors must be printed on every rank."""
    _hub: RemoteHub

    def watch_control(self, record: RecordControl) -> None:
        """Call ``record(name, nbytes)`` for each message that the hub itself has sent or will send.

        The names are greeting, machine, failure, stop, alive and goodbye. Any thread may make the call.
        """
        self._hub.watch_control(record)

    def locate(self, machines: Sequence[bytes]) -> None:
        """Set `local_rank` and `local_size`, given an identifier of each rank's machine."""
        self._machines = machines
        self.local_rank = machines[: self.rank].count(machines[self.rank])
        self.node = machines.index(machines[self.rank])  # the lowest rank on this machine
        self.local_size = machines.count(machines[self.rank])

    def _subgroup(self, ranks: list[int], name: Hashable) -> TlsTransport:
        name = group_name(name, [self._hub.members[self._group][rank] for rank in ranks])
        group = cast("TlsTransport", super()._subgroup(ranks, name))
        group.locate([self._machines[rank] for rank in ranks])
        return group

    def window(self, elements: int) -> Window:  # type: ignore[override]
        raise TransportError(
            "over TLS no rank can write into another's memory, as cohort.first and comm.balance need: leave "
            "these out"
        )

    def abort(self, code: int) -> NoReturn:
        self._hub.fail(failure_text(self._hub.who, code), code=code)
        raise SystemExit(code)

    def close(self) -> None:
        """On the world group, wait for all ranks and close the connections. On a subgroup, do nothing."""
        if self._group == WORLD and not self._hub.closed:
            self.barrier()
            self._hub.close()


def transport_of(hub: LeadHub | SiteHub) -> TlsTransport:
    """Create the transport of the lead and all sites. Every rank must call it."""
    transport = TlsTransport(hub, WORLD, range(hub.size), hub.rank)
    machine = machine_id()
    hub.note_control("machine", len(machine))
    transport.locate(allgather_bytes(transport, machine))
    return transport


def machine_id() -> bytes:
    """Return an opaque identifier of this machine. Host names alone are not unique across institutions."""
    try:
        boot = _BOOT_ID.read_bytes()
    except OSError:
        boot = b""
    return sha256(boot + os.uname().nodename.encode()).digest()
