"""The hooks by which a model's devices take turns in its own forward pass.

A *layer* has all its tensors on one device. It gets its inputs there, runs with that GPU as the current one,
and pays for no mode. A *container* has tensors on several devices, and runs under
:class:`SpanningOperations`. The outermost call returns its outputs on the model's first device.
Python code in a backward pass runs under the mode as well, except for the layers that it calls.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field
from typing import Any, Self

import torch
from torch import Tensor, nn

from hpc_fl.core.multidevice.forward import tensors_in
from hpc_fl.core.multidevice.limits import explained_device_errors
from hpc_fl.core.slots import Slot
from hpc_fl.parallel.untraced.generators import SharedRngState
from hpc_fl.parallel.untraced.moving import ArgumentInspector, Copy, is_elsewhere, map_outputs, map_tuples
from hpc_fl.parallel.untraced.operations import AUTOGRAD, SpanningOperations


@dataclass(slots=True)
class _Call:
    """A call of a hooked module that has not returned yet.

    Attributes:
        module: The module.
        mode_before: Whether the caller runs under the mode.
        output_device: The device on which the caller needs the outputs, or None if any will do.
        device: The device of a layer that runs without the mode, and otherwise None.
        gpu: The context that makes the caller's GPU the current one again.
        copies: The arguments that were copied to the layer's device.
    """

    module: nn.Module
    mode_before: bool
    output_device: torch.device | None
    device: torch.device | None = None
    gpu: torch.cuda.device | None = None
    copies: list[Copy] = field(default_factory=list)


class Turns:
    """The state that the hooks of one model share, also with the model's copies.

    Args:
        devices: The model's devices. The first is that of the batches and the outputs.
        weights: The ids of the model's parameters, which stay on their devices.
    """

    def __init__(self, devices: tuple[torch.device, ...], weights: frozenset[int] = frozenset()) -> None:
        self.devices = devices
        self._stream = SharedRngState(devices)
        self._mode = SpanningOperations(devices, self._stream, weights, self._backward_pass)
        self._inspector = ArgumentInspector(devices)
        self._calls: list[_Call] = []
        # The ids of the modules that were last called from outside. Their recomputation must return alike.
        self._outermost = set[int]()
        self._is_recomputing = False
        # Masks and rotary tables go to every layer, and are copied once for each device and pass.
        self._constants: dict[tuple[int, torch.device], Copy] = {}

    def __deepcopy__(self, memo: dict[int, Any]) -> Self:
        return self

    def __reduce__(self) -> tuple[Any, ...]:
        return Turns, (self.devices,)

    @contextmanager
    def running(self) -> Iterator[None]:
        """Let the block combine the model's tensors and outputs as if all were on one device."""
        mode_before = self._mode.is_active
        depth = len(self._calls)
        self._mode.switch(on=True)
        try:
            with explained_device_errors():
                yield
        finally:
            self._leave_until(depth)
            if not mode_before:
                self._mode.is_checkpointing = False
                self._stream.undo_lending()
            self._mode.switch(on=mode_before)

    @contextmanager
    def _backward_pass(self) -> Iterator[None]:
        """Surround a backward pass. If the model itself has begun the pass, its calls are set aside."""
        interrupted = self._calls, self._is_recomputing, self._mode.is_in_model
        self._calls = []
        self._mode.is_in_model = False
        try:
            with self._current_gpu() or nullcontext(), self._stream.backward_pass():
                try:
                    yield
                finally:
                    self._leave_until(0)
        finally:
            self._calls, self._is_recomputing, self._mode.is_in_model = interrupted

    def _leave_until(self, depth: int) -> None:
        """End the calls that a KeyboardInterrupt has left, after which no hook is called."""
        while len(self._calls) > depth:
            self.leave(self._calls[-1].module, (), None)

    def _current_gpu(self) -> torch.cuda.device | None:
        """Return a context that keeps the current GPU, and returns to it in the end. None without GPUs."""
        if any(device.type == "cuda" for device in self.devices):
            return torch.cuda.device(torch.cuda.current_device())
        return None

    def enter(
        self, anchor: Slot | None, module: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> tuple[tuple[Any, ...], dict[str, Any]] | None:
        """Begin a call, as a forward pre-hook. ``anchor`` is a layer's tensor, or None for a container."""
        call = _Call(module, self._mode.is_active, self._calls[-1].device if self._calls else None)
        self._mode.switch(on=False)
        if not self._calls or not call.mode_before:  # Under the mode, the current GPU follows the data.
            call.gpu = self._current_gpu()
        if not self._calls:
            self._begin(call, args, kwargs)
        elif not self._is_recomputing:
            self._outermost.discard(id(module))
        self._calls.append(call)
        if call.gpu is not None:
            call.gpu.__enter__()  # type: ignore[no-untyped-call]

        # The tensor is asked each time, because a copy of the model may have been moved.
        device = None if anchor is None else anchor.tensor.device
        if device is None or device not in self.devices:
            self._mode.switch(on=device is None)
            return None

        needs_mode = False

        def bring(argument: Any) -> Any:
            nonlocal needs_mode
            if isinstance(argument, Tensor):
                return self._copy_for(call, argument, device)
            needs_mode |= self._inspector.spans(argument, device)
            return argument

        args = map_tuples(bring, args)
        kwargs = {name: map_tuples(bring, argument) for name, argument in kwargs.items()}
        self._stream.move_to(device)
        self._mode.make_current(device)
        call.device = None if needs_mode else device
        self._mode.switch(on=needs_mode)
        return args, kwargs

    def leave(self, module: nn.Module, _args: tuple[Any, ...], outputs: Any) -> Any:
        """End a call, as a forward hook that also runs if the module raises."""
        if not self._calls or self._calls[-1].module is not module:  # An earlier pre-hook has raised.
            return None
        call = self._calls.pop()
        self._mode.switch(on=False)
        try:
            for copy in call.copies:
                copy.write_back()
            if (device := call.output_device) is not None:
                self._stream.move_to(device)
                outputs = self.outputs_on(outputs, device)
        finally:
            if call.gpu is not None:
                call.gpu.__exit__(None, None, None)
            if not self._calls:
                self._end()
            # In a backward pass that began without the mode, checkpointed code may continue after this
            # layer. Autograd restores the thread's modes when that recomputation's node has run.
            self._mode.switch(on=call.mode_before or (self._is_recomputing and not self._calls))
        return outputs

    def outputs_on(self, outputs: Any, device: torch.device) -> Any:
        """Return what a module has returned, with the tensors of the model's other devices on ``device``."""

        def move(tensor: Tensor) -> Tensor:
            return tensor.to(device) if is_elsewhere(tensor, device, self.devices) else tensor

        return map_outputs(move, outputs)

    def _begin(self, call: _Call, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        """Begin an outermost call: a forward pass, or a layer's recomputation in the backward pass."""
        self._is_recomputing = AUTOGRAD.is_bw
        self._mode.is_in_model = True
        if not self._is_recomputing:
            self._outermost.add(id(call.module))
            self._stream.begin(self.devices[0])
        elif call.mode_before:
            self._stream.begin()
        else:
            # The pass began without the mode. A recomputation has restored its arguments' generator.
            places = (tensor.device for tensor in tensors_in((args, kwargs)) if tensor.is_cuda)
            self._stream.begin(next(places, self.devices[0]))
        if id(call.module) in self._outermost:
            call.output_device = self.devices[0]

    def _end(self) -> None:
        self._constants.clear()
        self._mode.is_in_model = False
        self._stream.end()

    def _copy_for(self, call: _Call, tensor: Tensor, device: torch.device) -> Tensor:
        """Return an argument on the layer's device, and remember a copy for its writes."""
        if not is_elsewhere(tensor, device, self.devices):
            return tensor
        key = id(tensor), device
        copy = self._constants.get(key)
        if copy is None or not copy.is_current:
            copy = next((earlier for earlier in call.copies if earlier.original is tensor), None)
            if copy is not None:  # Attention may test whether its query is its key.
                return copy.moved
            copy = Copy.to(tensor, device)
            if not tensor.requires_grad:
                self._constants[key] = copy
        call.copies.append(copy)
        return copy.moved
