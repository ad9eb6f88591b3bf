"""Tries which of the attributes that a model's steps set are read by later steps and by an evaluation.

No noise of differential privacy covers a tensor in an attribute, so a private run resets it, and refuses a
model whose steps read or collect such tensors.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils import _pytree as pytree

from hpc_fl.core.flat import FlatModel
from hpc_fl.core.forward import read_output
from hpc_fl.core.generators import restored_generators
from hpc_fl.data.batch import Batch
from hpc_fl.errors import ModelError, few
from hpc_fl.models.compiled import eager_trial
from hpc_fl.models.state.object_state import Change, ObjectState, Place
from hpc_fl.models.state.set_up import are_close
from hpc_fl.models.state.undo import trial
from hpc_fl.training.party_attributes import plain_places, state_names, without_matches

FAILED: Final = "the forward pass has failed"


@dataclass(frozen=True)
class AttributeTrial:
    """Calls of a model on one batch, after a party's steps have changed it since the record ``start``.

    ``resets`` holds the patterns of the attributes that the user wants reset, and ``advice`` ends a refusal.
    """

    model: FlatModel
    start: ObjectState
    batch: Batch
    resets: Collection[str]
    advice: str
    _last_copy: list[Batch] = field(default_factory=list, init=False)

    def call(self, *, gradients: bool = False) -> object:
        """Call the model, and return a copy of its outputs."""
        batch = self.batch.to(self.model.input_device).map(torch.clone)
        self._last_copy[:] = [batch]  # A model may tell a new batch by its address, which must not be reused.
        try:
            with torch.set_grad_enabled(gradients), restored_generators(), eager_trial():
                output = read_output(self.model.run(batch.inputs, batch.targets))
        except Exception:
            return FAILED
        return pytree.tree_map_only(Tensor, torch.clone, output)

    def changes(self) -> dict[Place, Change]:
        """Return what has changed since the record, and is not reset at the user's wish."""
        return without_matches(self.start.changes(), self.resets)

    def require_no_growth(self) -> None:
        """Raise ModelError if the party has left tensors in a place to which each call adds more."""
        left = self.changes()
        with trial(self.model.module):
            self.start.restore(plain_places(left))  # A queue that is full would not grow.
            self.call()
            # Sizes may follow a counter or a generator, so the same second call is made twice.
            alone = self._elements_after_call(plain_places(self.changes()))
            added = self._elements_after_call(self.changes()) - alone
        if growing := added & alone & _tensor_elements(left):
            raise self._refusal(f"adds tensors to {few(sorted(growing))} in every call")

    def carried(self, *, keeps_plain: bool) -> set[Place]:
        """Return the plain values that later steps read, and raise ModelError if they read anything else."""
        with trial(self.model.module):  # The trials inside it make no copy of the weights.
            if self.outputs_with(self.changes())[0] is FAILED:
                # What the party has left may suit only its batch size, so the batch leaves its own instead.
                self.start.restore(plain_places(self.changes()))
                self.call()
            changes = self.changes()
            plain = plain_places(changes) if keeps_plain else set()
            counters = self.counters()
            expected = self.outputs_with(changes)
            if are_close(expected, self.outputs_with(plain & counters)):
                return counters
            if are_close(expected, self.outputs_with(plain)):
                return counters | plain
            if not are_close(expected, self.outputs_with(changes)):  # The outputs are random.
                return counters
        names = sorted(set(map(str, changes.keys() - plain)))
        raise self._refusal(f"keeps {few(names)} from one call for the next")

    def steps_read(self, places: Collection[Place], *, if_failed: bool = True) -> bool:
        """Return whether the values in ``places`` change a call's outputs, or what it sets."""
        changes = self.changes()
        with_all = self._step_with(changes)
        if with_all[0] is FAILED:
            return if_failed
        return not are_close(with_all, self._step_with(changes.keys() - places))

    def read_in_evaluation(self) -> list[str]:
        """Return the names of the changed attributes that give an evaluation other outputs."""
        changes = self.changes()
        with_all = self._output_with(changes, evaluates=True)
        if with_all is FAILED or are_close(with_all, self._output_with((), evaluates=True)):
            return []
        if not are_close(with_all, self._output_with(changes, evaluates=True)):  # The outputs are random.
            return []

        # The layers' attributes of one name are tried together, so that few calls are needed.
        by_name: defaultdict[str, dict[Place, Change]] = defaultdict(dict)
        for place, change in changes.items():
            by_name[place.attribute(change.layer).rpartition(".")[2]][place] = change
        read: dict[Place, Change] = {}
        for group in by_name.values():
            if not are_close(with_all, self._output_with(changes.keys() - group.keys(), evaluates=True)):
                read |= group
        return state_names(read or changes)

    def _step_with(self, keep: Collection[Place]) -> list[object]:
        """Return the outputs of a call with only the attributes in ``keep``, and what it has set."""
        with trial(self.model.module, weights=False):
            self.start.restore(keep)
            outputs = self.call(gradients=True)
            left: list[object] = []
            for place, change in sorted(self.changes().items(), key=lambda item: str(item[0])):
                left += [str(place), change.value, arrays_in(self.start, change)]
            # The trial's end undoes what the call has written in place.
            return [outputs, pytree.tree_map_only((Tensor, np.ndarray), _copied, left)]

    def _elements_after_call(self, keep: Collection[Place]) -> Counter[str]:
        with trial(self.model.module, weights=False):
            self.start.restore(keep)
            self.call()
            return _tensor_elements(self.changes())

    def counters(self) -> set[Place]:
        """Return the places of the plain values that differ after two equal calls."""
        with trial(self.model.module, weights=False):
            self.call(gradients=True)
            first = self.changes()
            self.call(gradients=True)
            second = self.changes()
        plain = plain_places(first) & plain_places(second)
        return {place for place in plain if _as_text(first[place].value) != _as_text(second[place].value)}

    def outputs_with(self, keep: Collection[Place]) -> list[object]:
        """Return the outputs in the present mode and in evaluation, with only the attributes in ``keep``."""
        return [self._output_with(keep, evaluates=evaluates) for evaluates in (False, True)]

    def _output_with(self, keep: Collection[Place], *, evaluates: bool) -> object:
        with trial(self.model.module, weights=False):
            self.start.restore(keep)
            if evaluates:
                self.model.module.eval()  # An override may clear a cache.
            return self.call()

    def _refusal(self, finding: str) -> ModelError:
        return ModelError(
            f"the model {finding}, and no noise of differential privacy covers that. Remove the attribute. "
            f"{self.advice}"
        )


def arrays_in(start: ObjectState, change: Change) -> list[Tensor | np.ndarray[Any, Any]]:
    """Return the tensors and arrays that a changed place holds, and the module did not at the record."""
    return [held for held in start.new_objects(change.value) if isinstance(held, Tensor | np.ndarray)]


@torch.no_grad()
def vary_constant_weights(module: nn.Module) -> None:
    """Move the trainable weights that start as a constant, since a head or a gate at zero hides its input."""
    generator = torch.Generator().manual_seed(0)
    for weight in module.parameters():
        if weight.requires_grad and weight.eq(weight.flatten()[:1]).all():
            noise = torch.randn(weight.shape, generator=generator, dtype=torch.float32, device="cpu")
            weight.add_(noise.to(weight), alpha=0.1)


def _copied(array: Tensor | np.ndarray[Any, Any]) -> Tensor | np.ndarray[Any, Any]:
    return array.detach().clone() if isinstance(array, Tensor) else array.copy()


def _tensor_elements(changes: Mapping[Place, Change]) -> Counter[str]:
    """Count the elements of the tensors and arrays that are reset, by attribute or by whole container."""
    elements = Counter[str]()
    assigned = {str(place) for place, change in changes.items() if place.path == change.layer}
    for place in changes.keys() - plain_places(changes):
        value, layer = changes[place]
        is_attribute = place.path == layer
        name = str(place if is_attribute else Place(place.path))
        if name in assigned and not is_attribute:  # The module no longer holds this container.
            continue
        arrays = (leaf for leaf in pytree.tree_leaves(value) if isinstance(leaf, Tensor | np.ndarray))
        elements[name] += sum(array.numel() if isinstance(array, Tensor) else array.size for array in arrays)
    return elements


def _as_text(value: object) -> str:
    """Return a plain value as text, in which NaN equals itself."""
    return repr(pytree.tree_map_only(Tensor, Tensor.item, value))
