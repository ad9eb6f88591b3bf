"""Decides which of a module's tensors are shared, personal or constant, and checks them."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from fnmatch import fnmatchcase
from typing import Literal

import torch
from torch import Tensor, nn

from hpc_fl.errors import ModelError

Rule = Literal["mean", "local", "constant"]
"""A buffer's treatment: averaged over the parties, kept by each party, or never changed."""


def check_rules(rules: Mapping[str, Rule], module: nn.Module) -> None:
    """Raise ModelError if the pattern of a rule matches no buffer of the module."""
    names = [name for name, _ in module.named_buffers()]
    for pattern in rules:
        if not any(fnmatchcase(name, pattern) for name in names):
            available = ", ".join(names) or "none"
            raise ModelError(f"buffer rule {pattern!r} matches no buffer of the model (buffers: {available})")


def personal_names(patterns: Sequence[str], module: nn.Module) -> frozenset[str]:
    """Return the names of the tensors that match a pattern; raise ModelError if a pattern matches none."""
    names = [name for name, _ in (*module.named_parameters(), *module.named_buffers())]
    matches = {pattern: [name for name in names if fnmatchcase(name, pattern)] for pattern in patterns}
    for pattern, matching in matches.items():
        if not matching:
            raise ModelError(
                f"training.personal: {pattern!r} matches no parameter of the model ({', '.join(names)})"
            )
    return frozenset(name for matching in matches.values() for name in matching)


def buffers_by_rule(
    buffers: Mapping[str, Tensor],
    rules: Mapping[str, Rule],
    changing: Collection[str],
    personal: Collection[str],
) -> dict[Rule, dict[str, Tensor]]:
    """Group buffers by their rule; the arguments are those of :class:`FlatModel`."""
    by_rule: dict[Rule, dict[str, Tensor]] = {"mean": {}, "local": {}, "constant": {}}
    for name, tensor in buffers.items():
        # The first matching pattern wins. Without one, a buffer is constant unless training changes it. A
        # changing buffer is averaged, except that integer and personal ones stay with their party.
        varying: Rule = "mean" if tensor.is_floating_point() and name not in personal else "local"
        default: Rule = varying if name in changing else "constant"
        chosen: Rule = next((rule for pattern, rule in rules.items() if fnmatchcase(name, pattern)), default)
        by_rule[chosen][name] = tensor
    return by_rule


def check_tensors(
    parameters: Mapping[str, Tensor], buffers: Mapping[str, Tensor], constants: Collection[str]
) -> None:
    """Raise ModelError if the flat buffer cannot store one of the tensors."""
    if not parameters:
        raise ModelError("the model has no trainable parameter: give it at least one with requires_grad=True")
    tensors = {**parameters, **buffers}
    for name, tensor in tensors.items():
        if tensor.is_meta:
            raise ModelError(f"{name} is on the meta device and has no values; load or initialise it first")
        if tensor.layout != torch.strided or tensor.is_quantized:
            raise ModelError(
                f"{name} is sparse or quantised, which the flat buffer cannot store; make it dense"
            )
        if tensor.is_complex() and name in buffers and name not in constants:
            raise ModelError(
                f"{name} is {tensor.dtype} and changes in training, but the flat buffer is float32; keep its "
                "real and imaginary parts instead (torch.view_as_real)"
            )
