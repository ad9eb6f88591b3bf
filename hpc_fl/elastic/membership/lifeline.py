"""A worker's connection to the coordinator. :mod:`.admission` describes the messages."""

from __future__ import annotations

import os
import socket
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final

from hpc_fl.comm.membership_protocol import Contact, Rules, Ticket, encode_line, take_lines
from hpc_fl.comm.torch import addresses
from hpc_fl.elastic.membership.base import RunEndedError
from hpc_fl.errors import ConfigError

_ANSWER_SECONDS: Final = 30.0
_PING_BUFFER_BYTES: Final = 1 << 20
"""All workers ping one for which they all wait. The system may grant less."""


class Lifeline:
    """Connects to the coordinator and has this worker admitted.

    Args:
        ticket: The coordinator's address and the run's secret.
        facts: JSON values, by a name for messages, that must equal those of the other workers.
        interface: The network interface for the other workers. By default it is the one to the coordinator.

    Attributes:
        contact: This worker.
        rules: The limits of the run.
        store_port: The port of the store for heartbeats.
        device_rank: LOCAL_RANK, or else the lowest number that no other worker of this host has.
        ping_socket: The UDP socket that ``contact`` names, for answering pings. The caller closes it.
        end: The coordinator's last word, once :meth:`read` has received it.
        closed: Whether the connection has ended.

    Raises:
        ConfigError: If no coordinator answers, or it refuses this worker.
    """

    def __init__(self, ticket: Ticket, facts: Mapping[str, object], interface: str | None) -> None:
        self.end: RunEndedError | None = None
        self.closed = False
        self._received = bytearray()
        self._messages: list[dict[str, Any]] = []
        family = addresses.family_of(ticket.address)
        self.socket = socket.socket(family)
        self.ping_socket = socket.socket(family, socket.SOCK_DGRAM)
        try:
            answer = self._introduce(ticket, facts, interface)
            if "refused" in answer:
                raise ConfigError(str(answer["refused"]))
            self.contact = Contact(**answer["contact"])
            self.rules = Rules(**answer["rules"])
            self.store_port = int(answer["store"])
            self.device_rank = int(answer["device"])
        except (OSError, ValueError, KeyError, TypeError, ConfigError) as error:
            self.ping_socket.close()
            self.socket.close()
            if isinstance(error, ConfigError):
                raise
            raise ConfigError(
                f"no elastic run answers at {ticket.address}:{ticket.port} ({error}). Check that the run is "
                "still training, and that this host can reach its launcher."
            ) from None
        self._handle_messages()

    def _introduce(
        self, ticket: Ticket, facts: Mapping[str, object], interface: str | None
    ) -> dict[str, Any]:
        self.socket.settimeout(_ANSWER_SECONDS)
        self.socket.connect((ticket.address, ticket.port))
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

        ping_address = None if addresses.is_loopback(ticket.address) else addresses.chosen_address(interface)
        self.ping_socket.bind((ping_address or self.socket.getsockname()[0], 0))
        self.ping_socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _PING_BUFFER_BYTES)

        hostname = os.environ.get("SLURMD_NODENAME") or socket.gethostname().partition(".")[0]
        local_rank = os.environ.get("LOCAL_RANK", "")
        greeting = {
            "proof": ticket.prove(str(self._next()["challenge"])),
            "hostname": hostname,
            "host": f"{hostname} {addresses.host_id()}",
            "pid": os.getpid(),
            "slot": ticket.slot,
            "spare": ticket.spare,
            "device": int(local_rank) if local_rank.isdecimal() else None,
            "ping": self.ping_socket.getsockname()[:2],
            "facts": dict(facts),
        }
        self.socket.sendall(encode_line(greeting))
        return self._next()

    def _next(self) -> dict[str, Any]:
        while not self._messages:
            self._receive()
        return self._messages.pop(0)

    def _receive(self) -> None:
        if not (data := self.socket.recv(1 << 16)):
            raise ConnectionError("the connection was closed")
        self._received += data
        self._messages += take_lines(self._received)

    def read(self) -> None:
        """Read what has arrived. Call this only if the socket is readable."""
        try:
            self._receive()
        except OSError, ValueError:
            self.closed = True
        self._handle_messages()

    def _handle_messages(self) -> None:
        while self._messages:
            message = self._messages.pop(0)
            self.end = RunEndedError(message["reason"], message["end"], finished=message["finished"])

    def report_finished(self, code: int) -> None:
        """Tell the coordinator that the run has ended with an exit code."""
        with suppress(OSError):
            self.socket.sendall(encode_line({"finished": code}))

    def close(self) -> None:
        """End the connection, also for forked children that have inherited it."""
        with suppress(OSError):
            self.socket.shutdown(socket.SHUT_RDWR)
        self.socket.close()
