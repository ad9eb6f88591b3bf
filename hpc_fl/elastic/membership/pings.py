"""UDP pings between all workers, which show a cut link even if both its ends still reach the store."""

from __future__ import annotations

import socket
from collections.abc import Iterable, Sequence
from contextlib import suppress
from math import inf

from hpc_fl.comm.membership_protocol import Contact


class Pings:
    """Sends this worker's pings and times those of the others. Only one thread may use it.

    Args:
        own: This worker.
        udp: The socket that ``own`` names.
    """

    def __init__(self, own: Contact, udp: socket.socket) -> None:
        self._own, self.socket = own, udp
        self._others: dict[tuple[str, int], Contact] = {}
        self._heard: dict[int, float] = {}
        udp.setblocking(False)

    def follow(self, roster: Sequence[Contact]) -> None:
        """Ping the workers of ``roster`` from now on."""
        self._others = {(one.address, one.port): one for one in roster if one != self._own}
        self._heard = {one.id: self._heard.get(one.id, -inf) for one in self._others.values()}

    def send(self) -> None:
        """Ping every other worker."""
        for address in self._others:
            with suppress(OSError):  # An unreachable host is noticed by its silence.
                self.socket.sendto(b"\0", address)

    def receive(self, now: float) -> None:
        """Take note of the pings that have arrived."""
        with suppress(OSError):
            while True:
                if sender := self._others.get(self.socket.recvfrom(1)[1]):
                    self._heard[sender.id] = now

    def unheard(self, since: float, among: Iterable[int] | None = None) -> list[int]:
        """Return the ids of the other workers that have not been heard since a time."""
        ids = self._heard.keys() if among is None else self._heard.keys() & among
        return [id_ for id_ in ids if self._heard[id_] < since]
