"""Count of the bytes that one rank sends, by kind of traffic."""

import threading
from typing import Final

from hpc_fl.core.arithmetic import ceil_div

REPLICATION: Final = "replication"
"""The ledger's kind for the bytes of commits."""
RECOVERY: Final = "recovery"
"""The ledger's kind for the bytes of a recovery, and of the round that a fault has cut short."""
MESSAGES: Final = "messages"
"""The ledger's kind for the messages to and from a server function, and for the weights that it changes."""


class Ledger:
    """Bytes sent by this rank, by kind ("allreduce", "gossip", "control", ...).

    It never communicates. Safe to use from the training thread and a communication thread at once.

    A run counts sums of updates as ``allreduce``, and the part that stays within one machine as
    ``shared_memory``. Payloads for all ranks are ``allgather``, those for neighbours ``gossip``, and their
    framing ``headers``. Results that one rank distributes are ``broadcast``. Vertical training counts
    activations and their gradients as ``activations``. An elastic run counts commits and replicas as
    ``replication``, and recoveries as ``recovery``.

    Scores, ``mixing_share`` and the records are ``control``; a record is charged to the next round. Tuning
    the communication and averaging gossip's models or the personal layers are ``measuring``. Checkpoint
    coordination and the names of excluded parties are not counted.
    """

    __slots__ = ("_lock", "_recent", "total")

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._recent: dict[str, int] = {}
        self.total = 0
        """Total bytes since the ledger was created. :meth:`take` does not reset it."""

    def add(self, kind: str, nbytes: int) -> None:
        """Count bytes that were sent.

        Args:
            kind: The kind of traffic.
            nbytes: The number of bytes.

        Raises:
            ValueError: If ``nbytes`` is negative.
        """
        if nbytes < 0:
            raise ValueError(f"bytes sent as {kind!r} cannot be negative, got {nbytes}")
        with self._lock:
            self._recent[kind] = self._recent.get(kind, 0) + nbytes
            self.total += nbytes

    def take(self) -> dict[str, int]:
        """Return the bytes by kind since the last call, in order of first use, and reset these counts."""
        with self._lock:
            recent = self._recent
            self._recent = {}
        return recent


def ring_bytes(nbytes: int, ranks: int) -> int:
    """Return the bytes that one rank sends in a ring allreduce of a buffer of ``nbytes``."""
    return ceil_div(2 * (ranks - 1) * nbytes, ranks)
