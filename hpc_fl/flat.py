"""A module's parameters as one contiguous float32 buffer, and its gradient as another.

::

    values  [ parameter | parameter | ... | personal parameter | statistic | statistic ]
            '------------------ trainable -----------------------''------ averaged -----'

Every float32 tensor of the module *is* a slice of ``values``, so nothing is packed or unpacked in a training
loop. Tensors of another dtype (half or double weights, integer counters) keep their own storage and are
bridged: :meth:`FlatModel.publish` writes them from ``values``, :meth:`FlatModel.collect_buffers` reads them
back.

If the module is spread over several devices, ``values`` is a ``MultiDeviceTensor`` in the same element order,
backed by one buffer per device.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from copy import deepcopy
from dataclasses import dataclass
from fnmatch import fnmatchcase
from math import prod
from typing import Any, Final, Literal

import torch
from torch import Tensor, nn

from hpc_fl.errors import ModelError
from hpc_fl.multidevice import DeviceLayout, MultiDeviceTensor, parts_of
from hpc_fl.multidevice.forward import DeviceDispatcher
from hpc_fl.slots import Constant, Share, Slot, Whole, named_tensors, replace_tensors, running_statistics

STATISTICS: Final = "statistics"
"""The name under which the averaged buffers of a model travel, beside what the algorithm sends."""

Rule = Literal["mean", "local", "constant"]
"""What becomes of a buffer between parties: it is averaged, each party keeps its own, or nobody changes it.
"""


@dataclass(frozen=True, slots=True)
class Segment:
    """One tensor's place in the flat buffer: ``values[start:stop].view(shape)``; ``dtype`` is the module's
    own.
    """

    name: str
    start: int
    stop: int
    shape: tuple[int, ...]
    dtype: torch.dtype

    def of(self, flat: Tensor) -> Tensor:
        """This segment of ``flat`` (..., n) as a view of shape (..., *shape)."""
        return flat[..., self.start : self.stop].view((*flat.shape[:-1], *self.shape))


class FlatModel:
    """A module laid out in one float32 buffer; made on every rank from the same module.

    ``values`` (n,) holds the trainable parameters, then the buffers whose rule is ``mean``; ``params`` is its
    trainable part. ``grads`` (trainable,) is filled by :meth:`collect_grads`. Tied weights count once;
    parameters with ``requires_grad=False`` are left where they are and never travel.

    ``changing``: the names of the buffers that training changes (:func:`hpc_fl.models.checks.try_out` finds
    them); None: the running statistics of torch's normalisation layers. Of these, floating-point ones are
    ``mean``, integer ones ``local``; all other buffers are ``constant``: masks, tables, counts of classes.
    ``rules`` (name patterns as in :mod:`fnmatch`, first match wins) says otherwise. An integer buffer with
    rule ``mean`` is rounded to nearest.

    ``personal``: name patterns of the parameters, and of the buffers that change, of which each party keeps
    its own: they train, but do not travel. They come last in the trainable part; ``shared`` elements are
    before them.

    ``share``: the part of the module that is trained here, which is all that ``values`` and the rules are
    about; other ranks hold the rest. A share that is callable computes the forward pass.

    ``layout`` says on which device each element of ``values`` is. ``device`` is the first of them, and is
    where data and scalars belong; ``devices`` are all on which this rank has tensors of the module.

    ``autocast``: what torch calculates in where that is safe; the tensors stay what they are.

    ``matrices``: the names of the parameters that an optimiser for hidden matrices is to move, see
    :func:`hpc_fl.models.hidden_matrices`.

    Raises :class:`ModelError` for a module without trainable parameters, one whose tensors have no data or
    are complex where they change, or for a rule that matches no buffer; later, where the module has
    parted from ``values`` (``load_state_dict(assign=True)``, ``module.double()``) or has changed a constant.
    A pattern of ``personal`` that matches nothing is refused, too.
    """

    def __init__(
        self,
        module: nn.Module,
        rules: Mapping[str, Rule] | None = None,
        changing: Collection[str] | None = None,
        share: Share | None = None,
        personal: Sequence[str] = (),
        autocast: torch.dtype | None = None,
        matrices: Collection[str] = (),
    ) -> None:
        self.module, self.share, self.autocast = module, share or Whole(), autocast
        self.matrices = matrices
        self._options: tuple[Any, ...] = rules, changing, None, personal, autocast, matrices
        holds = self.share.holds
        own = personal_names(personal, module)
        trained = [(k, p) for k, p in module.named_parameters() if p.requires_grad and holds(k)]
        parameters = dict(sorted(trained, key=lambda pair: pair[0] in own))
        buffers = {k: b for k, b in module.named_buffers() if holds(k)}
        if changing is None:
            changing = running_statistics(module)
        _check_rules(rules or {}, module)
        everywhere = buffers_by_rule(dict(module.named_buffers()), rules or {}, changing, own)
        by_rule = {rule: {k: b for k, b in named.items() if holds(k)} for rule, named in everywhere.items()}
        self._has_local_buffers = bool(everywhere["local"])
        averaged = by_rule["mean"]
        _check_tensors(parameters, buffers, by_rule["constant"])
        self.segments = _layout(parameters)
        self.trainable = self.segments[-1].stop
        self.shared_segments = tuple(segment for segment in self.segments if segment.name not in own)
        self.shared = self.shared_segments[-1].stop if self.shared_segments else 0
        self.buffer_segments = _layout(averaged, self.trainable)
        self.n = self.buffer_segments[-1].stop if self.buffer_segments else self.trainable
        parts = [part for tensor in (parameters | averaged).values() for part in parts_of(tensor)]
        self.layout = DeviceLayout.of([(part.numel(), part.device) for part in parts])
        self.values = self.layout.empty()
        self.device = self.values.device
        present = [part for tensor in named_tensors(module).values() for part in parts_of(tensor)]
        self.devices = tuple(dict.fromkeys(part.device for part in present if not part.is_meta))
        self.params = self.values[: self.trainable]
        self._grads: Tensor | None = None
        self._adopt(parameters | averaged)
        self._first = next(module.parameters())  # asked for once: it takes longer than a small batch
        self._forward: Callable[[Tensor], Tensor] = module
        if callable(share):
            self._forward = share
        elif len(self.devices) > 1:
            self._forward = DeviceDispatcher(module)
        self._parameters = tuple(module.get_parameter(name) for name in parameters)
        self.has_grad = [False] * len(parameters)
        self._places = [
            (Slot(module, name), p, parts_of(p)[0], parts_of(p)[0].data_ptr())
            for name, p in zip(parameters, self._parameters, strict=True)
        ]
        self._statistics = [(segment, Slot(module, segment.name)) for segment in self.buffer_segments]
        self._local = {name: Slot(module, name) for name in by_rule["local"]}
        self._unchanged = [Slot(module, name) for name in by_rule["constant"]]
        self.keep_constants()

    def _adopt(self, tensors: Mapping[str, Tensor]) -> None:
        """Copies all tensors into ``values``, and makes float32 ones views of it."""
        sharded: dict[str, Tensor] = {}
        with torch.no_grad():
            for segment in (*self.segments, *self.buffer_segments):
                tensor, view = tensors[segment.name], segment.of(self.values)
                view.copy_(tensor)
                if tensor.dtype == torch.float32 and isinstance(view, MultiDeviceTensor):
                    sharded[segment.name] = view
                elif tensor.dtype == torch.float32:
                    tensor.data = view
        if sharded:
            replace_tensors(self.module, sharded)

    def place(self, tensor: Tensor) -> Tensor:
        """Return ``tensor`` on the devices where this model's state belongs.

        If its last dimension has one element per value, trainable parameter, shared parameter or averaged
        buffer element, it is distributed like that part of ``values``. Otherwise it goes to ``device``.
        """
        if isinstance(self.values, MultiDeviceTensor) and not isinstance(tensor, MultiDeviceTensor):
            for start, stop in ((0, self.n), (0, self.trainable), (0, self.shared), (self.trainable, self.n)):
                if stop > start and tensor.shape[-1:] == (stop - start,):
                    return self.layout[start:stop].distribute(tensor)
        return tensor if isinstance(tensor, MultiDeviceTensor) else tensor.to(self.device)

    def __call__(self, x: Tensor) -> Tensor:
        """The module's output, as float32, for ``x`` cast to the dtype of the first parameter."""
        if x.is_floating_point():
            x = x.to(self._first.dtype)
        with self.casting():
            output = self._forward(x)
        return output.float()

    def casting(self) -> AbstractContextManager[object]:
        """Within it operations are cast as ``autocast`` says."""
        return nullcontext() if self.autocast is None else torch.autocast(self.device.type, self.autocast)

    def twin(self) -> FlatModel:
        """Another model of a copy of the module, to be used beside this one."""
        return FlatModel(deepcopy(self.module), *self._options)

    @property
    def parameters(self) -> tuple[nn.Parameter, ...]:
        """The module's trainable parameters, in the order of ``segments``."""
        return self._parameters

    @property
    def hidden(self) -> tuple[bool, ...]:
        """Of each of ``segments``, whether it is among ``matrices``."""
        return tuple(segment.name in self.matrices for segment in self.segments)

    @property
    def plain(self) -> bool:
        """Whether every tensor that travels is float32, and so a view of ``values``."""
        return all(s.dtype == torch.float32 for s in (*self.segments, *self.buffer_segments))

    @property
    def grads(self) -> Tensor:
        """The flat gradient (trainable,), allocated at first use; see :meth:`collect_grads`."""
        if self._grads is None:
            self._grads = self.layout[: self.trainable].zeros()
        return self._grads

    @torch.no_grad()
    def load(self, source: Tensor) -> None:
        """Copies ``source`` (n,) float32 into the model."""
        self.require_joined()
        self.values.copy_(source)
        self.publish()

    @torch.no_grad()
    def publish(self) -> None:
        """Writes what is not a view of ``values`` (half weights, integer counters) from it."""
        for segment, parameter in zip(self.segments, self._parameters, strict=True):
            if segment.dtype != torch.float32:
                parameter.copy_(segment.of(self.values))
        for segment, slot in self._statistics:
            view, tensor = segment.of(self.values), slot.tensor
            if tensor.data_ptr() != view.data_ptr():
                tensor.copy_(view if tensor.is_floating_point() else view.round())

    @torch.no_grad()
    def collect_buffers(self) -> None:
        """Reads the averaged buffers that are no views of ``values`` back into it after local training: those
        of other dtypes, and those that the module has replaced.
        """
        for segment, slot in self._statistics:
            view, tensor = segment.of(self.values), slot.tensor
            if tensor.data_ptr() != view.data_ptr():
                view.copy_(tensor)

    @torch.no_grad()
    def collect_grads(self) -> Tensor:
        """Moves every parameter's ``.grad`` into ``grads`` (float32), zeros where there is none."""
        self.require_joined()
        self.has_grad = [parameter.grad is not None for parameter in self._parameters]
        for segment, parameter in zip(self.segments, self._parameters, strict=True):
            view = segment.of(self.grads)
            if parameter.grad is None:
                view.zero_()
            else:
                view.copy_(parameter.grad)
        self.clear_grads()
        return self.grads

    def grads_by_parameter(self) -> list[Tensor | None]:
        """Views of ``grads``; None, which torch's optimisers skip where zeros would let momentum go on, for a
        parameter without one at the last :meth:`collect_grads` (``has_grad``) and zero since.
        """
        parts = zip(self.segments, self.has_grad, strict=True)
        return [view if has or view.any() else None for s, has in parts for view in (s.of(self.grads),)]

    def clear_grads(self) -> None:
        """Forgets every parameter's ``.grad`` so that the next backward pass writes instead of adding."""
        for parameter in self._parameters:
            parameter.grad = None

    def require_joined(self) -> None:
        """Raises :class:`ModelError` where the module no longer computes with ``values``."""
        for slot, parameter, first_part, address in self._places:
            if slot.tensor is not parameter or first_part.data_ptr() != address:
                raise ModelError(
                    f"parameter {slot.name} has left the flat buffer that is trained: load_state_dict("
                    "assign=True), .to() or .double() have replaced it; make a new FlatModel(module) after "
                    "such a call, and the optimiser after that"
                )
        for constant in self._constants:
            constant.require_unchanged()

    def keep_constants(self) -> None:
        """Takes the constant buffers as they are now for what they are to stay."""
        self._constants = [Constant(slot) for slot in self._unchanged]

    def local_state(self) -> dict[str, Tensor]:
        """Copies of what a party keeps for itself between rounds: its personal parameters, and the buffers
        whose rule is ``local``.
        """
        personal = {segment.name: segment.of(self.values).clone() for segment in self._personal_segments}
        return personal | {name: slot.tensor.detach().clone() for name, slot in self._local.items()}

    @torch.no_grad()
    def load_local_state(self, state: Mapping[str, Tensor]) -> None:
        """Puts what a party keeps for itself (from :meth:`local_state`) back into the module."""
        for segment in self._personal_segments:
            segment.of(self.values).copy_(state[segment.name])
        if self._personal_segments:
            self.publish()
        for name, slot in self._local.items():
            slot.tensor.copy_(state[name])

    @property
    def has_local_state(self) -> bool:
        """Whether parties keep tensors for themselves; the same on all ranks that share the module."""
        return self._has_local_buffers or bool(self._personal_segments)

    @property
    def _personal_segments(self) -> tuple[Segment, ...]:
        return self.segments[len(self.shared_segments) :]

    def state_dict(self) -> dict[str, Tensor]:
        """See :func:`tensors_of`."""
        return tensors_of(self.module)

    @torch.no_grad()
    def release(self) -> None:
        """Detach the module from the flat buffer; afterwards only the module may be used.

        A module that was spread over several devices moves to the CPU, where it can be called as usual.
        """
        self._grads = None
        flat = {part.untyped_storage().data_ptr() for part in parts_of(self.values)}
        moved: dict[str, Tensor] = {}
        for name, tensor in named_tensors(self.module).items():
            tensor.grad = None
            if len(self.devices) > 1 and any(part.is_cuda for part in parts_of(tensor)):
                moved[name] = tensor.detach().cpu()
            elif not tensor.is_meta and tensor.untyped_storage().data_ptr() in flat:
                tensor.data = tensor.data.clone()
        if moved:
            replace_tensors(self.module, moved)

    def frozen(self) -> dict[str, Tensor]:
        """The parameters and buffers that neither train nor travel: the tensors themselves."""
        parameters = {k: p for k, p in self.module.named_parameters() if not p.requires_grad}
        return {**parameters, **{slot.name: slot.tensor for slot in self._unchanged}}

    def why_left_out(self, *updates: Tensor) -> str:
        """Which tensor of a party's ``updates``, (n,) each, holds a NaN or an infinity; if none, its loss."""
        for update in updates:
            for segment in (*self.segments, *self.buffer_segments):
                if not segment.of(update).isfinite().all():
                    return f"{segment.name} is not finite"
        return f"its loss{' or a part of its own' if self.has_local_state else ''} is not finite"


def tensors_of(module: nn.Module) -> dict[str, Tensor]:
    """The tensors of the module's own ``state_dict``, without what its get_extra_state returns."""
    return {k: v for k, v in module.state_dict().items() if isinstance(v, Tensor)}


def _check_rules(rules: Mapping[str, Rule], module: nn.Module) -> None:
    names = [name for name, _ in module.named_buffers()]
    for pattern in rules:
        if not any(fnmatchcase(name, pattern) for name in names):
            there = ", ".join(names) or "none"
            raise ModelError(f"buffer rule {pattern!r} matches no buffer of the model (buffers: {there})")


def personal_names(patterns: Sequence[str], module: nn.Module) -> frozenset[str]:
    """Return the names of the tensors that match a pattern; raise ModelError if a pattern matches none."""
    names = [name for name, _ in (*module.named_parameters(), *module.named_buffers())]
    found = {pattern: [name for name in names if fnmatchcase(name, pattern)] for pattern in patterns}
    for pattern, matching in found.items():
        if not matching:
            raise ModelError(
                f"training.personal: {pattern!r} matches no parameter of the model ({', '.join(names)})"
            )
    return frozenset(name for matching in found.values() for name in matching)


def buffers_by_rule(
    buffers: Mapping[str, Tensor],
    rules: Mapping[str, Rule],
    changing: Collection[str],
    personal: Collection[str],
) -> dict[Rule, dict[str, Tensor]]:
    """Group buffers by their rule; the arguments are those of :class:`FlatModel`."""
    found: dict[Rule, dict[str, Tensor]] = {"mean": {}, "local": {}, "constant": {}}
    for name, tensor in buffers.items():
        varying: Rule = "mean" if tensor.is_floating_point() and name not in personal else "local"
        default: Rule = varying if name in changing else "constant"
        found[next((r for pattern, r in rules.items() if fnmatchcase(name, pattern)), default)][name] = tensor
    return found


def _check_tensors(
    parameters: Mapping[str, Tensor], buffers: Mapping[str, Tensor], constants: Collection[str]
) -> None:
    if not parameters:
        raise ModelError("the model has no trainable parameter: give it at least one with requires_grad=True")
    tensors = {**parameters, **buffers}
    for name, tensor in tensors.items():
        if tensor.is_meta:
            raise ModelError(f"{name} is on the meta device and has no values; load or initialise it first")
        if tensor.layout != torch.strided or tensor.is_quantized:
            raise ModelError(
                f"{name} is sparse or quantised, which cannot be carried; make it a dense tensor"
            )
        if tensor.is_complex() and name not in constants:
            raise ModelError(
                f"{name} is {tensor.dtype} and changes in training, which float32 cannot carry; hold its "
                "real and imaginary parts instead (torch.view_as_real)"
            )


def _layout(tensors: Mapping[str, Tensor], start: int = 0) -> tuple[Segment, ...]:
    segments = []
    for name, tensor in tensors.items():
        stop = start + prod(tensor.shape)
        segments.append(Segment(name, start, stop, tuple(tensor.shape), tensor.dtype))
        start = stop
    return tuple(segments)
