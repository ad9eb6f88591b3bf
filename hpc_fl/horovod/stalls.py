"""Recognise ranks that wait in different collectives, which would otherwise wait for ever."""

import os
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from hpc_fl.errors import few

LIMIT_VARIABLE: Final = "HOROVOD_STALL_SHUTDOWN_TIME_SECONDS"


class Waiting(NamedTuple):
    """A request in a rank's queue.

    Attributes:
        name: The request's name.
        sequence: If not empty, all ranks must submit the requests with this label in the same order.
        overdue: Whether it has waited for longer than :func:`stall_limit`.
    """

    name: str
    sequence: str
    overdue: bool


def stall_limit() -> float | None:
    """Return the seconds after which a call fails if other ranks have not made it, or None for no limit."""
    text = os.environ.get(LIMIT_VARIABLE) or "0"
    try:
        seconds = float(text)
    except ValueError:
        raise ValueError(f"{LIMIT_VARIABLE}: got {text!r}, expected seconds, or 0 for no limit") from None
    return seconds if seconds > 0 else None


def find_stall(queues: Mapping[int, Sequence[Waiting]]) -> str | None:
    """Return why the ranks cannot continue, given the queue of each rank that has not joined, or None."""
    # For each sequence, the name of each rank's first request in it.
    heads: dict[str, dict[int, str]] = {}
    for rank, queue in queues.items():
        for request in queue:
            if request.sequence:
                heads.setdefault(request.sequence, {}).setdefault(rank, request.name)
    for sequence, names in heads.items():
        if len(set(names.values())) > 1:
            return (
                f"the ranks are at different points of a step of {sequence}: {_who_waits(names)}. This "
                "happens if a backward pass fails, or is repeated or discarded, on some ranks only. Skip or "
                "repeat a batch on all ranks, or pass overlap=False, which sends nothing before step()."
            )

    # A request that is in every queue is about to run, however long it has waited.
    common = set.intersection(*({request.name for request in queue} for queue in queues.values()))
    if any(request.overdue and request.name not in common for queue in queues.values() for request in queue):
        names = {rank: queue[0].name for rank, queue in queues.items() if queue}
        return (
            f"the ranks have waited in different collectives for longer than {LIMIT_VARIABLE}: "
            f"{_who_waits(names)}. All ranks must make the same calls, with the same names."
        )
    return None


def _who_waits(names: Mapping[int, str]) -> str:
    ranks_by_name: dict[str, list[int]] = {}
    for rank, name in names.items():
        ranks_by_name.setdefault(name, []).append(rank)
    return few([f"rank {few(ranks, 4)} in {name!r}" for name, ranks in ranks_by_name.items()], 4)
