"""Selects torch's fused Adam for the built-in loop, and keeps the conditions that any fused step needs.

A fused step reads each element once and needs no temporaries. Its kernel walks through the memory of a
parameter, its gradient and its state side by side. On the CPU, it is silently wrong if their layouts differ.
"""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor, nn
from torch.autograd.graph import increment_version

from hpc_fl.core.multidevice import MultiDeviceTensor, parts_of

_DTYPES: Final = (torch.float32, torch.float64, torch.bfloat16, torch.float16)
_TENSOR_TYPES: Final = (Tensor, nn.Parameter, MultiDeviceTensor)
_SWITCHES: Final = ("amsgrad", "maximize", "nesterov")
"""The arguments of torch's fused kernels that must be booleans."""


def is_fused_by_default(name: str, options: Mapping[str, Any]) -> bool:
    """Return whether an optimiser is Adam or AdamW, and its options leave the implementation open."""
    is_chosen = options.get("fused") is not None or options.get("foreach") is not None
    return name in ("Adam", "AdamW") and not is_chosen and not options.get("differentiable")


def fuse(optimizer: torch.optim.Optimizer) -> None:
    """Fuse the groups that are fused by default. Call this before the first step."""
    for group in optimizer.param_groups:
        if is_fused_by_default(type(optimizer).__name__, group) and all(map(_is_fusable, group["params"])):
            group["fused"] = True
        else:
            unset_false_fused(group)


def unset_false_fused(options: dict[str, Any]) -> None:
    """Let ``fused=false`` select torch's default step. Torch itself would also turn ``foreach`` off."""
    if "fused" in options and not options["fused"]:
        options["fused"] = None


def has_fused_group(value: object) -> bool:
    """Return whether nested lists and dictionaries hold a fused parameter group of an optimiser."""
    if isinstance(value, Mapping):
        if "params" in value and isinstance(value.get("fused"), int) and value["fused"]:
            return True
        return any(map(has_fused_group, value.values()))
    return isinstance(value, list | tuple) and any(map(has_fused_group, value))


def guard_fused_steps(optimizer: torch.optim.Optimizer) -> None:
    """Register the hooks that make the steps of fused groups right. They leave other groups alone."""
    optimizer.register_step_pre_hook(_before_step)
    optimizer.register_step_post_hook(_mark_as_changed)


def _is_fusable(parameter: Tensor) -> bool:
    """Return whether torch has a fused kernel for the parameter, or it can never have a gradient."""
    if not (parameter.is_floating_point() or parameter.is_complex()):
        return True
    has_kernel = parameter.device.type in ("cpu", "cuda") and parameter.dtype in _DTYPES
    return has_kernel and type(parameter) in _TENSOR_TYPES and parameter.layout == torch.strided


def _before_step(
    optimizer: torch.optim.Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]
) -> tuple[tuple[Any, ...], dict[str, Any]] | None:
    """Match the layouts now, or after the step's closure, which makes the gradients. Return new arguments."""
    _convert_options(optimizer)
    if callable(kwargs.get("closure")):
        return args, kwargs | {"closure": partial(_call_and_match, kwargs["closure"], optimizer)}
    if len(args) > 1 and callable(args[1]):  # The first argument is the optimiser.
        return (optimizer, partial(_call_and_match, args[1], optimizer), *args[2:]), kwargs
    _match_layouts(optimizer)
    return None


def _convert_options(optimizer: torch.optim.Optimizer) -> None:
    """Give the options of fused groups Python's types. An unfused step also takes 1 for True, and arrays."""
    for group in optimizer.param_groups:
        if not group.get("fused"):
            continue
        for name in optimizer.defaults.keys() & group.keys():
            if name in _SWITCHES:
                group[name] = bool(group[name])
            elif isinstance(group[name], np.ndarray) and group[name].size == 1:
                group[name] = group[name].item()


def _call_and_match(closure: Callable[[], object], optimizer: torch.optim.Optimizer) -> object:
    loss = closure()
    _match_layouts(optimizer)
    return loss


def _match_layouts(optimizer: torch.optim.Optimizer) -> None:
    """Give each gradient and state the layout of its parameter, and put the step count beside it.

    A checkpoint returns contiguous state, and the user's code may assign gradients or ``.data``.
    """
    if _needs_no_matching(optimizer):
        return
    for group in optimizer.param_groups:
        if not group.get("fused"):
            continue
        for parameter in group["params"]:
            gradient = parameter.grad
            if gradient is None or gradient.is_sparse:
                continue
            if not all(map(_is_dense, parts_of(parameter))):
                group["fused"] = False
                break
            if not _has_layout_of(gradient, parameter):
                parameter.grad = _in_layout_of(gradient, parameter)
            _match_state(optimizer.state.get(parameter, {}), parameter)


def _needs_no_matching(optimizer: torch.optim.Optimizer) -> bool:
    """Return whether all tensors are plain and contiguous, and the step counts are in place.

    This is the usual case and is checked in every step, so it calls no Python function for each tensor.
    """
    groups = [group for group in optimizer.param_groups if group.get("fused")]
    parameters = [param for group in groups for param in group["params"] if param.grad is not None]
    gradients: list[Any] = [param.grad for param in parameters]
    tensors = parameters + gradients
    for parameter, state in optimizer.state.items():
        tensors += [state[name] for name in state if name != "step"]
        if "step" in state:
            step = state["step"]
            if step.__class__ is not Tensor or step.dtype != torch.float32 or step.device != parameter.device:
                return False
    return set(map(type, tensors)) <= {Tensor, nn.Parameter} and all(map(Tensor.is_contiguous, tensors))


def _match_state(state: dict[str, Any], parameter: Tensor) -> None:
    for name, value in state.items():
        if not isinstance(value, Tensor):
            continue
        if name == "step":
            state[name] = value.to(parameter.device, torch.float32)
        elif not _has_layout_of(value, parameter):
            state[name] = _in_layout_of(value, parameter)


def _is_dense(tensor: Tensor) -> bool:
    """Return whether the elements fill their memory without gaps or overlaps, in any order of dimensions."""
    # empty_like keeps the strides only of such a tensor.
    return tensor.is_contiguous() or torch.empty_like(tensor, device="meta").stride() == tensor.stride()


def _has_layout_of(tensor: Tensor, parameter: Tensor) -> bool:
    return [part.stride() for part in parts_of(tensor)] == [part.stride() for part in parts_of(parameter)]


def _in_layout_of(tensor: Tensor, parameter: Tensor) -> Tensor:
    return torch.empty_like(parameter, dtype=tensor.dtype).copy_(tensor.detach())


def _mark_as_changed(optimizer: torch.optim.Optimizer, *_: object) -> None:
    """Raise the parameters' versions, as an unfused step does. Autograd and a layer's cache rely on them."""
    groups = (group for group in optimizer.param_groups if group.get("fused"))
    increment_version([param for group in groups for param in group["params"] if param.grad is not None])
