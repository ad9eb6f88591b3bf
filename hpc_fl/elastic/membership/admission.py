"""The coordinator's connections: a worker proves the run's secret, and then stays connected.

::

    coordinator   {"challenge": ...}
    worker        {"proof": ..., "hostname": ..., "host": ..., "facts": {...}, "slot": ..., "ping": [...]}
    coordinator   {"contact": {...}, "rules": {...}, "store": PORT, "device": N}   or   {"refused": REASON}
    ...
    worker        {"finished": CODE}
    coordinator   {"end": CODE, "reason": ..., "finished": ...}

The kernel closes the connection of a process that dies, so a killed worker is noticed without any time limit.
"""

from __future__ import annotations

import hmac
import secrets
import selectors
import socket
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from itertools import count
from typing import Any, Final

from hpc_fl.comm.membership_protocol import Contact, Ticket, encode_line, take_lines
from hpc_fl.comm.torch.addresses import listen
from hpc_fl.errors import escape_controls

_GREETING_SECONDS: Final = 30.0
_MOST_SHOWN: Final = 80
"""The most characters of a stranger's text in a message."""


@dataclass(eq=False)
class Connection:
    """The connection of one process.

    Attributes:
        contact: The worker, once it has been admitted.
        slot: The number that the launcher gave it, if any.
        spare: Whether it enters only to replace a lost worker.
        finished: The exit code with which it has ended the run, if it has.
        closed: Whether the connection has ended.
        device: The number that selects its GPU.
    """

    socket: socket.socket
    challenge: str = field(default_factory=lambda: secrets.token_hex(16))
    since: float = field(default_factory=time.monotonic)
    received: bytearray = field(default_factory=bytearray)
    contact: Contact | None = None
    slot: int | None = None
    spare: bool = False
    finished: int | None = None
    closed: bool = False
    device: int = 0

    def send(self, **message: object) -> None:
        """Send a short message. A failure shows as the end of the connection."""
        with suppress(OSError):
            self.socket.sendall(encode_line(message))


class Admission:
    """Accepts connections and admits the workers that belong to the run.

    Args:
        address: The address to listen on.
        welcome: Entries of the answer to every admitted worker.
        first_free_slot: The number in the name of the first worker that has no slot.
        say: Receives a line about each refusal.

    Attributes:
        ticket: The address and the secret.
    """

    def __init__(
        self, address: str, welcome: Mapping[str, object], first_free_slot: int, say: Callable[[str], None]
    ) -> None:
        self._listener = listen(address)
        self._listener.setblocking(False)
        self.ticket = Ticket(address, self._listener.getsockname()[1], secrets.token_hex(32))
        self._welcome = welcome
        self._say = say
        self._free_slot = first_free_slot
        self._selector = selectors.DefaultSelector()
        self._selector.register(self._listener, selectors.EVENT_READ)
        self._connections: set[Connection] = set()
        self._facts: dict[str, object] = {}
        self._slots: set[int] = set()
        self._ids = count()

    def poll(self, seconds: float) -> list[Connection]:
        """Handle the next traffic, waiting at most ``seconds`` for it. Return the newly admitted workers."""
        admitted = []
        for key, _ in self._selector.select(seconds):
            if key.data is None:  # Only the listener is registered without a Connection.
                self._accept()
            elif self._read(key.data):
                admitted.append(key.data)

        cutoff = time.monotonic() - _GREETING_SECONDS
        overdue = [conn for conn in self._connections if conn.contact is None and conn.since < cutoff]
        for connection in overdue:
            self.drop(connection)
        return admitted

    def _accept(self) -> None:
        with suppress(OSError):  # The last connection has been accepted.
            while True:
                connection = Connection(self._listener.accept()[0])
                connection.socket.setblocking(False)
                connection.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                self._connections.add(connection)
                self._selector.register(connection.socket, selectors.EVENT_READ, connection)
                connection.send(challenge=connection.challenge)

    def _read(self, connection: Connection) -> bool:
        """Read from a connection, and return whether that has admitted its worker."""
        was_admitted = connection.contact is not None
        try:
            data = connection.socket.recv(1 << 16)
            connection.received += data
            for message in take_lines(connection.received):
                if connection.contact is not None:
                    connection.finished = int(message["finished"])
                elif not connection.closed:
                    self._answer(connection, message)
        except OSError, ValueError, KeyError, TypeError, AttributeError:  # A malformed message ends it too.
            data = b""
        if not data:
            self.drop(connection)
        return connection.contact is not None and not was_admitted

    def _answer(self, connection: Connection, greeting: Mapping[str, Any]) -> None:
        """Admit a worker whose secret and settings are the run's, or else refuse it and say why."""
        hostname = _shown(greeting["hostname"])
        expected = self.ticket.prove(connection.challenge)
        if hmac.compare_digest(str(greeting["proof"]).encode(), expected.encode()):
            reason = self._difference(greeting["facts"])
        else:
            reason = "its secret is not the run's. Use the elastic.json that is now in the run's folder"
        if reason:
            name = f"process {_shown(greeting['pid'])} on {hostname}"
            self._say(f"{name} was refused: {reason}")
            connection.send(refused=f"{name} was refused: {reason}")
            self.drop(connection)
            return

        address, port = greeting["ping"]
        # The first worker that reports a setting fixes its value for the run.
        self._facts = dict(greeting["facts"]) | self._facts
        # A process that inherits a worker's environment must not take that worker's place.
        connection.slot = None if greeting["slot"] in self._slots else greeting["slot"]
        connection.spare = bool(greeting["spare"])
        name = f"worker{self._number(connection.slot)}@{hostname}"
        device = greeting.get("device")
        connection.device = self._free_device(str(greeting["host"])) if device is None else int(device)
        connection.contact = Contact(next(self._ids), name, str(greeting["host"]), str(address), int(port))
        connection.send(contact=asdict(connection.contact), device=connection.device, **self._welcome)

    def _free_device(self, host: str) -> int:
        taken = {conn.device for conn in self._connections if conn.contact and conn.contact.host == host}
        return next(number for number in count() if number not in taken)

    def _number(self, slot: int | None) -> int:
        """Return the number in a new worker's name."""
        if slot is not None:
            self._slots.add(slot)
        number = self._free_slot if slot is None else slot
        self._free_slot = max(self._free_slot, number + 1)
        return number

    def _difference(self, facts: Mapping[str, object]) -> str:
        """Describe the first fact in which a worker differs from those before it, or return ""."""
        for name, value in facts.items():
            if (expected := self._facts.get(name, value)) != value:
                return (
                    f"its {_shown(name)} is {_shown(value)}, but the run has {_shown(expected)}. Start it "
                    "with the same installation, model and configuration"
                )
        return ""

    def drop(self, connection: Connection) -> None:
        """Close a connection."""
        if not connection.closed:
            connection.closed = True
            self._connections.remove(connection)
            self._selector.unregister(connection.socket)
            connection.socket.close()

    def stop_listening(self) -> None:
        """Turn away the processes that have not been admitted yet, and all that come later."""
        self._listener.close()
        not_admitted = [connection for connection in self._connections if connection.contact is None]
        for connection in not_admitted:
            self.drop(connection)

    def close(self) -> None:
        """Close the listener and all connections."""
        self.stop_listening()
        for connection in list(self._connections):
            self.drop(connection)
        self._selector.close()


def _shown(value: object) -> str:
    return escape_controls(" ".join(str(value).split()))[:_MOST_SHOWN]
