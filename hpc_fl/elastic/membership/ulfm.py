"""Membership through MPI's fault tolerance (ULFM), which reports dead ranks on one machine.

MPI knows for certain which ranks have died, so any number of survivors may continue. No worker can join.
"""

from __future__ import annotations

from contextlib import suppress
from typing import NoReturn

from hpc_fl.comm.control import allgather_integers
from hpc_fl.comm.guard import kill_this_rank
from hpc_fl.comm.membership_protocol import Rules
from hpc_fl.comm.threads.transport import InProcessTransport
from hpc_fl.comm.transport import Transport
from hpc_fl.elastic.membership.base import Generation, Membership, RunEndedError
from hpc_fl.errors import EXIT_RESUME, DeadRanksError


class UlfmMembership(Membership):
    """The generations of a transport that supports ``revoke``, ``agree`` and ``shrink``.

    Args:
        transport: All ranks at the start. It is the transport of the first generation.
        rules: The limits of the run, of which ``min_ranks`` and the wait for disk space apply.

    Attributes:
        first_ranks: For each current rank, its rank at the start.
    """

    def __init__(self, transport: Transport, rules: Rules | None = None) -> None:
        super().__init__("", rules or Rules())
        self.first_ranks = list(range(transport.size))
        self._transport = transport
        self._number = 0
        self._agreed = False

    def form(self) -> Generation:
        if self._number:
            self.leave()
            if not self._agreed:  # Ranks that have finished wait in this agreement.
                self._transport.agree(0)
            self._shrink()
        self._number += 1
        self._agreed = False

        size = self._transport.size
        if size < self.rules.min_ranks:
            text = f"{size} ranks are left, but elastic.min_ranks is {self.rules.min_ranks}"
            raise RunEndedError(text, EXIT_RESUME)
        names = [f"worker{rank}" for rank in self.first_ranks]
        return Generation(self._number, self._transport, names, [""] * size)

    def _shrink(self) -> None:
        """Shrink the transport until no further rank dies meanwhile."""
        # The list has one entry if the last attempt has succeeded on this rank, and none otherwise.
        shrunk: list[tuple[Transport, list[int]]] = []
        # agree is an AND over the living ranks, so the loop ends once the attempt has succeeded on all.
        while not self._transport.agree(len(shrunk)):
            shrunk.clear()
            with suppress(DeadRanksError):
                alive = self._transport.shrink()
                first_ranks = allgather_integers(alive, self.first_ranks[self._transport.rank])
                shrunk.append((alive, first_ranks[:, 0].tolist()))
        self._transport, self.first_ranks = shrunk[0]

    def leave(self) -> None:
        self._transport.revoke()

    def drop_out(self, code: int) -> NoReturn:
        if isinstance(self._transport, InProcessTransport):
            self._transport.leave()
        else:
            kill_this_rank()
        raise SystemExit(code)

    def finish(self, code: int = 0) -> None:
        self._agreed = True
        if not self._transport.agree(1):  # A rank that has failed votes 0, in form().
            raise DeadRanksError("a rank has failed before the end of the run", ())
