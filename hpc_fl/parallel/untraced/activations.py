"""Measure the activations of a model's layers in one forward pass that keeps none of them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from typing import Any
from weakref import WeakSet

import torch
from torch import Tensor, nn

from hpc_fl.core.multidevice.forward import tensors_in
from hpc_fl.core.slots import named_tensors
from hpc_fl.models.compiled import eager_trial
from hpc_fl.models.deferred import DeferredTensor
from hpc_fl.parallel.residents import retried_without_residents
from hpc_fl.parallel.untraced.layers import WholeLayer


def with_activations(
    module: nn.Module, layers: Sequence[WholeLayer], forward: Callable[[], object]
) -> list[WholeLayer]:
    """Return the layers with the bytes of their activations, or as they are if the pass fails.

    Args:
        module: A deferred module. The caller undoes what the pass does to it.
        layers: Its layers.
        forward: A function that calls the module on a batch.
    """
    tensors = named_tensors(module)
    owners = {id(tensors[name]): place for place, layer in enumerate(layers) for name in layer.tensors}

    def measure() -> _ActivationCounter:
        counter = _ActivationCounter()
        with ExitStack() as hooks, eager_trial(), torch.enable_grad():
            for part in module.modules():
                # A layer runs where its largest tensor is, so a tied head counts for the embedding.
                largest = max(part.parameters(recurse=False), key=Tensor.numel, default=None)
                if largest is not None:
                    enter = partial(counter.enter, owners[id(largest)])
                    hooks.enter_context(part.register_forward_pre_hook(enter))
                    hooks.enter_context(part.register_forward_hook(counter.leave))
            with torch.autograd.graph.saved_tensors_hooks(counter.save, lambda nothing: nothing):
                forward()
        return counter

    try:
        counted = retried_without_residents(module, measure)
    except Exception:  # A pass that differentiates, for example, needs the tensors that are dropped here.
        return list(layers)
    return [
        replace(
            layer, activation_bytes=counted.activation_bytes[place], output_bytes=counted.output_bytes[place]
        )
        for place, layer in enumerate(layers)
    ]


class _ActivationCounter:
    """Counts each saved activation, and each output, for the layer that was entered last."""

    def __init__(self) -> None:
        self.activation_bytes = Counter[int]()
        self.output_bytes = Counter[int]()
        self._place = 0
        self._counted = WeakSet[torch.UntypedStorage]()

    def enter(self, place: int, _module: nn.Module, _inputs: Any) -> None:
        self._place = place

    def leave(self, _module: nn.Module, _inputs: Any, outputs: Any) -> None:
        sizes = [tensor.nbytes for tensor in tensors_in(outputs) if tensor.layout == torch.strided]
        self.output_bytes[self._place] = max([self.output_bytes[self._place], *sizes])

    def save(self, tensor: Tensor) -> None:
        if isinstance(tensor, DeferredTensor) or tensor.layout != torch.strided:
            return
        storage = tensor.untyped_storage()
        if storage not in self._counted:
            self._counted.add(storage)
            self.activation_bytes[self._place] += storage.nbytes()
