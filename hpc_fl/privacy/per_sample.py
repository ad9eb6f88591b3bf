"""Per-sample gradients, computed so that no sample can influence the gradient of another.

There are three methods, which give the same gradients. The fastest one that applies is used:

- Layer by layer, for linear layers and convolutions with simple operations between them: see
  :mod:`hpc_fl.privacy.layerwise`.
- ``torch.func.vmap`` over batches of one sample, for any other model that supports it.
- One backward pass per sample, for recurrent layers and for control flow that depends on values.

Hooks on an arbitrary model would not do: a ``forward`` that mixes samples, say by subtracting the batch mean,
would let one sample move every gradient of its batch.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from itertools import groupby, islice
from typing import Final

import torch
from torch import Tensor, nn
from torch.func import functional_call, grad_and_value, vmap

from hpc_fl.core.backends import batchable_attention
from hpc_fl.core.flat import FlatModel
from hpc_fl.core.forward import logits_of
from hpc_fl.core.gradients import gradients_of, preserved_freezing
from hpc_fl.core.slots import cast_input
from hpc_fl.data.batch import Batch
from hpc_fl.errors import ModelError
from hpc_fl.privacy.layerwise import LayerCall, UnsupportedOperationError, checked_forward, gather_gradients
from hpc_fl.training.objectives.losses import LOSSES, BalancedCrossEntropy, Loss
from hpc_fl.training.objectives.objective import loss_weight, mean_loss

logger = logging.getLogger(__name__)

Chunk = tuple[Tensor, Tensor]
"""The float32 gradients (b, trainable) of b samples in the model's flat layout, and their losses (b,)."""

AroundPass = Callable[[], AbstractContextManager[None]]
"""Gives a context for each forward and backward pass that can write to the model's parameters."""

_MAX_ELEMENTS: Final = 1 << 24
"""The most elements of a chunk of per-sample gradients (64 MB). ``vmap`` briefly holds them twice."""
_CACHED_ELEMENTS: Final = 1 << 20
"""The size of a layer-by-layer chunk on a CPU, which should still be in the cache when it is clipped."""


def samples_at_once(parameters: int) -> int:
    """Return the most per-sample gradients that are held at once for a model with this many parameters."""
    return max(1, _MAX_ELEMENTS // max(1, parameters))


class PerSampleGradients:
    """Computes the gradient of each sample's loss, in chunks of bounded size.

    Args:
        model: The model. Its ``.grad`` attributes are neither read nor written.
        loss: The loss of a sample.

    Raises:
        ModelError: If training changes a buffer of the model, as BatchNorm does. Such a buffer would carry
            information about the samples without noise.
    """

    def __init__(self, model: FlatModel, loss: Loss) -> None:
        constant = model.frozen()
        if changing := [name for name, _ in model.module.named_buffers() if name not in constant]:
            raise ModelError(
                f"training.dp: training changes the model's buffer {changing[0]}, which would carry "
                "information about the samples without noise. Replace BatchNorm with GroupNorm or LayerNorm."
            )
        self._model = model
        self._loss = loss
        self._chunk = samples_at_once(model.trainable)
        # A custom loss could mix samples, and is therefore given one at a time.
        built_in = loss in LOSSES.values() or type(loss) is BalancedCrossEntropy
        self._layerwise_works = built_in and all(p.dtype == torch.float32 for p in model.module.parameters())
        self._vmap_works = not any(isinstance(layer, nn.RNNBase) for layer in model.module.modules())
        self._attributes = _parameter_attributes(model)
        self._vmapped = vmap(grad_and_value(self._loss_of_one), in_dims=(None, 0, 0), randomness="different")

    def __call__(self, x: Tensor, y: Tensor, around_pass: AroundPass = nullcontext) -> Iterator[Chunk]:
        """Yield the gradients and losses of the samples in order. An empty batch yields nothing."""
        if not len(x):
            return
        if (forward := self._checked_forward(x)) is not None:
            yield from self._layer_by_layer(*forward, y)
            return
        for samples, targets in zip(torch.split(x, self._chunk), torch.split(y, self._chunk), strict=True):
            # Where vmap does not support the model, each sample takes a backward pass.
            yield self._vectorised(samples, targets, around_pass) or self._one_by_one(
                Batch(samples, targets, len(samples)).split(len(samples)), around_pass
            )

    def of_samples(
        self, samples: Iterable[Batch], at_once: int | None = None, around_pass: AroundPass = nullcontext
    ) -> Iterator[Chunk]:
        """Like a call, for batches of one sample each.

        Neighbouring tensors of equal shapes are stacked. All other samples take one backward pass each.

        Args:
            samples: The samples.
            at_once: The most samples that pass through the model at once. None sets no limit.
            around_pass: Encloses each pass.
        """
        for shapes, neighbours in groupby(samples, self._stackable_shapes):
            chunk_size = self._chunk if shapes is None else at_once
            while chunk := list(islice(neighbours, chunk_size)):
                if shapes is None:
                    yield self._one_by_one(chunk, around_pass)
                else:
                    # The inputs of all samples are concatenated, and so are their targets.
                    inputs_and_targets = zip(*(sample.tensors() for sample in chunk), strict=True)
                    x, y = map(torch.cat, inputs_and_targets)
                    yield from self(x, y, around_pass)

    def _stackable_shapes(self, sample: Batch) -> list[torch.Size] | None:
        """Return the shapes of a sample (x, y) for a model that only computes logits, and otherwise None."""
        plain = self._model.call.plain and isinstance(sample.inputs, Tensor) and len(sample.inputs) == 1
        # A sample with several rows, such as crops, is clipped as one, so its rows must not count as samples.
        return [tensor.shape for tensor in sample.tensors()] if plain and sample.rows == 1 else None

    def _checked_forward(self, x: Tensor) -> tuple[Tensor, list[LayerCall]] | None:
        """Return the outputs and the calls of layers, or None if the model needs another method."""
        if not self._layerwise_works:
            return None
        try:
            x = x.float() if x.is_floating_point() else x
            return checked_forward(self._model.module, x, self._model.parameters)
        except UnsupportedOperationError as error:
            logger.info("DP-SGD does not work layer by layer, because the model uses %s.", error)
            self._layerwise_works = False
            return None

    def _layer_by_layer(self, outputs: Tensor, calls: list[LayerCall], y: Tensor) -> Iterator[Chunk]:
        """Yield the chunks from one backward pass, which gives the gradient at each layer's output."""
        losses = self._loss.per_sample(outputs, y)
        parameters = self._model.parameters
        output_grads: Sequence[Tensor] = ()
        if losses.requires_grad:
            layer_outputs = [call.outputs for call in calls]
            output_grads = torch.autograd.grad(losses.sum(), layer_outputs, materialize_grads=True)
        else:  # The outputs depend on no trained parameter.
            calls = []

        chunk_size = max(8, _CACHED_ELEMENTS // self._model.trainable) if outputs.is_cpu else self._chunk
        chunk_size = min(chunk_size, self._chunk)
        losses = losses.detach()
        samples = len(y)
        for start in range(0, samples, chunk_size):
            rows = slice(start, min(start + chunk_size, samples))
            yield gather_gradients(calls, output_grads, rows, parameters), losses[rows]

    def _loss_of_one(self, parameters: dict[str, Tensor], x: Tensor, y: Tensor) -> Tensor:
        """Return the loss of one sample, which ``vmap`` passes without a batch dimension."""
        module = self._model.module
        placed = {attribute: parameters[name] for attribute, name in self._attributes.items()}
        outputs = functional_call(module, placed, (cast_input(module, x).unsqueeze(0),), tie_weights=False)
        return self._loss.per_sample(logits_of(outputs).float(), y.unsqueeze(0)).sum()

    def _vectorised(self, x: Tensor, y: Tensor, around_pass: AroundPass) -> Chunk | None:
        """Return the result of ``vmap``, or None if the model does not support it."""
        if not self._vmap_works:
            return None
        pairs = zip(self._model.segments, self._model.parameters, strict=True)
        values = {segment.name: parameter.detach() for segment, parameter in pairs}
        try:
            with around_pass(), batchable_attention(x.device):
                grads, losses = self._vmapped(values, x, y)
        except RuntimeError as error:  # An error that is not due to vmap recurs in the plain backward pass.
            reason = str(error).partition("\n")[0]
            logger.info("DP-SGD takes one backward pass per sample, because vmap failed: %s", reason)
            self._vmap_works = False
            return None
        for segment, parameter in zip(self._model.segments, self._model.parameters, strict=True):
            if not parameter.requires_grad:  # A frozen layer must not use up the clipping norm.
                grads[segment.name] = torch.zeros_like(grads[segment.name])
        return torch.cat([grads[name].reshape(len(x), -1).float() for name in values], 1), losses.detach()

    def _is_plain(self, sample: Batch) -> bool:
        return self._model.call.plain and sample.targets is not None and sample.rows == 1

    def _loss_alone(self, sample: Batch) -> Tensor:
        """Return the loss of a batch of one sample."""
        model = self._model
        targets = sample.targets
        if targets is not None and self._is_plain(sample):
            return self._loss.per_sample(logits_of(model.run(sample.inputs, None)).float(), targets).sum()
        return mean_loss(model.call, self._loss, model.run(sample.inputs, targets), targets)

    def _one_by_one(self, samples: Sequence[Batch], around_pass: AroundPass) -> Chunk:
        model = self._model
        parameters = self._model.parameters
        rows = torch.zeros(len(samples), model.trainable, dtype=torch.float32, device=model.device)
        columns = [segment.of(rows) for segment in model.segments]
        losses = torch.zeros(len(samples), dtype=torch.float32, device=model.device)
        for index, sample in enumerate(samples):
            if not self._is_plain(sample) and not loss_weight(model.call, self._loss, sample):
                continue
            # A layer that one sample freezes must not be frozen for the next.
            with around_pass(), preserved_freezing(parameters):
                loss = self._loss_alone(sample)
                losses[index] = loss.detach()
                if not loss.requires_grad:  # A branch of the model has used no parameter.
                    continue
                grads = gradients_of(loss, parameters)
            for column, grad in zip(columns, grads, strict=True):
                if grad is not None:
                    column[index] = grad.to_dense() if grad.is_sparse else grad
        return rows, losses


def _parameter_attributes(model: FlatModel) -> dict[str, str]:
    """Map every attribute that holds a trained parameter to that parameter's name.

    A tied weight has several attributes. A layer that is used twice is listed once, because torch's own
    ``tie_weights`` would not restore its parameters.
    """
    names = {id(p): segment.name for segment, p in zip(model.segments, model.parameters, strict=True)}
    return {
        attribute: names[id(parameter)]
        for prefix, layer in model.module.named_modules()
        for attribute, parameter in layer.named_parameters(prefix, recurse=False, remove_duplicate=False)
        if id(parameter) in names
    }
