"""Refuses a model that computes an attribute from its first input, and uses it for all later inputs."""

from collections.abc import Collection
from contextlib import suppress
from typing import Final

import numpy as np
from torch import Tensor

from hpc_fl.config.accept import SHARED_ATTRIBUTES, accept_setting
from hpc_fl.core.flat import FlatModel
from hpc_fl.data.batch import Batch
from hpc_fl.data.stores.on_demand import example_of
from hpc_fl.data.stores.parties import Request
from hpc_fl.engine.parties.parties import Parties
from hpc_fl.engine.trials.attribute_writes import FAILED, AttributeTrial, arrays_in, vary_constant_weights
from hpc_fl.errors import ModelError, few
from hpc_fl.models.state.object_state import Change, ObjectState, Place
from hpc_fl.models.state.preserve import Digest, digest
from hpc_fl.models.state.set_up import are_close
from hpc_fl.models.state.undo import trial
from hpc_fl.training.party_attributes import plain_places, state_names

_SAMPLES: Final = 4
_LATER_CALLS: Final = 100
"""A tensor that this many calls leave as it is counts as never updated. Only a suspected cache costs them."""


def require_no_input_cache(
    model: FlatModel, start: ObjectState, parties: Parties, accept: Collection[str]
) -> None:
    """Raise ModelError if calls read a tensor that an earlier call's samples have filled for good.

    Call this last in a trial that restores the weights, after one training call since the record ``start``.
    ``accept`` holds the entries that the error's setting must keep.
    """
    caches: dict[Place, Change] = {}
    with suppress(Exception):  # A probe that fails proves nothing.
        if _digests(start):
            start.restore()
            vary_constant_weights(model.module)
            first, second = (AttributeTrial(model, start, batch, (), "") for batch in _batches(parties))
            caches = _input_caches(first, second)
    if caches:
        raise ModelError(
            f"the model computes {few(state_names(caches))} from its first batch and uses that for all later "
            "ones, including those that are scored. If it is a cache, turn it off, as "
            "with cached=False in PyTorch Geometric. If it is a statistic that the model should keep, use "
            "register_buffer, with a rule in training.buffers. If every batch has the same input, set "
            f"{accept_setting([*accept, SHARED_ATTRIBUTES])}."
        )


def _input_caches(first: AttributeTrial, second: AttributeTrial) -> dict[Place, Change]:
    """Return the attributes that depend on the first batch, that no call updates, and that calls read."""
    start = first.start
    from_first = _filled_by(first)
    from_second = _filled_by(second)
    # A single number is a party's constant, such as the first value of a loss by which it scales later ones.
    places = _differing(start, from_first, from_second) - plain_places(from_first)
    if places:  # A table may be drawn from a generator that no trial restores.
        places -= _differing(start, from_first, _filled_by(first))
    # Both orders are tried, because a running maximum or a table that grows is updated in only one.
    places = _not_updated(places, first, second, calls=1)
    places = _not_updated(places, second, first, calls=1)
    if not places:
        return {}
    is_read = _is_read({place: from_second[place] for place in places}, first, second)
    is_read = is_read or _is_read({place: from_first[place] for place in places}, second, first)
    if not is_read:
        return {}
    # A counter may update the tensor only now and then.
    return {place: from_first[place] for place in _not_updated(places, first, second, calls=_LATER_CALLS)}


def _filled_by(calls: AttributeTrial) -> dict[Place, Change]:
    """Return what a first call sets, or nothing if the call fails."""
    with trial(calls.model.module, weights=False):
        return {} if calls.call(gradients=True) is FAILED else calls.changes()


def _differing(start: ObjectState, first: dict[Place, Change], second: dict[Place, Change]) -> set[Place]:
    """Return the places that two calls have both set, but with different tensors."""
    return {
        place
        for place in first.keys() & second.keys()
        if not are_close(arrays_in(start, first[place]), arrays_in(start, second[place]))
    }


def _not_updated(
    places: set[Place], first: AttributeTrial, later: AttributeTrial, *, calls: int
) -> set[Place]:
    """Return those of ``places`` that keep the first batch's tensors through ``calls`` on the later batch."""
    if not places:
        return places
    with trial(first.model.module, weights=False):
        first.call(gradients=True)
        filled = _digests(first.start)
        for _ in range(calls):
            later.call(gradients=True)
        left = _digests(first.start)
    return {place for place in places if filled.get(place) == left.get(place)}


def _is_read(of_later: dict[Place, Change], first: AttributeTrial, later: AttributeTrial) -> bool:
    """Return whether the later batch has other outputs with the first batch's tensors than with its own."""
    with trial(first.model.module, weights=False):
        first.call(gradients=True)
        stale = later.outputs_with(first.changes())
        repeated = later.outputs_with(first.changes())
        for place, change in of_later.items():
            first.start.assign(place, change.value)
        fresh = later.outputs_with(first.changes())
    return any(
        old is not FAILED and new is not FAILED and are_close(old, again) and not are_close(old, new)
        for old, again, new in zip(stale, repeated, fresh, strict=True)
    )


def _digests(start: ObjectState) -> dict[Place, list[Digest | bytes]]:
    """Summarise the tensors and arrays that calls have left in attributes since the record."""
    digests = {}
    for place, change in start.changes().items():
        if arrays := arrays_in(start, change):
            digests[place] = [
                digest(array) if isinstance(array, Tensor) else array.tobytes() for array in arrays
            ]
    return digests


def _batches(parties: Parties) -> list[Batch]:
    """Return two batches of different samples, and of one size unless the samples are a stream."""
    store = parties.store
    if store.sequential:
        return [batch for size in (2, _SAMPLES) if (batch := store.example(size)) is not None]
    ids = [party for party in store.party_ids if store.samples(party)]
    first_count = store.samples(ids[0])
    last_count = store.samples(ids[-1])
    size = min(_SAMPLES, first_count, last_count)
    if len(ids) == 1:
        size = min(size, first_count - 1)
    if size == 0:  # The rank trains on one sample, such as a graph, so a test sample is the other batch.
        other = (
            parties.judged.example(1) if parties.test is None else example_of(parties.test, 1, store.device)
        )
        return [batch for batch in (store.example(1), other) if batch is not None]
    head = Request(ids[0], np.arange(size), 0)
    tail = Request(ids[-1], np.arange(last_count - size, last_count), 0)
    return list(store.batches([head, tail]))
