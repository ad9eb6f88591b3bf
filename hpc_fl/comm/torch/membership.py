"""Agreement among the living ranks of a group, also while ranks die."""

from contextlib import suppress

import numpy as np

from hpc_fl.comm.torch.group import Group, as_bytes
from hpc_fl.comm.torch.mailbox import Channel
from hpc_fl.errors import DeadRanksError


def gather_living(group: Group, what: str, value: int) -> dict[int, int]:
    """Return the non-negative values of the living ranks, by rank. All survivors get the same result.

    A rank that dies while it sends may reach only some ranks. Each rank in turn therefore imposes its table
    on the others, and the tables are equal after the turn of the first rank that survives.
    """
    table = np.full(group.size, -1, np.int64)  # -1 marks a rank whose value has not arrived.
    table[group.rank] = value

    def send(part: slice) -> None:
        for rank in group.others:
            group.send(what, as_bytes(table[part]), rank, Channel.MEMBERSHIP)

    def receive(part: slice, rank: int) -> None:
        with suppress(DeadRanksError):
            group.receive(what, as_bytes(table[part]), rank, Channel.MEMBERSHIP).wait()

    # 1. Each rank sends its own value to all others.
    send(slice(group.rank, group.rank + 1))
    for rank in group.others:
        receive(slice(rank, rank + 1), rank)

    # 2. Each rank in turn sends its whole table, which overwrites the others' tables.
    for rank in range(group.size):
        if rank == group.rank:
            send(slice(None))
        else:
            receive(slice(None), rank)
    return {rank: rank_value for rank, rank_value in enumerate(table.tolist()) if rank_value >= 0}
