"""The messages of the TLS protocol, and the checks that bind each one to its authenticated sender.

=====================  ==========  ======================================================================
fields                 sender      meaning
=====================  ==========  ======================================================================
(plain text)           site        The greeting: its release and its clock.
refused                lead        The answer to a greeting that is not accepted.
rank, names, told      lead        The welcome: the run begins.
to, key, rank, body    any         Data. The lead relays it to the world ranks in ``to``.
failure, code          site        The site ends the run. It sends no text, which could quote its data.
failure, lost          lead        The run has ended. If a connection was lost, all reconnect.
told                   site        The name of the signal on which the site asks all to stop.
asked; alive           lead; site  A probe of a connection, and its answer.
again                  lead        All reconnect after this round.
idle                   lead        Nothing. It keeps proxies from closing a quiet connection.
left                   lead        The site of this rank has closed its connection.
over                   any         The sender closes its connection.
=====================  ==========  ======================================================================

A subgroup's name contains its members' world ranks. The lead can therefore check a message of a group that it
is not in, and a message with a forged list of members belongs to a group that nobody reads.
"""

from __future__ import annotations

import math
import re
import signal
from collections.abc import Hashable, Sequence
from importlib.metadata import version
from typing import Any, Final

import numpy as np

from hpc_fl.comm.threads.hub import Key
from hpc_fl.sites.tls.serialization import ProtocolError

RELEASE: Final = f"{version('hpc_fl')}+protocol.3"
"""Must be equal at the lead and its sites. Raise the number when the messages of a run change."""
WORLD: Final = "world"
SIGNALS: Final = tuple(signal.Signals.__members__)
DATA_FIELDS: Final = frozenset(("to", "key", "rank", "body"))
_GREETING: Final = re.compile(rb"([!-~]{1,100}) ([!-~]{1,40})")
_LONGEST_TEXT: Final = 1000


def printable(text: str) -> str:
    """Return a peer's text as one short line without control or formatting characters."""
    return "".join(character for character in text[:_LONGEST_TEXT] if character.isprintable())


def parse_greeting(message: bytes | bytearray) -> tuple[str, float]:
    """Return a site's release and its clock. Every release greets in this form. Raises ProtocolError."""
    greeting = _GREETING.fullmatch(message)
    try:
        clock = float(greeting[2]) if greeting else math.nan
    except ValueError:
        clock = math.nan
    if not greeting or not math.isfinite(clock):
        raise ProtocolError("a malformed greeting")
    return greeting[1].decode(), clock


def parse_welcome(fields: dict[str, Any], own_name: str) -> tuple[int, list[str], str]:
    """Return this site's rank, the names of all ranks and the lead's text. Raises ProtocolError."""
    match fields:
        case {"rank": int(rank), "names": list(names), "told": bytes(told)} if (
            all(isinstance(name, str) for name in names) and 0 < rank < len(names) and names[rank] == own_name
        ):
            return int(rank), [printable(name) for name in names], told.decode(errors="replace")
    raise ProtocolError("a malformed welcome")


def failure_text(name: str, code: int | None) -> str:
    """Describe the failure of the rank called ``name`` for the other ranks."""
    exit_code = "" if code is None else f" (exit code {code})"
    return f"{name} has ended the run{exit_code}: what was printed there says why"


def group_name(label: Hashable, members: Sequence[int]) -> Hashable:
    """Return the name of a subgroup whose members have these world ranks."""
    return label, tuple(members)


def addressees(key: Key, members: Sequence[int], sender: int) -> list[int]:
    """Return the world ranks other than ``sender`` that get the message under ``key``."""
    match key:
        case (_, _, int(dest), _, _):  # A point-to-point message: (group, source, dest, tag, number).
            members = [members[dest]]
    return [rank for rank in members if rank != sender]


def check_data(fields: dict[str, Any], size: int) -> int:
    """Check that a data message is consistent, and return the world rank that it claims to come from.

    Args:
        fields: A message with the ``DATA_FIELDS``.
        size: The number of ranks in the world.

    Raises:
        ProtocolError: If the key, the rank, the addressees or the body do not fit each other.
    """
    key = fields["key"]
    rank = fields["rank"]
    body = fields["body"]
    if not (isinstance(key, tuple) and key and _is_plain(key)):
        raise ProtocolError("a malformed key")
    members = _members(key[0], size)
    if type(rank) is not int or not 0 <= rank < len(members):
        raise ProtocolError("a rank that is not in its group")
    # After the group's name, a key has a collective's number, or "living" and the number of a query for the
    # living ranks, or the (source, dest, tag, number) of a point-to-point message.
    match key[1:]:
        case (int(),):
            fits = _fits_collective(body, rank, len(members))
        case ("living", int()):
            fits = body is None or isinstance(body, int)
        case (int(source), int(dest), int(), int()) if source == rank and 0 <= dest < len(members):
            fits = isinstance(body, bytes)
        case _:
            raise ProtocolError("a key that does not fit its sender")
    if not fits:
        raise ProtocolError("a body that does not fit its operation")
    to = fields["to"]
    if not (isinstance(to, list) and _is_plain(tuple(to)) and to == addressees(key, members, members[rank])):
        raise ProtocolError("addressees that do not fit its group")
    return members[rank]


def _is_plain(value: object) -> bool:
    """Whether a value is an integer, text or a tuple of such values."""
    return all(map(_is_plain, value)) if isinstance(value, tuple) else isinstance(value, int | str)


def _members(group: object, size: int) -> Sequence[int]:
    """Return the world ranks of the group with this name. They must be distinct, and below ``size``."""
    if group == WORLD:
        return range(size)
    match group:
        case (_, tuple(members)) if len(set(members) & set(range(size))) == len(members):
            return members
    raise ProtocolError("a group of unknown ranks")


def _fits_collective(body: object, rank: int, size: int) -> bool:
    """Whether a body is what ``InProcessTransport`` posts for the collective that it names."""
    if not (isinstance(body, tuple) and len(body) == 2):
        return False
    kind, value = body
    if not isinstance(kind, str) or kind != printable(kind):
        return False
    is_array = isinstance(value, np.ndarray)
    match kind.split():
        case ["allgather"] | ["gather", "to", _]:
            fits = is_array
        case ["broadcast", "from", root, "of", _] if root != str(rank):
            fits = value is None
        case ["broadcast", "from", _, "of", described] | ["allreduce", _, "of", described]:
            fits = is_array and described == f"{value.dtype}[{value.size}]"
        case ["alltoall"]:
            fits = isinstance(value, list) and [type(part) for part in value] == [np.ndarray] * size
        case ["split"]:
            fits = isinstance(value, tuple) and len(value) == 3 and _is_split_request(*value)
        case _:
            fits = kind == "barrier" and value is None
    return fits


def _is_split_request(color: object, key: object, token: object) -> bool:
    return isinstance(color, int) and isinstance(key, int) and isinstance(token, str)
