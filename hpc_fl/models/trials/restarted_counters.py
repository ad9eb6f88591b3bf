"""Finds the counters that start again in each round, because a local function's attributes are undone.

A *counter* is a number or a random generator in a layer's attribute that every call advances, such as the
steps of a warm-up. The check only observes, so a trial that fails finds nothing.
"""

from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from copy import deepcopy
from inspect import getattr_static
from typing import Any, Final, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils import _pytree as pytree

from hpc_fl.core.generators import restored_generators
from hpc_fl.models.compiled import eager_trial
from hpc_fl.models.trials.object_state import generator_accessors
from hpc_fl.models.trials.undo import trial

_REPEATS: Final = 10
"""Two unequal random draws repeat with a probability of at most 1/4, and 4 ** 10 exceeds a million."""


class CounterCheck:
    """Notes which numbers the function's first call changes, and watches these in a party's second call."""

    def __init__(self, module: nn.Module) -> None:
        self._layers = {name: layer for name, layer in module.named_modules() if not _is_metric(layer)}
        self._changed: dict[str, set[str]] | None = None  # The attributes, by layer.
        self._parties: set[int] = set()
        self._watches: dict[str, _LayerWatch] = {}

    @contextmanager
    def watching(self, party: int) -> Iterator[None]:
        """Surround a call of the function for ``party``."""
        if self._changed is None:
            before = {name: _read(layer, vars(layer)) for name, layer in self._layers.items()}
            yield
            self._changed = {}
            for name, layer in self._layers.items():
                after = _read(layer, vars(layer))
                built = _read(type(layer), after) | before[name]  # The first value may be in the class.
                if changed := {key for key in after.keys() & built if after[key] != built[key]}:
                    self._changed[name] = changed
        elif party in self._parties:  # By now, the function may give the party its counters back itself.
            with ExitStack() as hooks:
                for name, attributes in self._changed.items():
                    layer = self._layers[name]
                    watch = self._watches[name] = _LayerWatch(_read(layer, attributes))
                    hooks.enter_context(layer.register_forward_pre_hook(watch.before, with_kwargs=True))
                yield
            self._changed = {}
            self._parties.clear()
        else:
            yield
        if self._changed:
            self._parties.add(party)

    @property
    def has_call_to_judge(self) -> bool:
        """Whether :meth:`restarted` has a call to judge."""
        return bool(self._watches)

    def restarted(self) -> list[str]:
        """Return the counters that the watched call has started again. Its attributes must be undone."""
        counters = []
        while self._watches:
            name, watch = self._watches.popitem()
            with suppress(Exception):
                counters += [f"{name}.{key}".lstrip(".") for key in watch.advancing(self._layers[name])]
        return sorted(counters)


class _TwoCalls(NamedTuple):
    """The watched attributes as texts after each of two calls, and copies of them after the second."""

    first: dict[str, str]
    second: dict[str, str]
    last_objects: dict[str, object]


class _LayerWatch:
    """The hook that keeps a layer's first training call, and notes which attributes began it as built."""

    def __init__(self, built: dict[str, str]) -> None:
        self._built = built
        self._restarted: set[str] = set()
        self._arguments: tuple[tuple[Any, ...], dict[str, Any]] | None = None

    def __reduce__(self) -> tuple[Any, ...]:
        """Keep the party's batch out of a copy or a pickle of the model, which has the hook too."""
        return _LayerWatch, ({},)

    def before(self, layer: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        if torch.compiler.is_compiling() or not layer.training:
            return
        as_built = {key for key, value in _read(layer, self._built).items() if value == self._built[key]}
        if self._arguments is not None:
            self._restarted -= as_built  # The function resets these itself, or forward does not change them.
        elif as_built:
            self._restarted = as_built
            self._arguments = pytree.tree_map_only(Tensor, Tensor.detach, (args, kwargs))
        else:  # The function has set them all, so later calls need no reading.
            self._built = {}

    def advancing(self, layer: nn.Module) -> list[str]:
        """Return the restarted attributes whose next value depends on the last, unlike a cache's length."""
        if not self._restarted:
            return []
        calls = self._call_twice(layer, {})
        counters = {key for key in calls.first.keys() & calls.second if calls.first[key] != calls.second[key]}
        if counters:
            # A statistic of a hidden state also moves, but ends the same whatever value it had before.
            skipped = self._call_twice(layer, {key: calls.last_objects[key] for key in counters})
            counters = {key for key in counters if skipped.second[key] != calls.second[key]}
        for _ in range(_REPEATS):
            if not counters:
                break
            # A value that the same calls do not repeat, such as a duration or a draw, is no counter.
            repeated = self._call_twice(layer, {})
            counters = {key for key in counters if repeated.first[key] == calls.first[key]}
            counters = {key for key in counters if repeated.second[key] == calls.second[key]}
        return list(counters)

    def _call_twice(self, layer: nn.Module, set_between: dict[str, object]) -> _TwoCalls:
        """Repeat the kept call twice in a trial, and assign the given attributes between the calls."""
        with trial(layer) as record:
            for key in self._restarted:
                value = getattr_static(layer, key)
                if isinstance(value, Tensor):  # Restoring the tensors must not undo a count in place.
                    vars(layer)[key] = value.clone()
            first = self._values_after_call(layer)
            record.tensors.restore_values()  # A buffer that moves would change a statistic too.
            for key, value in set_between.items():
                _assign(layer, key, value)
            second = self._values_after_call(layer)
            return _TwoCalls(first, second, {key: deepcopy(getattr_static(layer, key)) for key in second})

    def _values_after_call(self, layer: nn.Module) -> dict[str, str]:
        args, kwargs = pytree.tree_map_only(Tensor, torch.clone, self._arguments)
        # The call may fail outside the function's autocast, but have counted before that.
        with suppress(Exception), restored_generators(), torch.enable_grad(), eager_trial():
            layer.train()(*args, **kwargs)
        return _read(layer, self._restarted)


def _assign(layer: nn.Module, key: str, value: object) -> None:
    """Set an attribute. A generator changes in place, because other objects may draw from it too."""
    source = generator_accessors(value)
    target = generator_accessors(getattr_static(layer, key))
    if source is None or target is None:
        vars(layer)[key] = value
        return
    read_state, _ = source
    _, write_state = target
    write_state(read_state())


def _is_metric(layer: nn.Module) -> bool:
    """Return whether the layer is a metric of torchmetrics, which is meant to start again in each round."""
    return any(base.__module__ == "torchmetrics.metric" for base in type(layer).__mro__)


def _read(holder: object, names: Iterable[str]) -> dict[str, str]:
    """Return those of the attributes that are numbers or generators, as texts, in which NaN equals itself."""
    values = {}
    for name in names:
        with suppress(Exception):
            value = getattr_static(holder, name)
            if type(value) in (int, float) or isinstance(value, np.number):
                values[name] = repr(value)
            elif type(value) is Tensor and value.numel() == 1 and not value.requires_grad:
                values[name] = repr(value.item())  # A tensor that requires gradients is a stored loss.
            elif (accessors := generator_accessors(value)) is not None:
                read_state, _ = accessors
                values[name] = repr(read_state())
    return values
