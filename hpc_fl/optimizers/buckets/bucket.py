"""A gradient bucket: the gradients of several parameters in one flat buffer."""

from collections.abc import Iterable, Iterator, Mapping, Sequence

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim import Optimizer, SparseAdam

from hpc_fl.optimizers.dtensors import local_part

SPARSE, DENSE, NONE = "012"
"""The kinds of gradient. If ranks differ for a parameter, all of them get the smallest kind."""


class Bucket:
    """A flat buffer for the gradients of ``parameters``, which share one device and dtype.

    Of a parameter that FSDP2 has sharded, it holds this rank's part.

    Attributes:
        sizes: The number of elements of each parameter.
        n: Their sum.
        flat: The buffer (n,) into which local gradients are copied.
        result: The buffer (n,) of reduced gradients. It is ``flat`` unless :meth:`collect_in` was called.
        factor: Multiplies gradients during the copy, which saves a pass over memory. It starts as 1 for
            16-bit buffers, where scaling would round a second time.
        share: A codec can decode non-zero values for a parameter that has no gradient on any rank. Error
            feedback has counted them as sent, so each rank adds this share of them to its next gradient.
        damping: The factor by which the last exchange has shrunk the residuals. The carry-over shrinks with
            them, because the two cancel each other.
        carry: What is added to each parameter's next gradient. The tensors are replaced, never modified.
    """

    share = 0.0
    damping = 1.0

    def __init__(
        self, number: int, parameters: Sequence[nn.Parameter], dtype: torch.dtype | None, factor: float
    ) -> None:
        self.number = number
        self.parameters = tuple(parameters)
        self.sizes = [local_part(parameter).numel() for parameter in parameters]
        self.n = sum(self.sizes)
        first = local_part(parameters[0])
        self.work_in(torch.zeros(self.n, dtype=dtype or first.dtype, device=first.device))
        self._storage_uses = _storage_uses(self.result)
        self.factor = 1.0 if self.flat.itemsize < 4 else factor
        self._kinds = [NONE] * len(self.parameters)
        self._places = {id(parameter): place for place, parameter in enumerate(self.parameters)}
        """The index of each parameter, by its id, because hashing a tensor runs Python code."""
        self.carry: dict[nn.Parameter, Tensor] = {}
        self.begin()

    def begin(self) -> None:
        """Start a new step by marking every gradient as missing."""
        self._missing = set(self._places)

    def work_in(self, flat: Tensor) -> None:
        """Use ``flat`` (n,) for the local and for the reduced gradients from now on."""
        self.flat = self.result = flat
        self._input_views = self._result_views = views_of(flat, self.parameters)

    def release(self) -> None:
        """Give up the memory until the next :meth:`work_in`. ``flat`` keeps only its dtype and device."""
        self.flat = self.result = self.flat.new_empty(0)
        self._input_views = self._result_views = {}

    def collect_in(self, flat: Tensor) -> None:
        """Copy local gradients into ``flat`` from now on, instead of into ``result``."""
        self._input_views = views_of(flat, self.parameters)
        self.flat = flat

    @property
    def shapes(self) -> tuple[tuple[int, ...], ...]:
        """The shape of each parameter, with its dimensions in memory order."""
        shapes = []
        for parameter in map(local_part, self.parameters):
            order = np.argsort([-stride for stride in strides_of(parameter)], kind="stable")
            shapes.append(tuple(parameter.shape[dim] for dim in order))
        return tuple(shapes)

    @property
    def kinds(self) -> str:
        """One character per parameter: ``SPARSE``, ``DENSE`` or ``NONE``. Valid once the bucket is full."""
        return "".join(self._kinds)

    def has(self, parameter: nn.Parameter) -> bool:
        """Return whether the parameter's gradient of this step has been copied into the bucket."""
        return id(parameter) not in self._missing

    def take(self, parameter: nn.Parameter) -> bool:
        """Copy the parameter's gradient (zeros if it has none) into the bucket. Return whether it is full."""
        gradient = parameter.grad
        # The step's first gradient begins to overwrite the last result, which the caller may have kept.
        if len(self._missing) == len(self.parameters) and not self._holds_gradient(parameter):
            self._reallocate_if_referenced()
        is_full = self.put(parameter, gradient if has_gradient(parameter) else None)
        self.add_carry([parameter])
        return is_full

    def add_carry(self, parameters: Iterable[nn.Parameter]) -> None:
        """Add the carry-over of those ``parameters`` that have one to their local gradients."""
        for parameter in self.carry.keys() & parameters:
            self._input_views[parameter].add_(self.carry[parameter])

    def _holds_gradient(self, parameter: nn.Parameter) -> bool:
        """Return whether the parameter's gradient is stored at its place in the result."""
        gradient = parameter.grad
        view = self._result_views[parameter]
        return gradient is not None and not gradient.is_sparse and gradient.data_ptr() == view.data_ptr()

    def inputs(self) -> list[Tensor]:
        """Return each parameter's view of ``flat``."""
        return [view.detach() for view in self._input_views.values()]

    def gradients(self) -> list[Tensor | None]:
        """Return the parameters' gradients, or only the result if it holds all of them."""
        if all(map(self._holds_gradient, self.parameters)):
            return [self.result]
        return [parameter.grad for parameter in self.parameters]

    def put(self, parameter: nn.Parameter, gradient: Tensor | None) -> bool:
        """Copy ``gradient`` (zeros for None) to the parameter's place. Return whether the bucket is full."""
        view = self._input_views[parameter]
        if gradient is None:
            view.zero_()
        elif gradient.is_sparse:
            view.copy_(gradient.to_dense()).mul_(self.factor)
        elif self.factor != 1.0 and (gradient.dtype, gradient.device) != (view.dtype, view.device):
            view.copy_(gradient).mul_(self.factor)  # A product in 16 bits could underflow.
        elif self.factor != 1.0:
            torch.mul(gradient.detach(), self.factor, out=view)
        elif gradient.data_ptr() != view.data_ptr():
            view.copy_(gradient.detach())

        if gradient is None:
            kind = NONE
        elif gradient.is_sparse:
            kind = SPARSE
        else:
            kind = DENSE
        self._kinds[self._places[id(parameter)]] = kind
        self._missing.discard(id(parameter))
        return not self._missing

    def mark_filled(self, kinds: list[str]) -> None:
        """Note that the caller has written all gradients, whose :attr:`kinds` are given, to ``flat``."""
        self._kinds = kinds
        self._missing = set()

    def _reallocate_if_referenced(self) -> None:
        """Allocate a new result buffer if the caller still references gradients of an earlier step."""
        # Only the bucket's own views use the storage.
        if _storage_uses(self.result) <= self._storage_uses:
            return
        has_separate_input = self.flat is not self.result
        self.result = torch.empty_like(self.result)
        self._result_views = views_of(self.result, self.parameters)
        if not has_separate_input:
            self.flat = self.result
            self._input_views = self._result_views

    def fill(self) -> None:
        """Copy in every gradient that is still missing."""
        for missing in tuple(self._missing):
            self.take(self.parameters[self._places[missing]])

    def results(
        self, everyone: Iterable[str], *, finite: bool = False
    ) -> Iterator[tuple[nn.Parameter, Tensor, str]]:
        """Yield (parameter, view of the result, kind over all ranks), and update the carry-over.

        ``everyone`` holds the :attr:`kinds` of all ranks. A view of kind ``NONE`` must not be applied.
        ``finite`` says that the result is known to be finite, which saves a wait for a GPU.
        """
        kinds_by_parameter = zip(*everyone, strict=True)
        for (parameter, view), kinds in zip(self._result_views.items(), kinds_by_parameter, strict=True):
            # SPARSE < DENSE < NONE, so the kind is NONE only if no rank had a gradient.
            kind = min(kinds)
            if kind != NONE:
                self.carry.pop(parameter, None)
            elif self.share and (finite or view.isfinite().all()):  # See ``share`` in the class's docstring.
                self.carry[parameter] = view * (self.share * self.damping)
            yield parameter, view, kind

    def give(self, everyone: Iterable[str]) -> None:
        """Set each parameter's ``grad`` to its reduced gradient, or to None if no rank had a gradient.

        ``everyone`` holds the :attr:`kinds` of all ranks. ``grad`` is a view of the result if the dtypes
        match.
        """
        for parameter, view, kind in self.results(everyone):
            if kind == NONE:
                parameter.grad = None
                continue
            # An alias, because `grad.data = ...` and `grad.set_()` would redirect the bucket's own view.
            gradient = view.detach() if view.dtype == parameter.dtype else view.to(parameter.dtype)
            parameter.grad = gradient.to_sparse(1) if kind == SPARSE else gradient

    def state(self) -> dict[str, Tensor]:
        """Return the carry-over of parameters without a gradient (see ``share``), named by their index."""
        return {
            str(index): self.carry[param]
            for index, param in enumerate(self.parameters)
            if param in self.carry
        }

    def restore(self, state: Mapping[str, Tensor]) -> None:
        """Load a result of :meth:`state` from any device."""
        self.carry = {self.parameters[int(i)]: tensor.to(self.flat, copy=True) for i, tensor in state.items()}


def views_of(flat: Tensor, parameters: Sequence[nn.Parameter]) -> dict[nn.Parameter, Tensor]:
    """Return each parameter's view of ``flat``, with the parameter's strides as fused optimisers need."""
    shards = list(map(local_part, parameters))
    parts = torch.split(flat, [shard.numel() for shard in shards])
    return {
        parameter: part.as_strided(shard.shape, strides_of(shard), part.storage_offset())
        for part, shard, parameter in zip(parts, shards, parameters, strict=True)
    }


def strides_of(parameter: Tensor) -> tuple[int, ...]:
    """Return the strides of a parameter's gradient: its own strides, unless its memory is not dense."""
    return torch.empty_like(parameter, device="meta").stride()


def layout_of(parameter: Tensor) -> tuple[object, ...]:
    """Return a parameter's dtype, shape and any non-contiguous strides, which must match on all ranks."""
    order = () if parameter.is_contiguous() else ("strides", *strides_of(parameter))
    return str(parameter.dtype), *parameter.shape, *order


def has_gradient(parameter: Tensor) -> bool:
    """Return whether ``parameter.grad`` is neither None nor an untouched :func:`give_placeholders` tensor."""
    gradient = parameter.grad
    return gradient is not None and (not hasattr(gradient, "is_placeholder") or bool(gradient.any()))


def give_placeholders(optimizer: Optimizer) -> None:
    """Give zero gradients to parameters without one, for scripts that read ``grad`` before any backward pass.

    Placeholders that are still zero are reset to None just before the optimiser's next step.
    """
    parameters = [
        param for group in optimizer.param_groups for param in group["params"] if param.requires_grad
    ]
    needs_sparse = isinstance(optimizer, SparseAdam)
    without_grad = [] if needs_sparse else [param for param in parameters if param.grad is None]
    for parameter in without_grad:
        parameter.grad = torch.zeros_like(parameter)
        parameter.grad.is_placeholder = True

    # All calls for one optimiser share one hook.
    pre_hooks = optimizer._optimizer_step_pre_hooks.values()
    hook = next((pre_hook for pre_hook in pre_hooks if isinstance(pre_hook, _Placeholders)), None)
    if hook is None:
        hook = _Placeholders()
        optimizer.register_step_pre_hook(hook)
    hook.parameters += without_grad


class _Placeholders:
    """The step pre-hook that resets placeholders. It cannot remove itself while torch runs the hooks."""

    def __init__(self) -> None:
        self.parameters: list[Tensor] = []

    def __call__(self, *_: object) -> None:
        while self.parameters:
            parameter = self.parameters.pop()
            if not has_gradient(parameter):
                parameter.grad = None


def _storage_uses(tensor: Tensor) -> int:
    """Return the number of tensors, including views, that share this tensor's storage."""
    uses: int = torch._C._storage_Use_Count(tensor.untyped_storage()._cdata)
    return uses
