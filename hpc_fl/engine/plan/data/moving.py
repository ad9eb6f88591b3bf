"""Decides whether each round's cohort is divided among the ranks, or parties train on their home ranks.

A party keeps its home rank either way. That rank scores the party, and lists it in checkpoints.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from math import prod
from typing import Final

import numpy as np
import torch

from hpc_fl.comm.control import allgather_json
from hpc_fl.comm.transport import Transport
from hpc_fl.config import Config
from hpc_fl.config.placement import needs_consent, why_parties_stay
from hpc_fl.core.flat import FlatModel
from hpc_fl.data.stores.parties import PartyStore
from hpc_fl.engine.callbacks.base import Callback
from hpc_fl.engine.callbacks.group import implemented_hooks
from hpc_fl.engine.parties.parties import Parties
from hpc_fl.engine.rounds.visits import state_that_training_reads
from hpc_fl.errors import ConfigError
from hpc_fl.strategies import Strategy
from hpc_fl.training.division import Division
from hpc_fl.training.executor import LocalWork

VISITING_BYTES: Final = 32 << 20
"""The memory that a rank spends on the samples of parties that move, besides its own share of the data."""
_MOST_OF_A_GPU: Final = 1 / 256
"""The share of a small GPU's memory that takes the place of ``VISITING_BYTES``."""
_PARTY_HOOKS: Final = ("on_trained", "step_hook", "after_checkpoint")
"""The methods by which a callback sees or chooses the parties of its rank."""


@dataclass(frozen=True)
class TrainingPlacement:
    """The rule that assigns the parties of a round to the ranks that train them.

    Attributes:
        obstacle: Why parties stay at home on any number of ranks, or None.
        division: This rank's part of each cohort, or None if parties train on their home ranks.
    """

    obstacle: str | None = None
    division: Division | None = None

    def __str__(self) -> str:
        """Name the rule and its reason, for the run's report."""
        if self.division is not None:
            return "each cohort is divided among the ranks (parties keep no state, and any rank reads any)"
        return f"home ranks ({self.obstacle or 'moving gains nothing on this number of ranks'})"


def place_training(
    config: Config,
    strategy: Strategy,
    parties: Parties,
    model: FlatModel,
    work: LocalWork,
    callbacks: Sequence[Callback],
    transport: Transport,
    kept_attributes: Sequence[str] = (),
) -> tuple[TrainingPlacement, PartyStore]:
    """Decide where the parties of a round train. Every rank must call this.

    ``kept_attributes`` names the model's attributes that each party keeps, such as a step counter.

    Returns:
        The decision, and the samples of all parties that this rank may train.

    Raises:
        ConfigError: If ``comm.move_parties`` is true, but parties cannot move.
    """
    obstacle = why_parties_stay(config)
    if obstacle is None:  # Often only rank 0 has a callback.
        obstacle = local_obstacle(config, strategy, parties, model, callbacks)
        if obstacle is None and kept_attributes:
            obstacle = f"each party keeps its own {kept_attributes[0]}"
        by_rank = allgather_json(transport, obstacle)
        obstacle = next(filter(None, by_rank), None)
    if obstacle is not None and config.comm.move_parties:
        raise ConfigError(f"comm.move_parties: got true, but {obstacle}. Set it to false.")

    # A rank without a party of its own, such as a server, has nowhere to save its residual.
    trainers = np.flatnonzero([len(hosted) for hosted in parties.placement])
    # Moving gains nothing with a single training rank, or with a rank for every party.
    if obstacle is not None or not 1 < len(trainers) < len(parties.sizes):
        return TrainingPlacement(obstacle), parties.store

    assert parties.everyone is not None
    store = parties.everyone.to(parties.store.device)
    at_once = _samples_at_once(store)
    if parties.sizes.sum() <= at_once:  # Small data are read once, and not in every round.
        store = store.of(store.party_ids)
    return TrainingPlacement(None, Division(parties.sizes, work, trainers, transport.rank, at_once)), store


def local_obstacle(
    config: Config,
    strategy: Strategy,
    parties: Parties,
    model: FlatModel | None,
    callbacks: Sequence[Callback],
) -> str | None:
    """Return why this rank's data, model, strategy or callbacks keep parties at home, or None."""
    if parties.everyone is None:
        return parties.why_unreadable
    if model is not None and (kept := state_that_training_reads(model)):
        return f"each party keeps its own {kept[0]}"
    # The configuration cannot know the base class of a user's strategy.
    if strategy.paired or strategy.is_of_family("outer_optimizer", "distillation", "ensemble"):
        return f"{type(strategy).__name__} ties parties to ranks"
    return None if config.comm.move_parties else _doubt(parties, callbacks)


def _doubt(parties: Parties, callbacks: Sequence[Callback]) -> str | None:
    """Return why only the user can tell whether parties may move, or None."""
    if parties.store.whole and parties.sizes.max() > _samples_at_once(parties.store):
        return "the parties are large; set comm.move_parties=true if a rank has memory for one more"
    hooks = implemented_hooks(callbacks, _PARTY_HOOKS)
    return needs_consent(hooks[0]) if hooks else None


def _samples_at_once(store: PartyStore) -> int:
    """Return how many samples fit into ``VISITING_BYTES``, which is all if only batches are read."""
    if store.on_demand:
        return int(store.counts.sum())
    nbytes = VISITING_BYTES
    if store.device.type == "cuda":
        gpu_bytes = torch.cuda.get_device_properties(store.device).total_memory
        nbytes = min(nbytes, int(_MOST_OF_A_GPU * gpu_bytes))
    sample_bytes = sum(tensor.element_size() * prod(tensor.shape[1:]) for tensor in (store.x, store.y))
    return nbytes // sample_bytes
