"""Sets the rules for the attributes that ``forward`` sets, and tries them before the first round."""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Final

import numpy as np
import torch

from hpc_fl.comm.transport import Transport
from hpc_fl.config import Config
from hpc_fl.config.accept import SHARED_ATTRIBUTES, how_to_accept
from hpc_fl.config.modes import Mode
from hpc_fl.config.placement import why_parties_stay
from hpc_fl.data.batch import Batch
from hpc_fl.data.source import Int64Array
from hpc_fl.data.stores.parties import PartyStore, Request
from hpc_fl.engine.assemble.placed_model import PlacedModel
from hpc_fl.models.compiled import eager_trial
from hpc_fl.models.trials.undo import trial
from hpc_fl.training.party_attributes import AttributeRules, PartyAttributes

_TRIAL_SAMPLES: Final = 4


def parties_share_module(sizes: Int64Array, store: PartyStore, transport: Transport) -> bool:
    """Return whether some rank trains several parties."""
    return len(sizes) > transport.size or len(store.party_ids) > 1


def attribute_rules(
    config: Config,
    store: PartyStore,
    accepted: Collection[str],
    *,
    shares_module: bool,
    moves: bool,
    keeps: bool = True,
) -> AttributeRules | None:
    """Return the rules of the built-in loop, or None for a pipeline, whose trace sets no attribute.

    A party keeps no numbers or flags if it ``moves`` between ranks, or without ``keeps``.
    """
    if config.parallel.splits and config.parallel.trace is not False:
        return None
    advice = how_to_accept(SHARED_ATTRIBUTES, config.accept)
    if moves:
        advice = f"A party keeps numbers and flags only with comm.move_parties=false. {advice}"
    return AttributeRules(
        example=partial(store.example, _TRIAL_SAMPLES),
        resets=shares_module and SHARED_ATTRIBUTES not in accepted,
        keeps=keeps and not moves,
        advice=advice,
    )


def check_attributes(
    placed: PlacedModel, transport: Transport, accepted: Collection[str], *, state_costs_privacy: bool
) -> list[str]:
    """Return the attributes that each party must keep, as far as a step of one party shows.

    With ``state_costs_privacy``, every model is tried, since the accountant needs the answer before round 1.

    Raises:
        ModelError: If the model carries a tensor from call to call, which the next party would get.
    """
    config = placed.config
    store = placed.parties.store
    model = placed.flat
    shares_module = parties_share_module(placed.parties.sizes, store, transport)
    rules = attribute_rules(config, store, accepted, shares_module=shares_module, moves=False)
    is_needed = placed.built.sets_attributes and shares_module and config.mode is not Mode.VERTICAL
    if state_costs_privacy:
        is_needed = config.training.local is None and SHARED_ATTRIBUTES not in accepted
    if not is_needed or rules is None or not store.counts.any():
        return []

    # Where keeping a value has a price, the trial must tell a counter from a value that no step reads.
    may_move = transport.size > 1 and why_parties_stay(config) is None
    rules = replace(rules, tries_all=may_move or state_costs_privacy, whole_steps=False)
    if state_costs_privacy:  # A party that has the module to itself carries state in it too.
        rules = replace(rules, resets=True)

    # Each of two batches finds what a step on the other has left.
    batches = _two_batches(store)
    carried: set[str] = set()
    for first, second in (batches, batches[::-1]):
        with trial(model.module):
            # What a local function sets is reset in any case, but the parties' scores share the module.
            model.module.train(config.training.local is None)
            attributes = PartyAttributes(model)
            attributes.rules = replace(rules, example=partial(second.map, torch.clone))
            attributes.enter(0)
            batch = first.to(model.input_device).map(torch.clone)
            with suppress(Exception), torch.set_grad_enabled(state_costs_privacy), eager_trial():
                model.run(batch.inputs, batch.targets)
            attributes.leave(0, 0)
            attributes.enter(1)
        carried.update(attributes.carried)
    return sorted(carried)


def _two_batches(store: PartyStore) -> list[Batch]:
    """Return batches of different samples, and of different parties if the store has several."""
    if store.sequential:
        return [batch for size in (2, _TRIAL_SAMPLES) if (batch := store.example(size)) is not None]
    parties = [party for party in store.party_ids if store.samples(party)]
    requests = [
        Request(party, np.arange(min(size, store.samples(party))), 0)
        for party, size in ((parties[0], 2), (parties[-1], _TRIAL_SAMPLES))
    ]
    return list(store.batches(requests))
