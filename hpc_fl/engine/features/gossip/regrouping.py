"""Decides whether hierarchical gossip can resume with its stored public copies.

Under compressed gossip, a public copy is a group's model as its neighbours know it, and the pull is the
weighted difference between the neighbours' copies and the group's own. The groups follow the ranks or the
machines. A stored pull is wrong in any other graph, and would move the models by that error in every round.
"""

from collections.abc import Mapping
from typing import Final

import numpy as np
import torch
from torch import Tensor

from hpc_fl.comm.control import allgather_json
from hpc_fl.comm.gate import gate_of
from hpc_fl.core.state import PartyStates, State
from hpc_fl.exchange.gossip import GossipExchange, Present
from hpc_fl.gossip.topology import Groups, Schedule

_SAMPLED: Final = 256
"""The number of elements of each copy that the ranks compare."""
_ROUNDING: Final = 1e-5
"""The float32 rounding that a copy may have accumulated, as a share of its largest element."""

Samples = Mapping[int, Mapping[str, list[float]]]


def group_numbers(groups: Groups) -> Tensor:
    """Return the record of the groups in a checkpoint, which has a row with each party's group."""
    numbers = {party: number for number, group in enumerate(groups) for party in group}
    return torch.tensor([[numbers[party]] for party in sorted(numbers)], dtype=torch.int64)


def has_outdated_copies(
    exchange: GossipExchange, recorded: Tensor | None, stored: PartyStates, present: Present
) -> bool:
    """Return whether stored public copies belong to other groups. Every rank must call this.

    Args:
        exchange: The exchange that is to load the copies.
        recorded: The checkpoint's :func:`group_numbers`, which earlier releases did not store.
        stored: The exchange's stored state of the hosted parties.
        present: The parties that have not left the run.
    """
    groups = exchange.schedule.groups
    if not groups or (recorded is not None and torch.equal(recorded, group_numbers(groups))):
        return False
    # A site shows its values only to its neighbours, so sites compare only which parties have a copy.
    count = _SAMPLED if recorded is None and gate_of(exchange.transport) is None else 0
    local_samples = [(party, _samples_of(state, count)) for party, state in stored.items()]
    by_rank = allgather_json(exchange.transport, local_samples)
    samples = {party: sampled for pairs in by_rank for party, sampled in pairs if sampled}
    # Recorded groups differ if this line is reached. Without a record, the copies' values must tell.
    return bool(samples) and (recorded is not None or not _fit(samples, exchange.schedule, present))


def _samples_of(state: State, count: int) -> dict[str, list[float]]:
    """Return ``count`` evenly spaced elements of each public copy and pull in a party's state."""
    copies = {name: tensor for name, tensor in state.items() if name.endswith(("public", "pull"))}
    return {
        name: copy[np.linspace(0, len(copy) - 1, count, dtype=int)].tolist() for name, copy in copies.items()
    }


def _fit(samples: Samples, schedule: Schedule, present: Present) -> bool:
    """Return whether each group's first party has copies h with pull = W h - h, for the present weights W."""
    leaders = [group[0] for group in schedule.groups]
    if samples.keys() != set(leaders):
        return False
    weights = [schedule.between(round_, present).dense() for round_ in range(schedule.period or 1)]
    for buffer in (name.removesuffix("public") for name in samples[leaders[0]] if name.endswith("public")):
        # Both arrays are (groups, sampled elements).
        public, pull = (
            np.array([samples[leader][buffer + part] for leader in leaders]) for part in ("public", "pull")
        )
        errors = [np.abs(matrix @ public - public - pull).max(initial=0) for matrix in weights]
        if min(errors) > _ROUNDING * np.abs(public).max(initial=0):  # Each round of a period has own copies.
            return False
    return True
