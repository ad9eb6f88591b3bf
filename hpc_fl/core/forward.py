"""Calls a module with the inputs of a batch, and reads logits and loss from whatever it returns."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, fields, is_dataclass
from functools import partial
from typing import Any, Final, Literal, NamedTuple

import torch
from torch import Tensor
from torch.utils import _pytree as pytree

from hpc_fl.core.input_gradients import call_with_autograd
from hpc_fl.core.slots import input_dtype
from hpc_fl.errors import ModelError

OWN_FUNCTIONS_ADVICE: Final = (
    "To call the model in your own way, give hpc_fl.train both local= and evaluate=."
)
"""Ends each refusal of a model's inputs or outputs."""

_TOTAL_NAMES: Final = ("total_loss", "loss_total")
"""The keys under which a mapping without ``loss`` may hold the whole loss."""

Arguments = tuple[Any, ...]
"""The positional arguments of a call, followed by its :class:`Keywords` if it has any."""


class Keywords(dict[str, Any]):
    """The keyword arguments of a call, as the last element of its :data:`Arguments`."""


pytree.register_pytree_node(
    Keywords,
    lambda keywords: (list(keywords.values()), list(keywords)),
    lambda values, names: Keywords(zip(names, values, strict=True)),
)


class Labelled(NamedTuple):
    """A batch's inputs with targets that are not one tensor, such as a dictionary of boxes for each image.

    Only a model's own loss can use such targets, so all other code treats the pair as the batch's inputs.
    """

    inputs: Any
    targets: Any


def split_keywords(arguments: Arguments) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Return the positional and the keyword arguments of a call."""
    if arguments and isinstance(arguments[-1], Keywords):
        return arguments[:-1], dict(arguments[-1])
    return arguments, {}


def invoke(function: Callable[..., Any], arguments: Arguments) -> Any:
    """Call ``function`` with positional and keyword arguments."""
    positional, keywords = split_keywords(arguments)
    return function(*positional, **keywords)


class Output(NamedTuple):
    """The logits (b, ...) and the scalar loss that a module returned. Either may be missing."""

    logits: Tensor | None
    loss: Tensor | None


def read_output(returned: object) -> Output:
    """Find the logits and the loss in the return value of a module.

    If :func:`read_by_convention` finds neither, a value that holds exactly one tensor, such as the ``sample``
    of a model from diffusers, is read as that tensor.
    """
    output = read_by_convention(returned)
    if output.logits is not None or output.loss is not None:
        return output
    tensors = tensors_in(returned)
    return read_by_convention(tensors[0]) if len(tensors) == 1 else output


def tensors_in(returned: object) -> list[Tensor]:
    """Return the tensors anywhere in the return value of a module."""
    return [leaf for leaf in pytree.tree_leaves(_fields_of(returned)) if isinstance(leaf, Tensor)]


def _fields_of(returned: object) -> object:
    """Return the values in a mapping or a dataclass as a list, and anything else as it is."""
    if isinstance(returned, Mapping):
        return list(returned.values())
    if is_dataclass(returned):
        return [getattr(returned, field.name) for field in fields(returned)]
    return returned


def read_by_convention(returned: object) -> Output:
    """Find the logits and the loss by their names, or by their places in a tuple.

    A mapping or an object has them under the names ``logits`` and ``loss``. In a tuple, the first tensor with
    dimensions is the logits, and the first scalar tensor is the loss. A lone tensor counts as a tuple of one.
    A mapping of nothing but scalar tensors, as torchvision's detectors return, holds the terms of the loss.
    """
    if isinstance(returned, Mapping):
        logits = returned.get("logits")
        loss = returned.get("loss")
        if loss is None:
            loss = next(iter(scalars_in([returned.get(name) for name in _TOTAL_NAMES])), None)
        if (
            loss is None
            and returned
            and all(isinstance(term, Tensor) and not term.dim() for term in returned.values())
        ):
            loss = sum(returned.values())
    else:
        logits = getattr(returned, "logits", None)
        loss = getattr(returned, "loss", None)

    if logits is None and loss is None:  # Nothing is named, so go by the tensors' dimensions.
        values = returned if isinstance(returned, tuple | list) else (returned,)
        tensors = [value for value in values if isinstance(value, Tensor)]
        logits = next((tensor for tensor in tensors if tensor.dim()), None)
        loss = next((tensor for tensor in tensors if not tensor.dim()), None)

    mean: Tensor | None = None
    if isinstance(loss, Tensor):
        mean = loss.mean() if loss.dim() else loss
    return Output(logits if isinstance(logits, Tensor) else None, mean)


def scalars_in(returned: object) -> list[Tensor]:
    """Return the scalar tensors of floats anywhere in the return value of a module."""
    return [tensor for tensor in tensors_in(returned) if tensor.is_floating_point() and not tensor.dim()]


def names_logits(returned: object) -> bool:
    """Return whether the return value of a module has a tensor under the name ``logits``."""
    logits = returned.get("logits") if isinstance(returned, Mapping) else getattr(returned, "logits", None)
    return isinstance(logits, Tensor)


def logits_of(returned: object) -> Tensor:
    """Return the logits in the return value of a module, or raise ModelError if it has none."""
    logits = returned if isinstance(returned, Tensor) else read_output(returned).logits
    if logits is None:
        raise ModelError(
            f"the model returned a {type(returned).__name__} without logits: return a tensor, a tuple that "
            "holds one, or a mapping or dataclass with 'logits' or with only one tensor. "
            f"{OWN_FUNCTIONS_ADVICE}"
        )
    return logits


def describe_inputs(inputs: Any) -> str:
    """Describe a batch's inputs by their names and shapes, for an error message."""
    if isinstance(inputs, Tensor):
        return str(tuple(inputs.shape))
    if isinstance(inputs, Mapping):
        return ", ".join(f"{name}={describe_inputs(value)}" for name, value in inputs.items())
    if isinstance(inputs, tuple):
        return " and ".join(map(describe_inputs, inputs))
    return type(inputs).__name__


@dataclass(frozen=True)
class ModelCall:
    """The convention by which a module takes a batch. :mod:`hpc_fl.engine.trials.probe` finds it.

    Attributes:
        entries: How the entries of a dictionary are passed: as ``keywords``, as ``positional`` arguments, or
            ``whole`` in one argument.
        dropped: The entries of a dictionary that the module does not take.
        label_key: The name under which the module gets the targets, or None if it does not get them.
        flat_labels: Whether the module gets targets (b, 1) as (b,), which is how the data set has them.
        own_loss: Whether the module computes the loss.
        shifted: Whether the output at each position predicts the next position's target, as in a causal
            language model that shifts its labels itself.
        per_label: Whether the module's loss is a mean over the labels that are not ignored, or else over
            the samples.
        additive: Whether the module's loss is such a mean at all, so that batches can be combined exactly.
        unused_loss: Whether the module returns a loss that ignores the targets, and so is not the task's.
        later_loss: Whether the first scalar of the module's tuple ignores the targets, unlike a later one.
        unused_labels: What the module does with the targets, if it does not get them although they matter.
        may_return_losses: Whether the tensor that is read as the logits has one value for each sample or
            target, and changes with that target, as a loss does.
        logits_apart: Whether the logits need a call of their own, without the targets.
        preshifted: Whether a causal language model gets no targets because they already are the next tokens.
        task: The name of the built-in loss that the module's own one corresponds to, if any.
        classes_first: Whether logits (b, C, ...) were found to have the classes in their second dimension.
        trains_for_loss: Whether the module returns its loss only in training mode.
        differentiates: Whether the forward pass needs autograd, because it differentiates by its inputs.
        dtype: The precision of the loss, and of the flat buffer.
    """

    entries: Literal["keywords", "positional", "whole"] = "keywords"
    dropped: frozenset[str] = frozenset()
    label_key: str | None = None
    flat_labels: bool = False
    own_loss: bool = False
    shifted: bool = False
    per_label: bool = False
    additive: bool = True
    unused_loss: bool = False
    later_loss: bool = False
    unused_labels: str | None = None
    may_return_losses: bool = False
    logits_apart: bool = False
    preshifted: bool = False
    task: str | None = None
    classes_first: bool = False
    trains_for_loss: bool = False
    differentiates: bool = False
    dtype: torch.dtype = torch.float32

    @property
    def plain(self) -> bool:
        """Whether the module maps inputs to logits, and leaves the targets and the loss to its caller."""
        return self.label_key is None and not self.own_loss

    def arguments(self, inputs: Any, targets: Tensor | None, dtype: torch.dtype) -> Arguments:
        """Return the module's arguments for a batch, with floating-point inputs cast to ``dtype``."""
        labels = {}
        if isinstance(inputs, Labelled):
            inputs, targets = inputs
        if self.label_key is not None and targets is not None:
            labels[self.label_key] = targets.squeeze(1) if self.flat_labels else targets

        if isinstance(inputs, Tensor):
            positional: tuple[Any, ...] = (_cast(inputs, dtype),)
            return (*positional, Keywords(labels)) if labels else positional

        inputs = pytree.tree_map_only(Tensor, lambda tensor: _cast(tensor, dtype), inputs)
        if isinstance(inputs, dict):
            # Sorted, because a traced module takes its arguments by position.
            kept = {name: inputs[name] for name in sorted(inputs) if name not in self.dropped}
            if self.entries == "whole":
                return (kept | labels,)
            if self.entries != "positional":
                return (Keywords(kept | labels),)
            inputs = tuple(kept.values())
        return (*inputs, Keywords(labels)) if labels else inputs

    def __call__(self, module: torch.nn.Module, inputs: Any, targets: Tensor | None = None) -> Any:
        """Call ``module`` on a batch, and return what it returns."""
        return self.run(module, self.arguments(inputs, targets, input_dtype(module)))

    def run(
        self, module: torch.nn.Module, arguments: Arguments, forward: Callable[..., Any] | None = None
    ) -> Any:
        """Call ``module``, or a ``forward`` that stands for it, with autograd if it ``differentiates``."""
        if forward is None:
            forward = module
        if self.differentiates and not torch.is_grad_enabled():
            return call_with_autograd(module, partial(invoke, forward), arguments)
        return invoke(forward, arguments)

    @contextmanager
    def scoring(self, module: torch.nn.Module) -> Iterator[None]:
        """Make a module that is in evaluation mode return its loss.

        With ``trains_for_loss``, the modules that hold others are told that they train. Single layers, such
        as BatchNorm and dropout, stay in evaluation mode.
        """
        layers = module.modules() if self.trains_for_loss else ()
        # Remember the mode of the module itself and of every layer that has children.
        modes = {
            layer: layer.training
            for layer in layers
            if layer is module or any(True for _ in layer.children())
        }
        try:
            for layer in modes:
                layer.training = True
            yield
        finally:
            for layer, training in modes.items():
                layer.training = training

    def predicted(self, targets: Tensor) -> Tensor:
        """Return the targets that the module predicts: all, or all but the first of each sample."""
        return targets[:, 1:] if self.shifted else targets

    def align(self, logits: Tensor, targets: Tensor) -> tuple[Tensor, Tensor]:
        """Return logits in ``dtype``, and targets such that each position's logits predict its target."""
        if self.shifted:
            logits = logits[..., :-1] if self.classes_first else logits[:, :-1]
        return logits.to(self.dtype), self.predicted(targets)


PLAIN_CALL: Final = ModelCall()
"""The convention of a module that takes a batch's inputs as they are, and returns logits."""


def _cast(tensor: Tensor, dtype: torch.dtype) -> Tensor:
    return tensor.to(dtype) if tensor.is_floating_point() else tensor
