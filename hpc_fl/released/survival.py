"""The recovery loop of earlier releases, whose attempts restore their state by themselves."""

from collections.abc import Callable
from typing import TypeVar

from hpc_fl.comm.launch.liveness import format_ranks
from hpc_fl.comm.transport import Transport
from hpc_fl.elastic.loop import Attempt, run_elastic
from hpc_fl.elastic.membership.base import RunEndedError
from hpc_fl.elastic.membership.ulfm import UlfmMembership
from hpc_fl.elastic.replicas import Replicas

T = TypeVar("T")


def survive(transport: Transport, attempt: Callable[[Transport, str], T], party_ranks: int = 1) -> T:
    """Run ``attempt``, and run it again on the survivors whenever a rank dies. Every rank must call this.

    Args:
        transport: All ranks of the run.
        attempt: A function of the current transport and a description of all ranks that have died so far.
        party_ranks: Each attempt uses a multiple of this many ranks. The remaining ranks wait as spares.

    Returns:
        The result of the attempt that all surviving ranks completed.

    Raises:
        SystemExit: With status 0, on a spare rank that was not needed.
    """
    membership = UlfmMembership(transport)

    def with_dead_ranks(turn: Attempt) -> T:
        dead = sorted(set(range(transport.size)).difference(membership.first_ranks))
        return attempt(turn.transport, format_ranks(dead) if dead else "")

    try:
        return run_elastic(membership, with_dead_ranks, Replicas(), multiple=party_ranks)
    except RunEndedError as ended:
        raise SystemExit(ended.code) from None
