"""Keeps what one party's steps set in a module's Python attributes from the other parties of its rank.

Each party starts from the module as it was built, with what callbacks have set since. It keeps its own
*plain values* from round to round: numbers, flags, ``requires_grad``, generators, and lists of these. Tensors
and other objects are reset, which is right for a cache or a stored activation. A trial shows whether the
reset changes the module's outputs, and the module is refused if it does. So is one that collects tensors,
which may be a log or a memory bank. Keeping them for each party would put a log's samples into checkpoints.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final

import numpy as np
import torch
from torch import Tensor
from torch.utils import _pytree as pytree

from hpc_fl.core.flat import FlatModel
from hpc_fl.core.forward import read_output
from hpc_fl.core.generators import restored_generators
from hpc_fl.core.state import PartyStates, State
from hpc_fl.data.batch import Batch
from hpc_fl.errors import ModelError, few
from hpc_fl.models.compiled import eager_trial
from hpc_fl.models.trials.object_state import SCALARS, Change, ObjectState, Place
from hpc_fl.models.trials.set_up import are_close
from hpc_fl.models.trials.undo import trial
from hpc_fl.training.function_state import pack_state, unpack_state

_FAILED: Final = "the forward pass has failed"


@dataclass(frozen=True)
class AttributeRules:
    """The treatment of the attributes that a party sets.

    Attributes:
        example: Returns a few samples for a trial, or None.
        resets: Whether tensors and other objects are reset for the next party. Otherwise they stay.
        keeps: Whether a party keeps its plain values. One that moves between ranks cannot.
        advice: The last sentence of a refusal.
        tries_all: Whether a plain value is kept only if a trial shows that later steps may read it.
        whole_steps: Whether a party's steps include the loss, which may empty a list that ``forward`` fills.
    """

    example: Callable[[], Batch | None]
    resets: bool
    keeps: bool
    advice: str
    tries_all: bool = False
    whole_steps: bool = True


class PartyAttributes:
    """Swaps the parties' attributes in one module. Between rounds, the module has those of the last party.

    Attributes:
        rules: The rules for :meth:`enter` and :meth:`leave`, which do nothing without them.
        states: Each party's packed plain values.
    """

    def __init__(self, model: FlatModel) -> None:
        self._model = model
        self.rules: AttributeRules | None = None
        self.states: PartyStates = {}
        self._start: ObjectState | None = None  # What every party starts from.
        self._left: ObjectState | None = None  # What the last party has left, or None while one trains.
        self._set_for_all: set[Place] = set()  # What callbacks have set since.
        self._unkept: set[Place] = set()  # What the last party has changed, and does not keep.
        self._ever_kept: set[Place] = set()
        self._carried: set[Place] = set()  # The plain values that later steps are known to read.
        self._checked: set[str] = set()
        self._checked_round = -1

    def enter(self, party: int) -> None:
        """Give the module the attributes of ``party``.

        Raises:
            ModelError: If the last party has changed an object that cannot be reset.
        """
        if self.rules is None:
            return
        unrestored = self.reset(() if self.rules.resets else self._unkept)
        if unrestored and self.rules.resets:
            raise self._refusal(unrestored)
        self._load(party)
        self._left = None

    def leave(self, party: int, round_: int) -> bool:
        """Save the plain values of ``party``, whose weights the model holds. Return whether it has set any.

        Raises:
            ModelError: If resetting the other attributes would change the party's next step.
        """
        if self.rules is None:
            return False
        assert self._start is not None
        changes = self._start.changes()
        unkept = set(map(str, changes.keys() - self._to_keep(changes)))
        # A model may begin to read an attribute after a warm-up, so rounds 1, 2, 4, 8, ... check again.
        is_due = (round_ + 1).bit_count() == 1 and round_ != self._checked_round
        if unkept - self._checked or (unkept and is_due):
            self._checked |= unkept
            self._checked_round = round_
            self._check(changes)

        kept = self._to_keep(changes)
        self._unkept = changes.keys() - kept
        self._store(party, {place: changes[place].value for place in kept})
        self._left = self._record() if changes else self._start
        return bool(changes)

    def reset(self, keep: Collection[Place] = ()) -> list[Place]:
        """Undo what parties and evaluations have set, except ``keep``. Return what cannot be undone."""
        self._note_callbacks()
        assert self._start is not None
        keep = self._set_for_all.union(keep)
        unrestored = [] if self._left is self._start else self._start.restore(keep)
        if keep or unrestored:
            self._start = self._record()
        if self._set_for_all & self._ever_kept:  # A callback's value replaces each party's own.
            for party in list(self.states):
                values = self._values_of(party)
                self._store(party, {place: values[place] for place in values.keys() - self._set_for_all})
        self._set_for_all = set()
        self._unkept = set()
        self._left = self._start
        return unrestored

    def clear(self) -> None:
        """Remove the last party's attributes from the module, if a party has trained in it."""
        if self.rules is not None and self._start is not None:
            self.reset()

    @contextmanager
    def outside_parties(self) -> Iterator[None]:
        """Surround calls of the model, such as an evaluation, whose attributes no party may inherit.

        The calls see the last party's plain values, but not its caches.
        """
        self._note_callbacks()
        assert self._start is not None
        if self._unkept and self.rules is not None and self.rules.resets:
            self._start.restore(self._set_for_all.union(self._start.changes().keys() - self._unkept))
        yield
        if self._left is not None and self._left.changes():
            self._left = self._record()

    def restore(self, states: PartyStates) -> None:
        """Load the parties' values from a checkpoint, and give the module those of the last party."""
        self.states.clear()
        for party in sorted(states):
            self.states[party] = dict(states[party])
            self._ever_kept.update(self._values_of(party))
        if states:
            self.adopt(max(states), states[max(states)])

    def adopt(self, party: int, state: State) -> None:
        """Take the packed values of a party that has trained elsewhere, and give them to the module."""
        self.reset()
        self.states[party] = dict(state)
        self._load(party)
        self._left = self._record()

    @property
    def carried(self) -> list[str]:
        """The names of the plain values that later steps are known to read."""
        return sorted(map(str, self._carried))

    def _record(self) -> ObjectState:
        return ObjectState(self._model.module, light=True)

    def _note_callbacks(self) -> None:
        if self._start is None:
            self._start = self._record()
            self._left = self._start
        elif self._left is not None:
            self._set_for_all.update(self._left.changes())

    def _values_of(self, party: int) -> dict[Place, object]:
        values = unpack_state(self.states.get(party, {}), self._model.devices)
        return {Place(*place): value for place, value in values.items()}

    def _load(self, party: int) -> None:
        assert self._start is not None
        for place, value in self._values_of(party).items():
            self._start.assign(place, value)

    def _store(self, party: int, values: Mapping[Place, object]) -> None:
        self._ever_kept.update(values)
        if values:
            self.states[party] = pack_state(values, self._model.devices)
        else:
            self.states.pop(party, None)

    def _to_keep(self, changes: Mapping[Place, Change]) -> set[Place]:
        """Return the places whose values the party keeps."""
        assert self.rules is not None
        if not self.rules.keeps:
            return set()
        plain = _plain_places(changes)
        # A number or a flag may describe an object in any layer, as the length of a cache does, and must then
        # be reset with it.
        needs_trial = self.rules.tries_all or len(plain) < len(changes)
        return {
            place
            for place in plain
            if place in self._carried
            or place.key == "requires_grad"
            or not (needs_trial or isinstance(changes[place].value, Tensor))
        }

    def _check(self, changes: Mapping[Place, Change]) -> None:
        """Find the plain values that later steps read, and raise ModelError if they read anything else."""
        assert self.rules is not None
        batch = self.rules.example()
        if batch is None:
            return
        assert self._start is not None
        with trial(self._model.module):  # The trials inside it make no copy of the weights.
            if self.rules.resets and self.rules.whole_steps:
                self._require_no_growth(changes, batch)
            if self._output_with(changes, batch)[0] is _FAILED:
                # What the party has left may suit only its batch size, so the example leaves its own instead.
                self._start.restore(_plain_places(changes))
                self._output(batch)
                changes = self._start.changes()
            self._carried |= self._advancing(batch)
            if self.rules.resets:
                self._compare(changes, batch)

    def _require_no_growth(self, changes: Mapping[Place, Change], batch: Batch) -> None:
        """Raise ModelError if the party has left tensors in a place to which each call adds more."""
        assert self.rules is not None
        assert self._start is not None
        with trial(self._model.module, weights=False):
            self._start.restore(_plain_places(changes))  # A queue that is full would not grow.
            self._output(batch)
            # Sizes may follow a counter or a generator, so the same second call is made twice.
            alone = self._elements_after_call(_plain_places(self._start.changes()), batch)
            added = self._elements_after_call(self._start.changes(), batch) - alone
        if growing := added & alone & _tensor_elements(changes):
            raise ModelError(
                f"the model adds tensors to {few(sorted(growing))} in every call, and the parties of a rank "
                "share one module. If it reads them later, as from a memory bank, keep them in a buffer "
                "(register_buffer) with the rule local in training.buffers. If they are only a log, remove "
                "it, or accept that the returned model holds all parties' entries, without any privacy. "
                f"{self.rules.advice}"
            )

    def _elements_after_call(self, keep: Collection[Place], batch: Batch) -> Counter[str]:
        assert self._start is not None
        with trial(self._model.module, weights=False):
            self._start.restore(keep)
            self._output(batch)
            return _tensor_elements(self._start.changes())

    def _compare(self, changes: Mapping[Place, Change], batch: Batch) -> None:
        """Keep all plain values if the outputs need them, and raise ModelError if they need more."""
        assert self.rules is not None
        expected = self._output_with(changes, batch)
        if are_close(expected, self._output_with(self._to_keep(changes), batch)):
            return
        plain = _plain_places(changes) if self.rules.keeps else set()
        if are_close(expected, self._output_with(plain, batch)):
            self._carried |= plain
        elif are_close(expected, self._output_with(changes, batch)):  # Otherwise the outputs are random.
            raise self._refusal(changes.keys() - plain)

    def _advancing(self, batch: Batch) -> set[Place]:
        """Return the places of the plain values that differ after two equal calls, as a counter does."""
        with trial(self._model.module, weights=False) as record:
            self._output(batch, gradients=True)
            first = record.objects.changes()
            self._output(batch, gradients=True)
            second = record.objects.changes()
        plain = _plain_places(first) & _plain_places(second)
        return {place for place in plain if not _are_equal(first[place].value, second[place].value)}

    def _output_with(self, keep: Collection[Place], batch: Batch) -> list[object]:
        """Return the outputs in the present mode and in evaluation, with only the attributes in ``keep``."""
        assert self._start is not None
        module = self._model.module
        outputs = []
        for evaluates in (False, True):
            with trial(module, weights=False):
                self._start.restore(keep)
                if evaluates:
                    module.eval()  # An override may clear a cache.
                outputs.append(self._output(batch))
        return outputs

    def _output(self, batch: Batch, *, gradients: bool = False) -> object:
        copied = batch.to(self._model.input_device).map(torch.clone)
        try:
            with torch.set_grad_enabled(gradients), restored_generators(), eager_trial():
                output = read_output(self._model.run(copied.inputs, copied.targets))
        except Exception:
            return _FAILED
        return pytree.tree_map_only(Tensor, torch.clone, output)

    def _refusal(self, places: Collection[Place]) -> ModelError:
        assert self.rules is not None
        return ModelError(
            f"the model keeps {few(sorted(set(map(str, places))))} from one call for the next, and the "
            "parties of a rank share one module. Make it a buffer (register_buffer) with the rule local in "
            "training.buffers, or compute it in every call, as GCNConv(cached=False) does. "
            f"{self.rules.advice}"
        )


def _plain_places(changes: Mapping[Place, Change]) -> set[Place]:
    return {place for place, change in changes.items() if _is_plain(place.key) and _is_plain(change.value)}


def _tensor_elements(changes: Mapping[Place, Change]) -> Counter[str]:
    """Count the elements of the tensors and arrays that are reset, by attribute or by whole container."""
    elements = Counter[str]()
    assigned = {str(place) for place, change in changes.items() if place.path == change.layer}
    for place in changes.keys() - _plain_places(changes):
        value, layer = changes[place]
        is_attribute = place.path == layer
        name = str(place if is_attribute else Place(place.path))
        if name in assigned and not is_attribute:  # The module no longer holds this container.
            continue
        arrays = (leaf for leaf in pytree.tree_leaves(value) if isinstance(leaf, Tensor | np.ndarray))
        elements[name] += sum(array.numel() if isinstance(array, Tensor) else array.size for array in arrays)
    return elements


def _is_plain(value: object) -> bool:
    """Return whether a value consists of scalars, which a checkpoint can hold for any number of parties."""
    if type(value) is dict:
        return all(map(_is_plain, value.items()))
    if isinstance(value, list | tuple):
        return type(value) in (list, tuple) and all(map(_is_plain, value))
    if type(value) is Tensor:
        return value.numel() == 1 and not torch._C._functorch.is_functorch_wrapped_tensor(value)
    return type(value) in SCALARS or isinstance(value, np.integer | np.floating | np.bool_)


def _are_equal(first: object, second: object) -> bool:
    # Texts are compared, because NaN would differ from itself.
    texts = [repr(pytree.tree_map_only(Tensor, Tensor.item, value)) for value in (first, second)]
    return texts[0] == texts[1]
