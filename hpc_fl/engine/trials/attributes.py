"""Decides what each party keeps of the attributes that its steps set in the model."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import suppress
from typing import Final, Literal, NamedTuple

import numpy as np
import torch

from hpc_fl.comm.transport import Transport
from hpc_fl.config import Config
from hpc_fl.config.accept import SHARED_ATTRIBUTES, how_to_accept
from hpc_fl.config.modes import Mode
from hpc_fl.core.flat import FlatModel
from hpc_fl.data.batch import Batch
from hpc_fl.data.source import Int64Array
from hpc_fl.data.stores.parties import PartyStore, Request
from hpc_fl.engine.parties.parties import Parties
from hpc_fl.engine.plan.data.data_privacy import is_private
from hpc_fl.engine.plan.data.resume_info import ResumeInfo
from hpc_fl.engine.trials.attribute_writes import AttributeTrial, arrays_in, vary_constant_weights
from hpc_fl.engine.trials.input_caches import require_no_input_cache
from hpc_fl.engine.trials.module import BuiltModule
from hpc_fl.errors import ModelError
from hpc_fl.models.compiled import eager_trial
from hpc_fl.models.state.object_state import ObjectState, Place
from hpc_fl.models.state.undo import trial
from hpc_fl.training.party_attributes import (
    AttributeRules,
    is_attachment,
    plain_places,
    state_names,
    without_matches,
)

_TRIAL_SAMPLES: Final = 4
_LATE_STEP: Final = 1_000_000


class FoundState(NamedTuple):
    """The model's attributes that a trial call has set.

    Attributes:
        names: The attributes that each party must keep, which tie it to its rank and end an amplification.
        places: See ``set_by_forward`` of :class:`AttributeRules`.
        unread: See :class:`AttributeRules`.
        read_in_evaluation: The attributes that an evaluation reads, but gets only as they were built.
    """

    names: tuple[str, ...] = ()
    places: frozenset[Place] = frozenset()
    unread: frozenset[Place] = frozenset()
    read_in_evaluation: tuple[str, ...] = ()


def parties_share_module(sizes: Int64Array, store: PartyStore, transport: Transport) -> bool:
    """Return whether some rank trains several parties."""
    return len(sizes) > transport.size or len(store.party_ids) > 1


def find_state(
    config: Config,
    built: BuiltModule,
    model: FlatModel,
    parties: Parties,
    before: ResumeInfo,
    accepted: Collection[str],
    *,
    state_costs_privacy: bool,
) -> FoundState:
    """Call the model in a trial, if it sets attributes or if the accountant must know whether it does.

    Raises:
        ModelError: If the model caches its inputs, or with ``state_costs_privacy`` carries any tensor.
    """
    resets = _private_resets(config) if state_costs_privacy else config.training.reset_attributes
    is_needed = built.sets_attributes and config.mode is not Mode.VERTICAL
    if state_costs_privacy:
        is_needed = config.training.local is None and SHARED_ATTRIBUTES not in accepted
    if not is_needed or _is_traced(config) or not parties.store.counts.any():
        return FoundState()

    # Each of two batches finds what a step on the other has left.
    batches = _two_batches(parties.store)
    advice = _private_advice(config)
    carried: set[Place] = set()
    reads = FoundState()
    for first, second in (batches, batches[::-1]):
        with trial(model.module):
            model.module.train()
            start = ObjectState(model.module, light=True)
            batch = first.to(model.input_device).map(torch.clone)
            with suppress(Exception), torch.enable_grad(), eager_trial():
                model.run(batch.inputs, batch.targets)
            changes = without_matches(start.changes(), resets)
            if state_costs_privacy and changes:
                carried |= AttributeTrial(model, start, second, resets, advice).carried(keeps_plain=True)
            if not (before.resumed or SHARED_ATTRIBUTES in accepted):
                require_no_input_cache(model, start, parties, config.accept)
            if first is batches[0] and state_names(changes):
                with suppress(Exception):  # A probe that fails proves nothing.
                    reads = _find_reads(model, start, batches, resets)
        if not state_costs_privacy:
            attaches = any(is_attachment(place, change.value) for place, change in changes.items())
            # A stored run that asks for moving parties has been allowed to move them.
            moves = before.resets_tensors and config.comm.move_parties
            names = () if moves else (*state_names(changes),)
            return reads._replace(names=names, places=frozenset(() if attaches else changes))
    return reads._replace(names=tuple(sorted(map(str, carried))))


def _find_reads(
    model: FlatModel, start: ObjectState, batches: Sequence[Batch], resets: Collection[str]
) -> FoundState:
    """Return ``unread`` and ``read_in_evaluation``. Call this last in a trial that restores the weights."""
    start.restore()
    vary_constant_weights(model.module)
    trials = [AttributeTrial(model, start, batch, resets, "") for batch in batches]
    trials[0].call(gradients=True)
    changes = trials[0].changes()
    tensors = {place for place in changes.keys() - plain_places(changes) if arrays_in(start, changes[place])}
    counters = [place for place in trials[0].counters() & changes.keys() if type(changes[place].value) is int]
    is_read = not tensors
    in_evaluation: set[str] = set()
    for is_late in (False, True) if counters else (False,):
        for place in counters if is_late else ():  # A step may read a tensor only after a warm-up.
            start.assign(place, _LATE_STEP)
        # A table may be read only for a batch of its own size, and a running mean only on another batch.
        is_read = is_read or any(calls.steps_read(tensors) for calls in trials)
        in_evaluation.update(trials[-1].read_in_evaluation())
    # A step may read a tensor if `step % period == 0`, and count before or after that test.
    for step in (-1, 0):
        if is_read or not counters:
            break
        for place in counters:
            start.assign(place, step)
        # A model may divide by its counter, so a failure shows nothing.
        is_read = any(calls.steps_read(tensors, if_failed=False) for calls in trials)
    return FoundState(
        unread=frozenset(() if is_read else tensors), read_in_evaluation=(*sorted(in_evaluation),)
    )


def attribute_rules(
    config: Config,
    parties: Parties,
    before: ResumeInfo,
    transport: Transport,
    accepted: Collection[str],
    found: FoundState,
    *,
    visits: int,
    moves: bool,
    is_stateless: bool,
    has_callbacks: bool,
) -> AttributeRules | None:
    """Return the rules for the parties' attributes, or None for a pipeline, whose trace sets no attribute.

    Args:
        config: The run's configuration.
        parties: The parties, as they are placed on the ranks.
        before: What a resumed run keeps from its beginning.
        transport: The ranks that train.
        accepted: The cases that the run does not refuse.
        found: The result of :func:`find_state`.
        visits: The expected number of times that some party trains in the whole run.
        moves: Whether a party may train on another rank in each round.
        is_stateless: Whether the accountant assumes that parties carry no state.
        has_callbacks: Whether the user has given this rank a callback.
    """
    store = parties.store
    resets = config.training.reset_attributes
    has_function = config.training.local is not None
    if _is_traced(config) and not has_function:
        return None
    is_stateless &= not has_function  # The accountant takes every local function to have state.
    is_stored = before.resets_tensors
    shares_module = parties_share_module(parties.sizes, store, transport)
    separates = (shares_module or is_stateless) and SHARED_ATTRIBUTES not in accepted
    is_checked = separates and is_private(config) and not has_function
    advice = how_to_accept(SHARED_ATTRIBUTES, config.accept)

    keeps: Literal["all", "plain", "nothing"] = "all"
    if moves or is_stateless or (is_stored and has_function):
        keeps = "nothing"
    elif is_checked or (is_stored and separates):
        keeps = "plain"

    def check(model: FlatModel, start: ObjectState) -> set[Place]:
        if (batch := store.example(_TRIAL_SAMPLES)) is None:
            return set()
        calls = AttributeTrial(model, start, batch, _private_resets(config), _private_advice(config))
        if not is_checked:  # A stored run resets its tensors, and only privacy is a reason to refuse it.
            with suppress(ModelError):
                return calls.carried(keeps_plain=True)
            return calls.counters()
        calls.require_no_growth()
        return calls.carried(keeps_plain=keeps == "plain")

    return AttributeRules(
        keeps=keeps,
        resets=resets,
        set_by_forward=found.places,
        unread=frozenset() if has_function else found.unread,  # No trial sees what the function reads.
        read_in_evaluation=found.read_in_evaluation,
        copies=max(1, min(len(store.party_ids), visits // transport.size)),
        local_ranks=transport.local_size,
        has_callbacks=has_callbacks,
        has_function=has_function,
        may_stay=moves and not (config.comm.move_parties or is_stored),
        refusal_advice=advice if separates else None,
        check=check if is_checked or keeps == "plain" else None,
    )


def _private_resets(config: Config) -> tuple[str, ...]:
    """Return the resets that protect privacy. Under DP-SGD, a sample must not reach even the next step."""
    return config.training.reset_attributes if config.training.dp is None else ()


def _private_advice(config: Config) -> str:
    advice = how_to_accept(SHARED_ATTRIBUTES, config.accept)
    if config.training.dp is None:
        return f"If it may start again in each round, name it in training.reset_attributes. {advice}"
    return advice


def _is_traced(config: Config) -> bool:
    return config.parallel.splits and config.parallel.trace is not False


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
