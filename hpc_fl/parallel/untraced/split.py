"""Put a model's layers on their devices, and install the hooks with which its own forward pass runs."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, nullcontext
from functools import partial, wraps
from importlib.util import find_spec
from typing import Any

import torch
from torch import Tensor, nn

from hpc_fl.core.multidevice.forward import tensors_in
from hpc_fl.core.slots import Slot, UnsplitShare, named_tensors
from hpc_fl.models.compiled import disable_compilation_of, outside_compiled_code
from hpc_fl.models.deferred import move_attributes, place_tensor, stop_lending
from hpc_fl.parallel.untraced.pinning import DEVICE_MAP, HANDLES, pin_layers, remove_hooks
from hpc_fl.parallel.untraced.plan import UntracedPlan
from hpc_fl.parallel.untraced.turns import Turns


class UntracedSplit(UnsplitShare):
    """A module whose layers are on several devices of one rank, and which is called like an unsplit one.

    Call :meth:`place`, flatten the module, and then call :meth:`pin`.

    Args:
        module: The module, usually deferred.
        plan: The layers of each stage.
    """

    def __init__(self, module: nn.Module, plan: UntracedPlan) -> None:
        self.module = module
        self.plan = plan
        self._turns: Turns | None = None
        self._loss_device = plan.device_of(0)
        self._hooked: dict[nn.Module, bool] = {}  # Whether each hooked module reaches several devices.
        self._devices = {
            name: plan.device_of(stage) for stage, names in enumerate(plan.tensors) for name in names
        }

    def place(self, values: Iterable[tuple[str, Tensor]]) -> None:
        """Move the module's tensors to their devices one at a time, and add the hooks.

        Args:
            values: The name and the value, possibly deferred, of each parameter and buffer.
        """
        stop_lending(self.module)
        first = self.plan.device_of(0)
        for name, value in values:
            place_tensor(self.module, name, value, self._devices.get(name, first))

        # A trial pass may have left tensors in plain attributes, such as a cached mask.
        for layer in self.module.modules():
            devices = {tensor.device for tensor in named_tensors(layer).values()}
            if len(devices) == 1:
                move_attributes(layer, first, devices.pop())
        self._add_hooks()

    def _add_hooks(self) -> None:
        module = self.module
        remove_hooks(module)
        devices = tuple(dict.fromkeys([self.plan.device_of(0), *self._devices.values()]))
        self._turns = turns = Turns(devices, frozenset(map(id, module.parameters())))
        whole = {layer.name for layer in self.plan.layers}
        self._hooked = dict(_hooked_modules(module, "", whole, devices))
        for layer, is_container in self._hooked.items():
            anchor = None if is_container else Slot(layer, next(iter(named_tensors(layer))))
            enter = _Hook(Turns.enter, turns, anchor)
            leave = _Hook(Turns.leave, turns)
            vars(layer)[HANDLES] = (
                layer.register_forward_pre_hook(enter, prepend=True, with_kwargs=True),
                layer.register_forward_hook(leave, always_call=True),
            )

    def pin(self, loss_device: torch.device) -> None:
        """Keep frameworks from gathering the module on one device, and compiled code from spanning two.

        Args:
            loss_device: The first device with a trained tensor, where the built-in training has its targets.
        """
        if not self._hooked:
            return
        module = self.module
        self._loss_device = loss_device
        pin_layers(module, self._hooked, self._devices)
        for layer, is_container in self._hooked.items():
            if is_container:
                disable_compilation_of(layer)

        # With this attribute, generate() of an encoder-decoder model needs Accelerate, as Trainer does.
        if find_spec("accelerate") is not None:
            vars(module)[DEVICE_MAP] = {
                layer.name: _as_in_device_map(self.plan.device_of(stage))
                for stage, layers in enumerate(self.plan.stages)
                for layer in layers
            }

    def running(self) -> AbstractContextManager[None]:
        """Return a context in which code may combine tensors of the model's devices, and differentiate."""
        return nullcontext() if self._turns is None else self._turns.running()

    def around[**Arguments, Returned](
        self, function: Callable[Arguments, Returned]
    ) -> Callable[Arguments, Returned]:
        """Return a function that calls ``function`` within :meth:`running`."""

        @wraps(function)
        def call(*args: Arguments.args, **kwargs: Arguments.kwargs) -> Returned:
            with self.running():
                return function(*args, **kwargs)

        return call

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Call the module, and return its outputs where the built-in training computes the loss."""
        with self.running():
            outputs = self.module(*args, **kwargs)
        if self._turns is None or self._loss_device == self.plan.device_of(0):
            return outputs
        return self._turns.outputs_on(outputs, self._loss_device)


class _Hook:
    """A function with its leading arguments, which ``torch.compile`` does not trace and pickle can store."""

    def __init__(self, function: Callable[..., Any], *arguments: Any) -> None:
        self._given = (function, *arguments)
        self._call = partial(outside_compiled_code(function), *arguments)

    def __call__(self, *arguments: Any) -> Any:
        return self._call(*arguments)

    def __reduce__(self) -> tuple[Any, ...]:
        return _Hook, self._given


def _hooked_modules(
    module: nn.Module, name: str, whole: set[str], devices: tuple[torch.device, ...]
) -> Iterator[tuple[nn.Module, bool]]:
    """Yield the modules that get hooks, and for each whether it reaches several devices.

    The whole layers get hooks even within a larger module of one device, since code may call them directly.
    Those within a wrapper of ``torch.compile`` get none, which would break its graph.
    """
    if not named_tensors(module):
        return
    reached = {tensor.device for tensor in _reachable_tensors(module)}.intersection(devices)
    is_container = len(reached) > 1
    yield module, is_container
    if is_container or not (name in whole or "_orig_mod" in module._modules):
        for key, child in module.named_children():
            yield from _hooked_modules(child, f"{name}.{key}".lstrip("."), whole, devices)


def _reachable_tensors(module: nn.Module) -> Iterator[Tensor]:
    """Yield a module's tensors, also those of plain attributes, such as a list with another layer in it."""
    for layer in module.modules():
        for attribute in vars(layer).values():
            if attribute is layer._modules:
                continue
            entries = attribute if isinstance(attribute, list | tuple) else (attribute,)
            for entry in entries:
                yield from (
                    named_tensors(entry).values() if isinstance(entry, nn.Module) else tensors_in(entry)
                )


def _as_in_device_map(device: torch.device) -> int | str:
    return device.index if device.type == "cuda" else device.type
