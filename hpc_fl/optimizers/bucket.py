"""The gradients of some parameters in one flat buffer, and which of them there are."""

import sys
from collections.abc import Iterable, Mapping, Sequence

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim import Optimizer, SparseAdam

SPARSE, DENSE, NONE = "012"
"""Kinds of gradients: of what ranks have for one parameter, the smallest is what all get."""


class Bucket:
    """The gradients of ``parameters``, in their order, of one device and dtype: on their way in ``flat``
    (n,), and as they come back in ``result`` (n,), the same memory unless :meth:`collect_in` gave another.

    They are multiplied by ``factor`` on their way in, which saves a pass over memory. In 16 bits that would
    round once more: there ``factor`` is 1.

    ``share``: for encodings, which bring something also for a parameter that has no gradient on any rank. So
    much of it is added to the next gradient on each rank, as error feedback has counted it as sent.
    """

    share = 0.0

    def __init__(
        self, number: int, parameters: Sequence[nn.Parameter], dtype: torch.dtype | None, factor: float
    ) -> None:
        self.number, self.parameters = number, tuple(parameters)
        n, first = sum(parameter.numel() for parameter in parameters), parameters[0]
        self.result = torch.zeros(n, dtype=dtype or first.dtype, device=first.device)
        self.flat, self._given = self.result, self._parts(self.result)
        self._taken, self._uses = self._given, _uses(self.result)
        self.factor = 1.0 if self.flat.itemsize < 4 else factor
        self._kinds = dict.fromkeys(self.parameters, NONE)
        self._kept: dict[nn.Parameter, Tensor] = {}
        self.begin()

    def begin(self) -> None:
        """No gradient of the next step is there yet."""
        self._missing = set(self.parameters)

    def collect_in(self, flat: Tensor) -> None:
        """Takes gradients into this memory from now on."""
        self.flat, self._taken = flat, self._parts(flat)

    def _parts(self, flat: Tensor) -> dict[nn.Parameter, Tensor]:
        """Each parameter's part of ``flat``, laid out as the parameter is: fused optimisers count on that."""
        parts = torch.split(flat, [parameter.numel() for parameter in self.parameters])
        return {
            parameter: part.as_strided(parameter.shape, strides_of(parameter), part.storage_offset())
            for part, parameter in zip(parts, self.parameters, strict=True)
        }

    @property
    def shapes(self) -> tuple[tuple[int, ...], ...]:
        """Of the parameters, their dimensions in the order of their memory."""
        found = []
        for parameter in self.parameters:
            order = np.argsort([-stride for stride in strides_of(parameter)], kind="stable")
            found.append(tuple(parameter.shape[place] for place in order))
        return tuple(found)

    @property
    def kinds(self) -> str:
        """What gradients this rank has, a letter for each parameter, once all are taken."""
        return "".join(self._kinds.values())

    def has(self, parameter: nn.Parameter) -> bool:
        """Whether its gradient of this step has been taken."""
        return parameter not in self._missing

    def take(self, parameter: nn.Parameter) -> bool:
        """Takes in its gradient, zeros where there is none; whether all are there now."""
        gradient = parameter.grad
        if len(self._missing) == len(self.parameters) and gradient is not self._given[parameter]:
            self._leave_to_holders()
        view = self._taken[parameter]
        if not has_gradient(parameter):
            gradient = None
        if gradient is None:
            view.zero_()
        elif gradient.is_sparse:
            view.copy_(gradient.to_dense()).mul_(self.factor)
        elif self.factor != 1.0:
            torch.mul(gradient.detach(), self.factor, out=view)
        elif gradient.data_ptr() != view.data_ptr():
            view.copy_(gradient)
        if parameter in self._kept:
            view.add_(self._kept[parameter])
        self._kinds[parameter] = NONE if gradient is None else SPARSE if gradient.is_sparse else DENSE
        self._missing.discard(parameter)
        return not self._missing

    def _leave_to_holders(self) -> None:
        """Takes other memory for the results where somebody still has gradients of an earlier step."""
        # One reference is the table's, one the loop's, one the argument's.
        held = any(sys.getrefcount(view) > 3 for view in self._given.values())
        if not held and _uses(self.result) <= self._uses:
            return
        collects = self.flat is not self.result
        self.result = torch.empty_like(self.result)
        self._given = self._parts(self.result)
        if not collects:
            self.flat, self._taken = self.result, self._given

    def fill(self) -> None:
        """Takes what has not been taken."""
        for parameter in tuple(self._missing):
            self.take(parameter)

    def give(self, everyone: Iterable[str]) -> None:
        """Makes every ``grad`` what has come back, without a copy where the dtype is the same; None where no
        rank has one. ``everyone``: the :attr:`kinds` of the ranks.
        """
        for (parameter, view), kinds in zip(self._given.items(), zip(*everyone, strict=True), strict=True):
            kind = min(kinds)
            if kind == NONE:
                parameter.grad = None
                if self.share and view.isfinite().all():
                    self._kept[parameter] = view * self.share
                continue
            self._kept.pop(parameter, None)
            gradient = view if view.dtype == parameter.dtype else view.to(parameter.dtype)
            parameter.grad = gradient.to_sparse(1) if kind == SPARSE else gradient

    def state(self) -> dict[str, Tensor]:
        """Return the carry-over of parameters without a gradient (see ``share``), named by their index."""
        return {str(index): self._kept[p] for index, p in enumerate(self.parameters) if p in self._kept}

    def restore(self, state: Mapping[str, Tensor]) -> None:
        """Load a result of :meth:`state` from any device."""
        self._kept = {self.parameters[int(i)]: tensor.to(self.flat, copy=True) for i, tensor in state.items()}


def strides_of(parameter: Tensor) -> tuple[int, ...]:
    """Those of its gradient: the parameter's own, unless its memory has gaps."""
    return torch.empty_like(parameter, device="meta").stride()


def layout_of(parameter: Tensor) -> tuple[object, ...]:
    """What of it must be alike on all ranks."""
    order = () if parameter.is_contiguous() else ("strides", *strides_of(parameter))
    return str(parameter.dtype), *parameter.shape, *order


def has_gradient(parameter: Tensor) -> bool:
    """Whether it has one: neither None nor what :func:`give_placeholders` has given."""
    gradient = parameter.grad
    return gradient is not None and (not hasattr(gradient, "is_placeholder") or bool(gradient.any()))


def give_placeholders(optimizer: Optimizer) -> None:
    """Gives zeros to parameters without a gradient, for scripts that read them before the first backward
    pass. Where nothing is added to them, the next step finds None.
    """
    parameters = [p for group in optimizer.param_groups for p in group["params"] if p.requires_grad]
    bare = [] if isinstance(optimizer, SparseAdam) else [p for p in parameters if p.grad is None]
    for parameter in bare:
        parameter.grad = torch.zeros_like(parameter)
        parameter.grad.is_placeholder = True

    def forget(*_: object) -> None:
        hook.remove()
        for parameter in bare:
            if not has_gradient(parameter):
                parameter.grad = None

    hook = optimizer.register_step_pre_hook(forget)


def _uses(tensor: Tensor) -> int:
    """How many tensors lie in the same memory, views among them."""
    found: int = torch._C._storage_Use_Count(tensor.untyped_storage()._cdata)
    return found
