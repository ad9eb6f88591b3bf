"""Notices an optimiser whose master weights overwrite the result of a round.

A tensor of the optimiser has undone a round if all of this holds:

1. Before the round, the model's parameter equals that tensor, rounded.
2. The round changes the parameter.
3. The optimiser's next step starts from the tensor's old values.
4. Before the second step, the tensor has replaced the round's result in the parameter. If the round has only
   one step, that step uses the parameter's gradient. Neither holds for a personal model.
5. At the next round, the parameter equals the tensor again.

Only a sample of a few parameters is compared. A model without such tensors costs no work on its device.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Final
from weakref import WeakSet, WeakValueDictionary

import torch
from torch import Tensor
from torch.optim import Optimizer

from hpc_fl.optimizers.diloco.local_shard import LocalShard
from hpc_fl.optimizers.dtensors import local_part

_PARAMETERS: Final = 4
_ELEMENTS: Final = 256
"""About so many elements of so many parameters are compared."""
_NEARER: Final = 4
"""An optimiser of unknown code must end its step this many times nearer to the old values than to the new."""


@dataclass(eq=False)
class _Suspect:
    """A tensor of an optimiser that may be the master weights of ``param``.

    Attributes:
        stepped: The entry of the optimiser's ``param_groups``. It is ``param`` for a tensor in its state.
        read: Returns the tensor, which the optimiser may have replaced.
        part: Returns the parameter's part of ``stepped``, or of its gradient.
        old: A sample of the tensor before the round.
        new: A sample of the parameter after the round.
        is_untouched: Whether the tensor still had its old values when the first step began.
        is_stale: Whether that step has started from them.
        steps: The optimiser's steps since the round.
        drives_param: Whether the tensor takes the parameter's place in training.
    """

    param: Tensor
    stepped: Tensor
    read: Callable[[], object]
    part: Callable[[Tensor], Tensor] = local_part
    old: Tensor | None = None
    new: Tensor | None = None
    is_untouched: bool = False
    is_stale: bool = False
    steps: int = 0
    drives_param: bool = False

    def sample(self) -> Tensor | None:
        """Return a sample of the tensor, or None unless it can be compared with the parameter."""
        tensor = self.read()
        if not _is_ordinary(tensor) or not isinstance(tensor, Tensor):
            return None
        return _sample(tensor) if local_part(tensor).numel() == local_part(self.param).numel() else None

    def equals_param(self) -> bool:
        """Return whether the parameter has the tensor's values, rounded to its own dtype."""
        sample = self.sample()
        return sample is not None and torch.equal(sample.to(self.param.dtype), _sample(self.param))


class MasterWatch:
    """Follows the tensors that the optimisers of this thread keep besides the parameters of ``shard``.

    Attributes:
        has_undone: Whether master weights have provably undone a round.
    """

    def __init__(self, shard: LocalShard) -> None:
        self._shard = shard
        self._thread = threading.get_ident()
        # The references are weak, because a script may make a new optimiser for each round.
        self._optimizers = WeakSet[Optimizer]()
        self._stepped = WeakValueDictionary[int, Tensor]()
        self._suspects: list[_Suspect] = []
        self.has_undone = False

    def before_round(self) -> None:
        """Judge the last round, and find the tensors that equal a parameter now."""
        suspects = self._suspects
        if suspects and all(_has_undone(suspect) for suspect in suspects):
            self.has_undone = True
        self._suspects = [suspect for suspect in self._candidates() if suspect.equals_param()]
        for suspect in self._suspects:
            suspect.old = suspect.sample()

    def after_round(self) -> None:
        """Keep the suspects whose parameter the round has changed."""
        self._suspects = [suspect for suspect in self._suspects if not suspect.equals_param()]
        for suspect in self._suspects:
            suspect.new = _sample(suspect.param)

    def before_step(self, optimizer: Optimizer) -> None:
        """Note whether the script has copied the round's result into the suspects, or the reverse."""
        for suspect in self._suspects_of(optimizer):
            if suspect.steps == 1:
                suspect.drives_param = _has_replaced_result(suspect)
            if suspect.steps:
                continue
            sample = suspect.sample()
            # A second model, such as a personal one, has gradients of its own and no wider dtype.
            serves_param = suspect.param.grad is not None or _is_wider(sample, suspect.param)
            is_same = sample is not None and suspect.old is not None and torch.equal(sample, suspect.old)
            suspect.is_untouched = serves_param and is_same

    def after_step(self, optimizer: Optimizer) -> None:
        """Note the optimiser's tensors, and whether its first step has started from the old values."""
        if threading.get_ident() == self._thread and optimizer not in self._optimizers:
            self._optimizers.add(optimizer)
            self._stepped.update({id(tensor): tensor for tensor in _tensors_of(optimizer)})

        for suspect in self._suspects_of(optimizer):
            suspect.steps += 1
            if suspect.steps > 1 or not suspect.is_untouched:
                continue
            if _is_plain(optimizer) and suspect.stepped is not suspect.param:
                suspect.is_stale = True
                suspect.drives_param = _has_gradient_of_param(suspect)
            else:
                # Other code may adopt the model's weights inside its step, so only the result can tell. If
                # that step is the whole round, it may rightly lead back to the old values.
                suspect.is_stale = _has_stayed_near_old(suspect)

    def _suspects_of(self, optimizer: Optimizer) -> list[_Suspect]:
        if not self._suspects:
            return []
        ids = set(map(id, _tensors_of(optimizer)))
        return [suspect for suspect in self._suspects if id(suspect.stepped) in ids]

    def _candidates(self) -> Iterator[_Suspect]:
        """Yield the optimisers' tensors that have the size of one of a few parameters."""
        shard = self._shard
        params = shard.held_parameters()
        own_ids = set(map(id, params.values()))
        others = [tensor for key, tensor in self._stepped.items() if key not in own_ids]
        others = [tensor for tensor in others if _is_ordinary(tensor)]

        for name in shard.parameters[:: max(1, len(shard.parameters) // _PARAMETERS)]:
            param = params.get(name)
            if param is None or not _is_ordinary(param):
                continue
            if id(param) in self._stepped:
                yield from self._candidates_in_state(param)
                continue
            for tensor in others:
                if tensor.shape == param.shape:
                    yield _Suspect(param, tensor, partial(local_part, tensor))
                elif local_part(tensor).shape == (shard.numel(shard.parameters),):  # One vector holds all.
                    part = partial(self._part_of_vector, name)
                    yield _Suspect(param, tensor, partial(part, tensor), part)

    def _part_of_vector(self, name: str, vector: Tensor) -> Tensor:
        return self._shard.split(self._shard.parameters, local_part(vector))[name]

    def _candidates_in_state(self, param: Tensor) -> Iterator[_Suspect]:
        for optimizer in self._optimizers:
            state = getattr(optimizer, "state", {}).get(param)
            if isinstance(state, dict):
                for key, value in state.items():
                    if _is_wider(value, param):
                        yield _Suspect(param, param, partial(state.get, key))


def _has_undone(suspect: _Suspect) -> bool:
    return suspect.is_stale and suspect.drives_param and suspect.equals_param()


def _has_replaced_result(suspect: _Suspect) -> bool:
    """Return whether the parameter has left the round's result for the tensor's values."""
    has_left = suspect.new is not None and not torch.equal(_sample(suspect.param), suspect.new)
    return has_left and suspect.equals_param()


def _has_gradient_of_param(suspect: _Suspect) -> bool:
    """Return whether the tensor has the parameter's gradient, but for a loss scale that is a power of 2."""
    of_tensor = suspect.stepped.grad
    of_param = suspect.param.grad
    if of_tensor is None or of_param is None or not _is_ordinary(of_tensor) or not _is_ordinary(of_param):
        return False
    mantissas = _sample(suspect.part(of_tensor)).double().frexp().mantissa
    return torch.equal(mantissas, _sample(of_param).double().frexp().mantissa)


def _has_stayed_near_old(suspect: _Suspect) -> bool:
    """Return whether the step that has just ended has continued from the values before the round."""
    sample = suspect.sample()
    if sample is None or suspect.old is None or suspect.new is None:
        return False
    # Master weights in the state reach the model in each step, unlike the slow weights of Lookahead.
    if suspect.stepped is suspect.param and not suspect.equals_param():
        return False
    # Values that differ only by rounding say nothing.
    moved = suspect.old.to(suspect.new.dtype) != suspect.new
    from_old = (sample.double() - suspect.old.double())[moved].norm()
    from_new = (sample.double() - suspect.new.double())[moved].norm()
    return bool(_NEARER * from_old < from_new)


def _is_plain(optimizer: Optimizer) -> bool:
    """Return whether the step runs only torch's code, which reads no other tensor than it was given."""
    has_hooks = bool(getattr(optimizer, "_optimizer_step_pre_hooks", True))
    return type(optimizer).__module__.startswith("torch.optim.") and not has_hooks


def _is_ordinary(tensor: object) -> bool:
    """Return whether this is a dense floating-point tensor with elements, and not a quantised one."""
    if not isinstance(tensor, Tensor):
        return False
    local = local_part(tensor)
    is_dense = type(local) is Tensor and local.layout == torch.strided and not local.is_meta
    return is_dense and local.is_floating_point() and local.numel() > 0


def _is_wider(tensor: object, param: Tensor) -> bool:
    return isinstance(tensor, Tensor) and tensor.element_size() > param.element_size()


def _tensors_of(optimizer: Optimizer) -> Iterator[Tensor]:
    for group in optimizer.param_groups:
        yield from group["params"]


def _sample(tensor: Tensor) -> Tensor:
    """Return a host copy of evenly spaced elements of this rank's part."""
    flat = local_part(tensor).flatten()
    stride = (len(flat) // _ELEMENTS) | 1  # An odd stride does not stay in one column of a matrix.
    return flat[::stride].to("cpu", copy=True)
