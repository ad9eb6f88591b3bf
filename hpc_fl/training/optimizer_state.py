"""Saves and restores a party's local optimiser state between rounds (``training.keep_optimizer``)."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Final

import torch
from torch import Tensor, nn

from hpc_fl.core.flat import FlatModel
from hpc_fl.core.multidevice import parts_of
from hpc_fl.core.state import substate
from hpc_fl.errors import ConfigError
from hpc_fl.training.optim import OptimizerSpec, Stepper

_SIDE: Final = 4
"""The side of the square matrix on which a trial step reveals an optimiser's state."""
_INDICES: Final = ".sparse_indices"
"""Appended to the key of a sparse tensor's values, this gives the key of its indices."""


def extract_optimizer_state(stepper: Stepper, leaves: Sequence[Tensor]) -> dict[str, Tensor]:
    """Return the optimiser's state tensors, not copies, under keys such as "0.exp_avg" (leaf index, name).

    All are dense, as checkpoints and messages need. The momentum of a sparse embedding becomes two tensors,
    and is coalesced, because each step appends its rows. That rounds, so call this whether or not a
    checkpoint follows.
    """
    tensors = {}
    for index, leaf in enumerate(leaves):
        for name, value in stepper.state.get(leaf, {}).items():
            key = f"{index}.{name}"
            if isinstance(value, Tensor) and value.is_sparse:
                coalesced = value.coalesce()
                tensors[key] = coalesced.values()
                tensors[key + _INDICES] = coalesced.indices()
            elif value is not None:
                tensors[key] = value
    return tensors


def move_optimizer_state(
    stepper: Stepper, leaves: Sequence[Tensor], state: dict[str, Tensor], *, in_place: bool = False
) -> None:
    """Load a copy of a result of :func:`extract_optimizer_state`, and empty ``state``.

    Each tensor is released before the next one is copied. With ``in_place``, the optimiser gets the tensors
    on GPUs themselves. Those on the host are always copied, because an elastic run's commit may share them.
    """
    for key in [key for key in state if not key.endswith(_INDICES)]:
        index, _, name = key.partition(".")
        leaf = leaves[int(index)]
        tensor = state.pop(key)
        if not (in_place and all(part.is_cuda for part in parts_of(tensor))):
            tensor = tensor.clone()
        if key + _INDICES in state:
            indices = state.pop(key + _INDICES).clone()
            tensor = torch.sparse_coo_tensor(indices, tensor, leaf.shape, check_invariants=False)
        stepper.state.setdefault(leaf, {})[name] = tensor


def has_state(optimizer: OptimizerSpec) -> bool:
    """Return whether the optimiser has any state that a party can keep.

    Raises:
        ConfigError: If the optimiser's state is only valid for one batch (L-BFGS).
    """
    if optimizer.searches:
        raise ConfigError(
            f"training.keep_optimizer: {optimizer.name}'s state is valid for one batch only; expected false"
        )
    return any(_state_after_one_step(spec, torch.device("cpu")) for spec in optimizer.of_groups())


def state_elements_per_parameter(optimizer: OptimizerSpec) -> int:
    """Return the state's elements for each updated element, rounded down: 0 for Adafactor's factors."""
    states = (_state_after_one_step(spec, torch.device("cpu")) for spec in optimizer.of_groups())
    return max(sum(value.numel() for value in state.values()) for state in states) // _SIDE**2


def host_state_names(optimizer: OptimizerSpec, device: torch.device) -> set[str]:
    """Return the names of the state that PyTorch keeps on the host for a parameter on ``device``.

    The answer depends on the optimiser and its options: Adam counts its steps on the host unless it is fused
    or capturable, while ASGD counts on the device. A trial step on a small matrix finds it.
    """
    names = {name for name, value in _state_after_one_step(optimizer, device).items() if value.is_cpu}
    return names if optimizer.rest is None else names | host_state_names(optimizer.rest, device)


def _state_after_one_step(optimizer: OptimizerSpec, device: torch.device) -> dict[str, Tensor]:
    if device.type == "cpu" and optimizer.options.get("capturable"):  # torch allows this only on a GPU.
        optimizer = replace(optimizer, options={**optimizer.options, "capturable": False})
    leaf = nn.Parameter(torch.zeros(_SIDE, _SIDE, dtype=torch.float32, device=device))
    leaf.grad = torch.ones_like(leaf)
    stepper = optimizer.stepper([leaf], optimizer.learning_rate(0), hidden=[True])
    optimizer.set_momentum(stepper, 0)
    stepper.step()
    return substate(extract_optimizer_state(stepper, [leaf]), "0")


def parameter_counts(optimizer: OptimizerSpec, model: FlatModel) -> list[tuple[OptimizerSpec, int]]:
    """Return (optimiser, parameter count) pairs: one normally, or two if Muon has a second optimiser."""
    if optimizer.rest is None:
        return [(optimizer, model.trainable)]
    parts = zip(model.segments, model.hidden, strict=True)
    hidden = sum(segment.stop - segment.start for segment, is_hidden in parts if is_hidden)
    return [(optimizer, hidden), (optimizer.rest, model.trainable - hidden)]
