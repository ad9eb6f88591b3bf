"""The votes by which DiLoCo's islands learn what the others are doing and which parameters they train."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import NamedTuple

from hpc_fl.errors import ConfigError, ModelError
from hpc_fl.optimizers.diloco.across_islands import AcrossIslands
from hpc_fl.optimizers.diloco.trained_parameters import Use


class Roll(NamedTuple):
    """An island's activity when the islands meet. Each rank learns the maximum of each field.

    Attributes:
        step: The step that the island is taking, or 0.
        finishing: Whether it is in ``finish()``.
        consensus: Whether it is in ``consensus()``.
        last: If it is finishing, its number of steps.
        own_model: If it is finishing, whether its model is still the one that it has trained.
        changes: Whether it has trained other parameters than the synchronised ones.
        loaded: Whether it has begun to train from other weights than the global model.
        spoilt: Whether a NaN may have reached its buffers or frozen parameters.
        retuned: Whether its script has assigned a new value to an option of the outer step.
        undone: Whether its optimiser's master weights have undone a round.
    """

    step: int = 0
    finishing: int = 0
    consensus: int = 0
    last: int = 0
    own_model: int = 0
    changes: int = 0
    loaded: int = 0
    spoilt: int = 0
    retuned: int = 0
    undone: int = 0


def call_roll(across: AcrossIslands, local_roll: Roll) -> Roll:
    """Return what the islands are doing. Every rank must call this."""
    roll = Roll(*across.vote(*local_roll))
    if roll.undone:
        raise ModelError(
            f"{across.island.words.name}: an optimiser keeps master weights, a copy of the parameters, and "
            "they have overwritten the averaged model, so nothing is learned from the others. Copy the "
            "model's parameters into the master weights after each round() of FedAvg, and whenever step() of "
            "DiLoCo returns True. Or train a float32 model under torch.autocast."
        )
    if roll.consensus and roll.step:
        raise ConfigError(
            f"DiLoCo: an island has called consensus() while another takes step {roll.step}. Call it "
            "between the same outer steps on all islands."
        )
    return roll


def vote_on_parameters(
    across: AcrossIslands, local_uses: Mapping[str, Use], synchronised: Collection[str], *, idle: bool
) -> tuple[list[str], dict[str, bool]]:
    """Agree on the parameters to synchronise from now on. Every rank must call this.

    Args:
        across: The connection to the other islands.
        local_uses: This rank's use of every parameter.
        synchronised: The parameters that have been synchronised so far.
        idle: Whether this island has ended its inner steps, and so trains nothing.

    Returns:
        The parameters that any island trains. And for each parameter that was frozen or unfrozen, and must
        be averaged once, whether this island's values count in that mean.
    """
    most, negated_fewest = across.vote(len(local_uses), -len(local_uses))
    if most != -negated_fewest:
        caller, _, islands = across.island.words
        raise ConfigError(
            f"{caller}: the {islands}' models have {-negated_fewest} to {most} parameters, so changes of the "
            "frozen ones cannot be matched. Build the same model."
        )

    # An idle island trains nothing any more, so its parameters count as CHANGED at most.
    island_uses = across.island.max(*(min(use, Use.CHANGED) if idle else use for use in local_uses.values()))
    highest_use = dict(zip(local_uses, across.vote(*island_uses), strict=True))

    before = set(synchronised)
    trained = [name for name in local_uses if highest_use[name] == Use.TRAINED]
    staying = before.intersection(trained)
    averaged: dict[str, bool] = {}
    for name, use in zip(local_uses, island_uses, strict=True):
        if name not in staying and (name in before or highest_use[name] != Use.FROZEN):
            # An island that has left a newly unfrozen parameter untouched does not count in its mean.
            averaged[name] = name in before or use != Use.FROZEN or highest_use[name] == Use.WRITTEN
    return trained, averaged
