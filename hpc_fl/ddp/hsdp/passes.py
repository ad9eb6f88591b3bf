"""The end of a sharded model's backward pass, of which FSDP2 tells nobody."""

import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import fields, is_dataclass
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from hpc_fl.errors import ModelError


class BackwardPasses:
    """Calls ``on_end`` after each backward pass, once FSDP2 has written all its gradients.

    A pass is recognised at the outputs of a root module, because a reentrant checkpoint reduces the modules
    inside it in nested passes. A chunked loss runs ``backward()`` for the output layer alone, before the
    model's outputs get their gradient. Such a call counts as the beginning of the pass that follows.

    Args:
        roots: The outermost FSDP modules.
        on_begin: Is called before a pass's first gradient. An exception may have ended the last pass.
        on_end: Is called in the stream of the caller of ``backward()``.
    """

    def __init__(
        self, roots: Sequence[nn.Module], on_begin: Callable[[], None], on_end: Callable[[], None]
    ) -> None:
        self._on_begin = on_begin
        self._on_end = on_end
        self._callback: weakref.ref[Callable[[], None]] | None = None
        """The callback at the end of the running ``backward()``. Autograd drops it after an exception."""
        self._waiting: weakref.WeakValueDictionary[object, Callable[[Tensor], None]] = (
            weakref.WeakValueDictionary()
        )
        """The hook of each forward pass whose outputs are still alive and have had no gradient."""
        self._reached_outputs = self._continues = False
        self._handles = [root.register_forward_hook(self._watch_outputs) for root in roots]

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _watch_outputs(self, module: nn.Module, inputs: object, outputs: object) -> None:
        key = object()
        self._waiting[key] = hook = partial(self._at_output, key)
        for tensor in _tensors_in(outputs):
            if tensor.grad_fn is not None:
                tensor.register_hook(hook)  # type: ignore[no-untyped-call]

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _at_output(self, key: object, gradient: Tensor) -> None:
        self._waiting.pop(key, None)
        self.enter()
        self._reached_outputs = True

    def enter(self) -> None:
        """Note that a ``backward()`` is running. Raise ModelError if none is."""
        if self._callback is not None and self._callback() is not None:  # This call is known already.
            return
        if torch._C._current_graph_task_id() < 0:
            raise ModelError(
                "ddp.compress: FSDP2 has reduced gradients outside backward(), as under a pipeline schedule "
                "or set_manual_backward_finalization. Neither is supported. Call "
                "set_requires_gradient_sync(True) before a step's last backward()."
            )
        if not self._continues:
            self._on_begin()
        self._reached_outputs = self._continues = False
        queue = torch.autograd.Variable._execution_engine.queue_callback

        def after_fsdp() -> None:  # FSDP2 reduces its root module in a callback of its own.
            queue(self._leave)

        self._callback = weakref.ref(after_fsdp)
        queue(after_fsdp)

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _leave(self) -> None:
        """End a ``backward()``. Its pass continues if it has reached no output while some output waits."""
        self._callback = None
        self._continues = not self._reached_outputs and bool(self._waiting)
        if not self._continues:
            self._on_end()

    def close(self) -> None:
        """Remove the hooks from the root modules."""
        for handle in self._handles:
            handle.remove()


def _tensors_in(value: Any) -> Iterator[Tensor]:
    """Yield the tensors of a module's output, which may nest lists, tuples, mappings and dataclasses."""
    if isinstance(value, Tensor):
        yield value
    elif isinstance(value, Mapping | list | tuple):
        parts = value.values() if isinstance(value, Mapping) else value
        for part in parts:
            yield from _tensors_in(part)
    elif is_dataclass(value):
        yield from _tensors_in([getattr(value, field.name, None) for field in fields(value)])
