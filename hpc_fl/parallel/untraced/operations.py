"""The mode for the code between a model's layers, which may combine tensors of several devices."""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack
from functools import partial
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.autograd.graph import GradientEdge
from torch.overrides import TorchFunctionMode, _get_current_function_mode, _get_current_function_mode_stack
from torch.utils import _pytree as pytree
from torch.utils.module_tracker import ModuleTracker

from hpc_fl.core.multidevice.forward import name_of, written_by
from hpc_fl.models.compiled import outside_compiled_code
from hpc_fl.parallel.untraced.generators import SharedRngState
from hpc_fl.parallel.untraced.gradients import (
    call_tensor_hook,
    custom_gradients_on_input_devices,
    hooked_device,
    is_in_custom_forward,
)
from hpc_fl.parallel.untraced.moving import Copy, is_elsewhere

AUTOGRAD: Final = ModuleTracker()
"""Only asked whether a backward pass is running."""

_BACKWARD_PASSES: Final[Mapping[Callable[..., Any], str]] = {
    Tensor.backward: "gradient",
    torch.autograd.backward: "grad_tensors",
    torch.autograd.grad: "grad_outputs",
}
"""The functions that run a backward pass, and the keyword under which a mode gets their first gradients."""
_TRANSFERS: Final = frozenset({"to", "copy_", "type_as", "_has_compatible_shallow_copy_type", "__set__"})
_frame_compiler: Final = torch._C._dynamo.eval_frame.get_eval_frame_callback
"""Returns None if Dynamo compiles no function that is called now."""


class SpanningOperations(TorchFunctionMode):
    """Brings the operands of an operation to one device if they are on several of ``devices``.

    In the model and in a backward pass, the GPU of the latest operation is the current one, because a kernel
    that torch does not launch, such as Triton's, runs there.

    Args:
        devices: The devices of the model.
        stream: The model's random numbers.
        weights: The ids of the model's parameters. What is assigned to their ``data`` or ``grad`` comes to
            their device, as does all that the running model assigns. A copy of the model may be moved.
        backward_pass: Returns the context that surrounds a backward pass.

    Attributes:
        is_in_model: Whether the model is running, so that the operations draw from ``stream``.
        is_checkpointing: Whether code outside the model uses checkpoints, and so draws from ``stream`` too.
    """

    def __init__(
        self,
        devices: tuple[torch.device, ...],
        stream: SharedRngState,
        weights: frozenset[int],
        backward_pass: Callable[[], AbstractContextManager[None]],
    ) -> None:
        super().__init__()
        self._devices = devices
        self._stream = stream
        self._weights = weights
        self._backward_pass = backward_pass
        self._has_custom_functions = False
        self._uncompiled_call: Callable[..., Any] | None = None
        self.is_in_model = False
        self.is_checkpointing = False

    @property
    def is_active(self) -> bool:
        """Whether this is the innermost mode of the calling thread."""
        return _get_current_function_mode() is self  # type: ignore[no-untyped-call]

    def switch(self, *, on: bool) -> None:
        """Enter or leave the mode, where no ``with`` block can, as from one hook to another."""
        if on and not self.is_active:
            if self._uncompiled_call is None and "torch._dynamo" in sys.modules:
                self._hide_from_compiler()
            self.__enter__()  # type: ignore[no-untyped-call]
        elif not on and self.is_active:
            self.__exit__(None, None, None)  # type: ignore[no-untyped-call]

    def _hide_from_compiler(self) -> None:
        """Let Dynamo trace the mode as a part of a graph, but not compile it by itself after a graph break.

        Dynamo would reuse the code for one tensor method in the call of another, as that of sin for cos.
        """
        handler = SpanningOperations.__torch_function__
        sys.modules["torch._dynamo.decorators"].skip(handler)
        vars(handler).pop("_torchdynamo_disable", None)  # This mark would also break a graph.
        self._uncompiled_call = outside_compiled_code(self._call)

    def make_current(self, device: torch.device) -> None:
        """Make ``device`` the current GPU, if it is one of the model's."""
        if device.type == "cuda" and device in self._devices and device.index != torch.cuda.current_device():
            torch.cuda.set_device(device)

    def __torch_function__(
        self,
        func: Callable[..., Any],
        types: Any,
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
    ) -> Any:
        if torch.compiler.is_dynamo_compiling():
            return self._trace(func, args, kwargs or {})
        if self._uncompiled_call is not None and _frame_compiler() is not None:
            return self._uncompiled_call(func, args, kwargs or {})
        return self._call(func, args, kwargs or {})

    def _call(self, func: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        if func in _BACKWARD_PASSES:
            return self._differentiate(func, args, kwargs)
        if func is Tensor.register_hook:
            return func(args[0], partial(call_tensor_hook, args[1]))
        if kwargs.get("found_inf") is not None:
            # GradScaler adds up the flags of the GPUs, and a fused optimiser skips its step only for a 1.
            kwargs["found_inf"].clamp_(max=1)
        self._has_custom_functions |= is_in_custom_forward()

        operands = [tensor for tensor in _operands(args, kwargs) if tensor.device in self._devices]
        device = operands[0].device if operands else None
        spans = device is not None and any(is_elsewhere(t, device, self._devices) for t in operands[1:])
        if spans and name_of(func) == "__set__" and (self.is_in_model or id(args[0]) in self._weights):
            return func(args[0], args[1].to(device))
        if spans and not _takes_several_devices(func):
            return self._on_one_device(func, operands, args, kwargs)
        return self._run(func, _named_device(kwargs) or device, args, kwargs)

    def _differentiate(self, func: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        """Run a backward pass under the mode, and in this thread, so that the GPUs take turns in it too."""
        roots = [args[0]] if isinstance(args[0], Tensor | GradientEdge) else args[0]
        keyword = _BACKWARD_PASSES[func]
        gradients = kwargs.get(keyword)
        if gradients is None:
            gradients = [None] * len(roots)
        elif isinstance(gradients, Tensor):
            gradients = [gradients]

        with ExitStack() as contexts:
            contexts.callback(_restore_modes, _get_current_function_mode_stack())  # type: ignore[no-untyped-call]
            contexts.enter_context(torch.autograd.set_multithreading_enabled(False))
            contexts.enter_context(self._backward_pass())
            if self._has_custom_functions:
                contexts.enter_context(custom_gradients_on_input_devices(roots))
            return func(*args, **{**kwargs, keyword: self._then_entered(gradients)})

    def _then_entered(self, gradients: Iterable[Tensor | None]) -> Iterator[Tensor | None]:
        """Yield the gradients that begin a backward pass, and then enter the mode.

        Autograd runs Python code under the modes that the pass begins with. Entered any earlier, the mode
        would be handed the same call again. Only the newest torch has ``redispatch_function`` for that.
        """
        yield from gradients
        self.switch(on=True)

    def _on_one_device(
        self,
        func: Callable[..., Any],
        operands: Sequence[Tensor],
        args: Sequence[Any],
        kwargs: Mapping[str, Any],
    ) -> Any:
        written = written_by(func, operands, kwargs)
        device = hooked_device() if written is None else written.device
        if device is None or device not in self._devices:
            device = _cheapest_device(operands)
        copies = {id(t): Copy.to(t, device) for t in operands if is_elsewhere(t, device, self._devices)}
        args, kwargs = pytree.tree_map_only(
            Tensor,
            lambda tensor: copies[id(tensor)].moved if id(tensor) in copies else tensor,
            (args, kwargs),
        )
        outputs = self._run(func, device, args, kwargs)
        for copy in copies.values():
            copy.write_back()
        return outputs

    def _trace(self, func: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        """Let Dynamo record a call, on the device of its ``out`` or its first operand.

        This must not break the graph, because a layer is compiled without the mode and recomputed under it.
        """
        operands = [t for t in _operands([kwargs.get("out"), args], kwargs) if t.device in self._devices]
        if not any(is_elsewhere(tensor, operands[0].device, self._devices) for tensor in operands):
            return func(*args, **kwargs)
        if _takes_several_devices(func):
            return func(*args, **kwargs)
        device = operands[0].device

        def move(tensor: Tensor) -> Tensor:
            return tensor.to(device) if is_elsewhere(tensor, device, self._devices) else tensor

        args, kwargs = pytree.tree_map_only(Tensor, move, (args, kwargs))
        return func(*args, **kwargs)

    def _run(
        self,
        func: Callable[..., Any],
        device: torch.device | None,
        args: Sequence[Any],
        kwargs: Mapping[str, Any],
    ) -> Any:
        """Call ``func``, which computes on ``device``, with the random numbers of the unsplit model."""
        if device is None:
            return func(*args, **kwargs)
        if self.is_in_model:
            self._stream.move_to(device)
            outputs = func(*args, **kwargs)
        else:
            outputs = self._run_outside_model(func, device, args, kwargs)
        if self.is_in_model or AUTOGRAD.is_bw:
            self.make_current(outputs.device if isinstance(outputs, Tensor) else device)
        return outputs

    def _run_outside_model(
        self, func: Callable[..., Any], device: torch.device, args: Sequence[Any], kwargs: Mapping[str, Any]
    ) -> Any:
        # A checkpoint asks each argument for its GPU, reads their devices, and saves those GPUs' generators.
        if func is Tensor.get_device and (torch.is_grad_enabled() or is_in_custom_forward()):
            self.is_checkpointing = True
            self._stream.lend_state(device)
            return func(*args, **kwargs)
        if not (self.is_checkpointing or AUTOGRAD.is_bw) or name_of(func) == "device":
            return func(*args, **kwargs)

        self._stream.begin(None if AUTOGRAD.is_bw else self._devices[0])
        try:
            self._stream.move_to(device)
            return func(*args, **kwargs)
        finally:
            self._stream.end()


def _restore_modes(modes: Sequence[TorchFunctionMode]) -> None:
    """Make ``modes`` the thread's stack again. A default device's mode may have returned on top of ours."""
    for _ in range(torch._C._len_torch_function_stack()):
        torch._C._pop_torch_function_stack()
    for mode in modes:
        torch._C._push_on_torch_function_stack(mode)


def _operands(args: Sequence[Any], kwargs: Mapping[str, Any]) -> list[Tensor]:
    """Return the tensors among a call's arguments. This runs for every operation, and pytree is slower."""
    operands = []
    for argument in (*args, *kwargs.values()):
        if isinstance(argument, Tensor):
            operands.append(argument)
        elif isinstance(argument, list | tuple):
            operands += _operands(argument, {})
    return operands


def _takes_several_devices(func: Callable[..., Any]) -> bool:
    """Return whether ``func`` transfers a tensor, assigns an attribute, or treats each tensor by itself."""
    name = name_of(func)
    return name in _TRANSFERS or name.startswith("_foreach_")


def _named_device(kwargs: Mapping[str, Any]) -> torch.device | None:
    """Return the device on which a call is told to create its result, if any."""
    if kwargs.get("device") is None:
        return None
    device = torch.device(kwargs["device"])
    if device.type == "cuda" and device.index is None:
        return torch.device("cuda", torch.cuda.current_device())
    return device


def _cheapest_device(operands: Sequence[Tensor]) -> torch.device:
    """Return the device of the largest parameter, or else that of most operands, and then of the largest.

    The count keeps the two running statistics of ``batch_norm`` in place, which it writes without a trace
    in their versions.
    """
    weights = [tensor for tensor in operands if isinstance(tensor, nn.Parameter) and tensor.dim()]
    if weights:
        return max(weights, key=Tensor.numel).device
    counts = Counter(tensor.device for tensor in operands)
    return max(operands, key=lambda tensor: (counts[tensor.device], tensor.numel())).device
