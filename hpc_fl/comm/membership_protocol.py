"""The JSON messages between the workers and the coordinator of an elastic run.

A generation is one fixed group of workers, and lasts until a worker joins or is lost. A commit is a snapshot
in memory to which the workers can roll back. Only the standard library is imported.
"""

from __future__ import annotations

import hmac
import json
import os
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, Final, Self

from hpc_fl.comm.inherited import claim, is_inherited
from hpc_fl.core.json_input import parse_json
from hpc_fl.core.outputs import replace_durably
from hpc_fl.errors import ConfigError

TICKET_FILE: Final = "elastic.json"
TICKET_VARIABLE: Final = "HPC_FL_TICKET"
VERSION_KEY: Final = "version"
"""The store's key of a number that changes with every announcement."""
ANNOUNCEMENT_KEY: Final = "announcement"
BEAT: Final = 0.05
"""The seconds between two heartbeats, and between two readings of them, while the group changes."""
MAX_LINE: Final = 1 << 20
"""The most bytes in one message on a worker's connection."""
STORE_LOST: Final = "the loss of the store"
"""The reason for the stop of a run whose workers have all lost the store."""


def status_key(worker: int) -> str:
    """Return the store's key of a worker's :class:`Status`."""
    return f"status/{worker}"


@dataclass(frozen=True)
class Rules:
    """The limits of an elastic run. Times are in seconds.

    Attributes:
        silence: A worker or a link that is silent for this long is lost.
        wait: The longest wait for enough workers, for the store, or for space on the disk.
        round_timeout: A worker that is still computing this long after the last commit has hung.
        min_ranks: The fewest ranks with which training continues.
    """

    silence: float = 10.0
    wait: float = 300.0
    round_timeout: float = 1800.0
    min_ranks: int = 1

    @property
    def interval(self) -> float:
        """The seconds between two heartbeats of a worker that trains."""
        return min(0.2, max(BEAT, self.silence / 10))


@dataclass(frozen=True)
class Ticket:
    """The address of a run's coordinator, and the secret that admits a worker.

    Attributes:
        address: The coordinator's IPv4 or IPv6 address.
        port: The port on which it admits workers.
        secret: The run's secret, in hexadecimal.
        slot: The number that the launcher gave this worker, or None for a worker that joins by itself.
        spare: Whether this worker enters only to replace a lost one.
        config: The configuration with which the run was started, if it has one.
    """

    address: str
    port: int
    secret: str = field(repr=False)
    slot: int | None = None
    spare: bool = False
    config: Mapping[str, Any] | None = field(default=None, repr=False)

    def settings(self, *, has_policy: bool) -> dict[str, Any]:
        """Return ``config``. A site with a policy does not let the ticket choose where its modules are."""
        settings = dict(self.config or {})
        if has_policy:
            settings.pop("pythonpath", None)
        return settings

    def prove(self, challenge: str) -> str:
        """Return the answer to a challenge, which shows the secret without revealing it."""
        return hmac.new(self.secret.encode(), challenge.encode(), "sha256").hexdigest()

    def environment(self, slot: int | None, *, spare: bool = False) -> dict[str, str]:
        """Return the environment variables of the worker in ``slot``. They contain the secret."""
        return {TICKET_VARIABLE: json.dumps([self.address, self.port, self.secret, slot, spare])}

    @classmethod
    def from_environment(cls) -> Self | None:
        """Return the ticket that a launcher gave this process, or None. Its subprocesses then get None."""
        if not (text := os.environ.get(TICKET_VARIABLE)) or is_inherited([TICKET_VARIABLE]):
            return None
        claim([TICKET_VARIABLE])
        try:
            return cls(*json.loads(text))
        except ValueError, TypeError:
            raise ConfigError(f"{TICKET_VARIABLE} is malformed. Only hpc-fl sets it, so unset it.") from None

    def write(self, path: Path) -> None:
        """Write the ticket to a file that only its owner can read. Raises OSError."""
        content = {"address": self.address, "port": self.port, "secret": self.secret, "config": self.config}
        replace_durably(path, json.dumps(content).encode(), private=True, concurrent=True)

    @classmethod
    def read(cls, path: Path) -> Self:
        """Read a ticket from a run's folder, or from a copy of its ``elastic.json``.

        Raises:
            ConfigError: If there is no such file, or it is damaged.
        """
        file = path / TICKET_FILE if path.is_dir() else path
        try:
            content = parse_json(file.read_text())
        except OSError as error:
            raise ConfigError(
                f"--join: cannot read {file} ({error.strerror}). A run has this file only while it trains "
                "with --elastic and the store backend (--elastic-backend store). Start or resume it that way."
            ) from None
        except ValueError:
            content = None
        match content:
            case {"address": str(address), "port": int(port), "secret": str(secret), "config": dict() | None}:
                return cls(address, port, secret, config=content["config"])
        raise ConfigError(f"--join: {file} is damaged. Copy it again from the run's folder.")


@dataclass(frozen=True)
class Contact:
    """An admitted worker.

    Attributes:
        id: Its number at the coordinator, which counts up and is never reused.
        name: Its name in messages and records, such as ``worker2@node7``.
        host: A string that is equal for the workers of one host.
        address: The address on which it receives pings.
        port: The UDP port on which it receives pings.
    """

    id: int
    name: str
    host: str
    address: str
    port: int


@dataclass(frozen=True)
class Status:
    """The heartbeat of a worker.

    Attributes:
        beat: A counter that changes with every heartbeat.
        waiting: Whether its training thread waits for the generation after ``left``.
        left: The newest generation in which it will take no further part.
        committed: The generation of its last commit.
        rounds: The number of new rounds that it has committed.
        known: The highest id in the roster that it has read.
        unheard: The workers of that roster that have not answered its pings lately.
        problem: Why it could not connect to its last generation, or "".
        saved: The round of the newest checkpoint that it can resume from, or 0.
        handing_over: Whether it wants to leave, and stays only until a spare has entered.
    """

    beat: int = 0
    waiting: bool = False
    left: int = 0
    committed: int = 0
    rounds: int = 0
    known: int = -1
    unheard: list[int] = field(default_factory=list)
    problem: str = ""
    saved: int = 0
    handing_over: bool = False


@dataclass(frozen=True)
class Announcement:
    """The coordinator's decisions.

    Attributes:
        generation: The number of the newest generation, from 1, or 0 before the first.
        members: Its workers, by rank.
        port: The port of the store in which they meet.
        broken: Whether it has ended.
        joining: Whether newcomers wait, so that it should end at its next commit.
        stop: The reason to write a checkpoint and stop at the next commit, or None.
        roster: All admitted workers, including spares.
        spares: The number of other workers that wait, and could enter.
    """

    generation: int = 0
    members: list[Contact] = field(default_factory=list)
    port: int = 0
    broken: bool = True
    joining: bool = False
    stop: str | None = None
    roster: list[Contact] = field(default_factory=list)
    spares: int = 0

    def encode(self) -> str:
        """Return the announcement as JSON."""
        return json.dumps(asdict(self))

    @classmethod
    def decode(cls, text: bytes) -> Self:
        """Return the announcement that :meth:`encode` has written."""
        fields = json.loads(text)
        contacts = {key: [Contact(**contact) for contact in fields[key]] for key in ("members", "roster")}
        return cls(**fields | contacts)


def encode_line(message: Mapping[str, object]) -> bytes:
    """Return a message for a worker's connection, which carries one JSON object per line."""
    return json.dumps(message).encode() + b"\n"


def take_lines(received: bytearray) -> list[dict[str, Any]]:
    """Remove the complete messages from ``received`` and return them. Raises ValueError for other bytes."""
    *lines, rest = received.split(b"\n")
    if len(rest) > MAX_LINE:
        raise ValueError("the message is too long")
    received[:] = rest
    try:
        messages = [json.loads(line) for line in lines]
    except RecursionError:
        raise ValueError("the message is nested too deeply") from None
    if not all(isinstance(message, dict) for message in messages):
        raise ValueError("the message is no JSON object")
    return messages
