"""Elastic training: restart on the surviving ranks when ranks die."""

import logging
from collections.abc import Callable
from contextlib import suppress
from typing import Final, TypeVar

from hpc_fl.comm.control import allgather_integers
from hpc_fl.comm.transport import Transport
from hpc_fl.errors import DeadRanksError
from hpc_fl.launch.liveness import format_ranks
from hpc_fl.telemetry.log import print_and_log

T = TypeVar("T")

_FAILED: Final = 0
_ENDED: Final = 1
_SPARE: Final = 2


def run_elastic(transport: Transport, attempt: Callable[[Transport, str], T], party_ranks: int = 1) -> T:
    """Run ``attempt``, and run it again on the survivors whenever a rank dies. Every rank must call this.

    ::

        rank 0   attempt ------> error: revoke --> agree: no --> shrink --> attempt, again
        rank 1   attempt --x
        rank 2   attempt --------> has ended ----> agree: no --> shrink --> attempt, again

    Args:
        transport: All ranks of the run.
        attempt: A function of the current transport and a description of all ranks that have died so far. It
            must start from state that is stored outside it, such as a checkpoint.
        party_ranks: Each attempt uses a multiple of this many ranks. The remaining ranks wait as spares.

    Returns:
        The result of the attempt that all surviving ranks completed.

    Raises:
        SystemExit: With status 0, on a spare rank that was not needed.
    """
    dead, members = "", list(range(transport.size))
    everyone = set(members)
    while True:
        # Fewer than a party needs stay together: the attempt refuses them with one error.
        used = transport.size - transport.size % party_ranks or transport.size
        results: list[T] = []
        state = _SPARE if transport.rank >= used else _FAILED
        try:
            group = transport if used == transport.size else transport.split(state)
            if state != _SPARE:
                results.append(attempt(group, dead))
                state = _ENDED
        except DeadRanksError:
            transport.revoke()  # others may still wait for this rank
        # This rank may have finished just before another died.
        if transport.agree(state) == _ENDED:
            return results[0]
        transport, living, states = _shrink_to_survivors(transport, members, state)
        if set(states) == {_ENDED, _SPARE}:
            if not results:
                raise SystemExit(0)
            return results[0]
        if transport.rank == 0:
            now = format_ranks(sorted(set(members) - set(living)))
            print_and_log(
                __name__,
                logging.WARNING,
                f"{now} died; continuing with {len(living)} of {len(members)} ranks",
            )
        dead, members = format_ranks(sorted(everyone - set(living))), living


def _shrink_to_survivors(
    transport: Transport, members: list[int], state: int
) -> tuple[Transport, list[int], list[int]]:
    """Shrink the transport until no further rank dies; return it, the surviving ranks and their states."""
    made: list[tuple[Transport, list[int], list[int]]] = []
    while not transport.agree(len(made)):
        made.clear()
        with suppress(DeadRanksError):  # one more has died
            alive = transport.shrink()
            living, states = allgather_integers(alive, members[transport.rank], state).T.tolist()
            made.append((alive, living, states))
    return made[0]
