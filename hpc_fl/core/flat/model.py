"""The :class:`FlatModel`, whose parameters and averaged buffers are views of one vector."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from copy import deepcopy
from functools import cached_property
from operator import is_
from typing import Any

import torch
from torch import Tensor, nn

from hpc_fl.core.flat.alignment import ROOM, allocate, forget_compiled_code, storage_offsets
from hpc_fl.core.flat.layers import adapt_layers, channels_last_warning, restore_layers
from hpc_fl.core.flat.rules import Rule, buffers_by_rule, check_rules, check_tensors, personal_names
from hpc_fl.core.flat.segments import Segment, as_real, lay_out, real_numel
from hpc_fl.core.forward import PLAIN_CALL, Arguments, ModelCall, logits_of
from hpc_fl.core.input_gradients import GRADIENT_ADVICE, lacks_gradients
from hpc_fl.core.multidevice import DeviceLayout, MultiDeviceTensor, parts_of
from hpc_fl.core.multidevice.forward import DeviceDispatcher
from hpc_fl.core.packed import is_packed, packed_keys
from hpc_fl.core.slots import (
    ConstantBuffer,
    ModelShare,
    Slot,
    UnsplitShare,
    input_dtype,
    named_tensors,
    replace_tensors,
    require_unchanged,
    running_statistics,
    with_own_storage,
)
from hpc_fl.errors import ModelError


class FlatModel:
    """A module whose trainable parameters and averaged buffers are views of one float32 vector.

    Create it on every rank from an identical module. Tied weights are stored once. Parameters with
    ``requires_grad=False`` stay where they are and are in no update.

    By default, a floating-point buffer that training changes has the rule ``mean``, an integer one ``local``,
    and every other buffer (masks, tables, class counts) ``constant``.

    Args:
        module: The module to flatten. It is modified in place.
        rules: Buffer rules that override the defaults, by :mod:`fnmatch` pattern; the first match wins. An
            integer buffer with the rule ``mean`` is rounded to nearest.
        changing: The names of the buffers that training changes, as found by
            a trial forward pass. The default is the running statistics of torch's normalisation layers. A
            frozen parameter that is named here is treated like a ``local`` buffer.
        share: The part of the module that this rank trains, if other ranks hold the rest. ``values`` and the
            rules then cover only this part. A callable share also computes the forward pass.
        personal: Name patterns of the parameters and changing buffers that each party keeps for itself. They
            are trained but never sent, and come last among the trainable parameters.
        autocast: The dtype for mixed precision in the forward pass. The tensors keep their own dtypes.
        matrices: The names of the parameters that an optimiser such as Muon updates; see
            :func:`hpc_fl.models.hidden_matrices`.
        call: How the module takes a batch and its targets. Its ``dtype`` is that of the vector.

    Attributes:
        values: The flat vector (n,): the trainable parameters, then the buffers with the rule ``mean``.
        params: The trainable part of ``values``, of shape (trainable,).
        shared: The number of elements before the personal parameters.
        changing_frozen: The names of the frozen parameters of which each party keeps its own.
        layout: The device of each element of ``values``.
        device: The first device of ``layout``, where batches and scalars belong.
        devices: All devices on which this rank has tensors of the module.
        input_device: The device on which the user's functions get their batches. It is ``device``, unless a
            split model's first device has only frozen tensors.
        layout_warning: A warning if channels-last weights have become contiguous, or else "".

    Raises:
        ModelError: If the module has no trainable parameter, a tensor is sparse, quantised or without data, a
            complex buffer changes in training, or a pattern in ``rules`` or ``personal`` matches nothing. See
            :meth:`require_joined` for errors that are detected later.

    Example:
        >>> model = FlatModel(nn.Linear(3, 2))
        >>> model.load(torch.zeros(model.n))
        >>> model(torch.ones(1, 3)).tolist()
        [[0.0, 0.0]]
    """

    def __init__(
        self,
        module: nn.Module,
        rules: Mapping[str, Rule] | None = None,
        changing: Collection[str] | None = None,
        share: ModelShare | None = None,
        personal: Sequence[str] = (),
        autocast: torch.dtype | None = None,
        matrices: Collection[str] = (),
        call: ModelCall = PLAIN_CALL,
    ) -> None:
        self.module = module
        self.share = share or UnsplitShare()
        self.autocast = autocast
        self.matrices = matrices
        self.call = call
        # The arguments with which twin() calls this constructor. A twin has no share.
        self._options: tuple[Any, ...] = rules, changing, None, personal, autocast, matrices, call

        # Select this rank's tensors. The personal parameters come last.
        holds = self.share.holds
        personal_tensors = personal_names(personal, module)
        self._built_trainable = {name for name, param in module.named_parameters() if param.requires_grad}
        trained = [
            (name, param) for name, param in module.named_parameters() if param.requires_grad and holds(name)
        ]
        parameters = dict(sorted(trained, key=lambda pair: pair[0] in personal_tensors))
        buffers = {name: buffer for name, buffer in module.named_buffers() if holds(name)}

        # Rules are assigned to all of the module's buffers, so that the ranks of a party agree on them.
        if changing is None:
            changing = running_statistics(module)
        check_rules(rules or {}, module)
        on_all_ranks = buffers_by_rule(dict(module.named_buffers()), rules or {}, changing, personal_tensors)
        by_rule = {
            rule: {name: buffer for name, buffer in named.items() if holds(name)}
            for rule, named in on_all_ranks.items()
        }
        self._has_local_buffers = bool(on_all_ranks["local"])
        averaged = by_rule["mean"]
        check_tensors(parameters, buffers, by_rule["constant"])

        # The order of the elements is: shared parameters, personal parameters, averaged buffers.
        self.segments = lay_out(parameters)
        self.trainable = self.segments[-1].stop
        self.shared_segments = tuple(
            segment for segment in self.segments if segment.name not in personal_tensors
        )
        self.shared = self.shared_segments[-1].stop if self.shared_segments else 0
        self.buffer_segments = lay_out(averaged, self.trainable)
        self.n = self.buffer_segments[-1].stop if self.buffer_segments else self.trainable

        # Allocate the vector, with each element on the device of its tensor, and move the tensors into it.
        parts = [part for tensor in (parameters | averaged).values() for part in parts_of(tensor)]
        self.layout = DeviceLayout.of([(real_numel(part), part.device) for part in parts])
        values = self._memory = allocate(self.layout, (*self.segments, *self.buffer_segments), self.dtype)
        # The module's tensors point into this memory, so share_memory_() on `values` must not free it.
        self.values = values if isinstance(values, MultiDeviceTensor) else with_own_storage(values)
        self.device = self.input_device = self.values.device
        self.devices = _devices_of(module)
        self.params = self.values[: self.trainable]
        self._grads: Tensor | None = None
        self._grad_views: list[Tensor] = []
        self._adopt(parameters | averaged)

        self._input_dtype = input_dtype(module)  # asked for once: it takes longer than a small batch
        self._forward: Callable[..., Any] = module
        if callable(share):
            self._forward = share
        elif len(self.devices) > 1:
            self._forward = DeviceDispatcher(module)

        # Record where each tensor is, to notice later if the module replaces or changes one.
        self._parameters = tuple(module.get_parameter(name) for name in parameters)
        self.has_grad = [False] * len(parameters)
        self._left_out = {
            name: param
            for name, param in module.named_parameters()
            if not param.requires_grad and holds(name)
        }
        self.changing_frozen = tuple(name for name in self._left_out if name in changing)
        self._record_places()
        self._local = {name: Slot(module, name) for name in (*by_rule["local"], *self.changing_frozen)}
        self._unchanged = [Slot(module, name) for name in by_rule["constant"]]
        self.keep_constants()

    def _record_places(self) -> None:
        """Note where the tensors of ``values`` are, for the checks and copies of each step."""
        # For each parameter: its slot in the module, its part on its first device, and the memory
        # in the flat buffer that this part must keep pointing to.
        self._slots = [Slot(self.module, segment.name) for segment in self.segments]
        self._first_parts = [parts_of(param)[0] for param in self._parameters]
        self._memories = [part.data for part in self._first_parts]
        personal_segments = self.segments[len(self.shared_segments) :]
        self._personal_views = {segment.name: segment.of(self.values) for segment in personal_segments}
        # For each averaged buffer: its view of `values`, and its slot in the module.
        self._statistics = [
            (segment.of(self.values), Slot(self.module, segment.name)) for segment in self.buffer_segments
        ]

    def _adopt(self, tensors: Mapping[str, Tensor]) -> None:
        """Copy the tensors into ``values``, and turn those of its dtype into views of it."""
        sharded: dict[str, Tensor] = {}
        segments = (*self.segments, *self.buffer_segments)
        self._offsets = storage_offsets(self._memory, segments)
        self.layout_warning = channels_last_warning(tensors)

        with torch.no_grad():
            for segment in segments:
                tensor = tensors[segment.name]
                view = segment.of(self.values)
                view.copy_(as_real(tensor))
                if tensor.is_complex():  # as_real would return a copy of a lazily conjugated tensor.
                    tensor.data = tensor.data.resolve_conj()
                elif tensor.dtype == torch.float32 and isinstance(view, MultiDeviceTensor):
                    sharded[segment.name] = view
                elif tensor.dtype == self.dtype:
                    tensor.data = self._data_of(segment)

        if sharded:
            replace_tensors(self.module, sharded)
        adapt_layers(self.module, [tensors[name] for name in self._offsets], self)
        if self._offsets:
            forget_compiled_code(self._offsets)

    def _data_of(self, segment: Segment) -> Tensor:
        """Return a segment of ``values`` as the module holds it, with a storage of its own."""
        if offset := self._offsets.get(segment.name):
            return with_own_storage(segment.of(self._memory), offset)
        return with_own_storage(segment.of(self.values))

    def values_with_room(self) -> Tensor:
        """Return the memory of ``values`` and a few unused elements after it, for a model on one device."""
        return self._memory.as_strided((self.n + ROOM,), (1,))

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
        """Cast floating-point ``x`` to the module's input dtype, and return the logits as ``dtype``."""
        if x.dtype is not self._input_dtype and x.dtype.is_floating_point:
            x = x.to(self._input_dtype)
        return logits_of(self._invoke((x,))).to(self.dtype)

    def arguments(self, inputs: Any, targets: Tensor | None) -> Arguments:
        """Return the module's arguments for the inputs and targets of a batch."""
        return self.call.arguments(inputs, targets, self._input_dtype)

    def run(self, inputs: Any, targets: Tensor | None) -> Any:
        """Call the module on the inputs and targets of a batch, and return what it returns."""
        return self._invoke(self.arguments(inputs, targets))

    def _invoke(self, arguments: Arguments) -> Any:
        try:
            with self.casting():
                return self.call.run(self.module, arguments, self._forward)
        except RuntimeError as error:
            if lacks_gradients(error) and not torch.is_grad_enabled():
                raise ModelError(f"the model's forward {GRADIENT_ADVICE}") from error
            raise

    def casting(self, *, cache: bool | None = None) -> AbstractContextManager[object]:
        """Return a ``torch.autocast`` context for the ``autocast`` dtype, or a no-op if it is None.

        A block that changes weights needs ``cache=False``, or it would compute with the old ones.
        """
        if self.autocast is None:
            return nullcontext()
        return torch.autocast(self.device.type, self.autocast, cache_enabled=cache)

    def twin(self, shared: Collection[Tensor] = ()) -> FlatModel:
        """Return a FlatModel of a deep copy of the module, with the same options and ``shared`` constants."""
        return FlatModel(deepcopy(self.module, {id(tensor): tensor for tensor in shared}), *self._options)

    @cached_property
    def dtype(self) -> torch.dtype:
        """The dtype of ``values``."""
        return self.call.dtype

    @property
    def parameters(self) -> tuple[nn.Parameter, ...]:
        """The module's trainable parameters, in the order of ``segments``."""
        return self._parameters

    @property
    def hidden(self) -> tuple[bool, ...]:
        """For each of ``segments``, whether it is a hidden matrix (named in ``matrices``)."""
        return tuple(segment.name in self.matrices for segment in self.segments)

    @property
    def plain(self) -> bool:
        """Whether the parameters and averaged buffers all have ``dtype``, and so are views of ``values``."""
        return all(segment.dtype == self.dtype for segment in (*self.segments, *self.buffer_segments))

    @property
    def grads(self) -> Tensor:
        """The flat gradient (trainable,), allocated at first use; see :meth:`collect_grads`."""
        if self._grads is None:
            self._grads = self.layout[: self.trainable].zeros(dtype=self.dtype)
        return self._grads

    @property
    def grad_views(self) -> Sequence[Tensor]:
        """For each of ``segments``, its view of ``grads``. The views are reused, so assign no ``.data``."""
        if not self._grad_views:
            self._grad_views = [segment.of(self.grads) for segment in self.segments]
        return self._grad_views

    @torch.no_grad()
    def load(self, source: Tensor) -> None:
        """Copy the vector ``source`` (n,) into the model's parameters and averaged buffers."""
        self.require_joined()
        self.values.copy_(source)
        self.publish()

    @torch.no_grad()
    def publish(self) -> None:
        """Copy ``values`` to the module's tensors that are not views of it, such as fp16 weights."""
        for segment, parameter in zip(self.segments, self._parameters, strict=True):
            if segment.dtype != self.dtype:
                as_real(parameter).copy_(segment.of(self.values))
        for view, slot in self._statistics:
            tensor = slot.tensor
            if tensor.data_ptr() != view.data_ptr():
                tensor.copy_(view if tensor.is_floating_point() else view.round())

    @torch.no_grad()
    def collect_parameters(self) -> None:
        """Bring ``values`` up to date with outside changes to non-float32 parameters, or to any ``.data``.

        Raises:
            ModelError: See :meth:`require_joined`.
        """
        self.require_joined()
        for segment, parameter in zip(self.segments, self._parameters, strict=True):
            if segment.dtype != self.dtype:  # Only the change counts, not the rounding of the start.
                view = segment.of(self.values)
                # values += parameter - values rounded to the parameter's dtype
                rounded = view.to(segment.dtype.to_real())
                view.add_(as_real(parameter).to(self.dtype) - rounded.to(self.dtype))

    @torch.no_grad()
    def collect_buffers(self) -> None:
        """Copy the averaged buffers that are not views of ``values`` back into it after local training.

        These are the buffers of other dtypes, and those that the module has replaced with new tensors.
        """
        for view, slot in self._statistics:
            tensor = slot.tensor
            if tensor.data_ptr() != view.data_ptr():
                view.copy_(tensor)

    @torch.no_grad()
    def collect_grads(self) -> Tensor:
        """Move every parameter's ``.grad`` into ``grads`` and return it; a missing gradient gives zeros."""
        self.require_joined()
        self.has_grad = [parameter.grad is not None for parameter in self._parameters]
        dense: list[tuple[Tensor, Tensor]] = []  # (view, gradient)
        for view, parameter in zip(self.grad_views, self._parameters, strict=True):
            gradient = parameter.grad
            if gradient is None:
                view.zero_()
            elif gradient.is_sparse:  # That of nn.Embedding(sparse=True).
                view.zero_().add_(gradient.coalesce().to(self.dtype))
            elif gradient.dtype.is_complex:
                view.copy_(as_real(gradient))
            else:
                dense.append((view, gradient))
        if dense:  # On a GPU, a few kernels copy all of them.
            views, gradients = zip(*dense, strict=True)
            torch._foreach_copy_(views, gradients)
        self.clear_grads()
        return self.grads

    def grads_by_parameter(self) -> list[Tensor | None]:
        """Return ``grad_views``, with None for an unused parameter.

        A parameter is unused if it had no gradient at the last :meth:`collect_grads` and its view is still
        zero. torch's optimisers skip None, whereas with zeros their momentum would keep moving it.
        """
        pairs = zip(self.grad_views, self.has_grad, strict=True)
        return [view if has_grad or view.any() else None for view, has_grad in pairs]

    def clear_grads(self) -> None:
        """Set every parameter's ``.grad`` to None, so that the next backward pass does not accumulate."""
        for parameter in self._parameters:
            parameter.grad = None

    def require_joined(self) -> None:
        """Check that the module still uses the flat buffer and has not changed a constant buffer.

        Values that were assigned to a parameter's ``.data``, as by a max-norm layer, are copied back into it.

        Raises:
            ModelError: If a parameter was replaced, for example by ``load_state_dict(assign=True)`` or
                ``module.double()``, or a buffer with the rule ``constant`` has changed.
        """
        # This runs in every step that gathers gradients, so all parameters are compared at once.
        are_same = all(map(is_, Slot.tensors(self._slots), self._parameters))
        if not are_same or _addresses(self._first_parts) != _addresses(self._memories):
            self._rejoin()
        require_unchanged(self._constants, rules=self._options[0] or {})

    def _rejoin(self) -> None:
        """Copy each ``.data`` that was assigned into the flat buffer, and raise for any other replacement."""
        places = zip(self._slots, self._parameters, self._first_parts, self._memories, strict=True)
        for slot, parameter, first_part, memory in places:
            if slot.tensor is parameter and first_part.data_ptr() == memory.data_ptr():
                continue
            if slot.tensor is not first_part or _form(first_part) != _form(memory):
                raise ModelError(
                    f"parameter {slot.name} has left the flat buffer that is trained: load_state_dict("
                    "assign=True), .to(), .double() or data of another shape have replaced it; make a new "
                    "FlatModel(module) after such a call, and the optimiser after that"
                )
            # Only `.data` was assigned. Copy the new values into the flat buffer, and point back to it.
            first_part.data = memory.copy_(first_part.data)

    def require_none_unfrozen(self) -> None:
        """Raise :class:`ModelError` if a parameter that was frozen at first has a gradient."""
        for name, parameter in self._left_out.items():
            if parameter.requires_grad and parameter.grad is not None:
                raise ModelError(
                    f"parameter {name} was unfrozen after FlatModel(module), so it is not in the flat buffer "
                    "and would never be trained. Create the FlatModel and the optimiser while it has "
                    "requires_grad=True; it may be frozen and unfrozen after that."
                )

    def unfrozen(self) -> list[str]:
        """Return the names of the parameters that were frozen at first, and now require a gradient."""
        return [name for name, parameter in self._left_out.items() if parameter.requires_grad]

    def frozen_segments(self) -> list[Segment]:
        """Return the segments that are frozen now, and had no gradient at :meth:`collect_grads`."""
        entries = zip(self.segments, self._parameters, self.has_grad, strict=True)
        return [
            segment for segment, parameter, has_grad in entries if not (has_grad or parameter.requires_grad)
        ]

    def keep_constants(self) -> None:
        """Record the current values of the constant buffers as the reference for :meth:`require_joined`."""
        self._constants = [ConstantBuffer(slot) for slot in self._unchanged]

    def local_state(self) -> dict[str, Tensor]:
        """Return copies of a party's own state: its personal parameters and its ``local`` buffers."""
        personal = {name: view.clone() for name, view in self._personal_views.items()}
        return personal | {name: slot.tensor.detach().clone() for name, slot in self._local.items()}

    @torch.no_grad()
    def load_local_state(self, state: Mapping[str, Tensor]) -> None:
        """Load a party's own state, as returned by :meth:`local_state`, into the module."""
        for name, view in self._personal_views.items():
            view.copy_(state[name])
        if self._personal_views:
            self.publish()
        for name, slot in self._local.items():
            # Such a frozen parameter needs its own memory, or the copy would overwrite a trained one.
            if name in self._left_out and self.aliases_trained(slot.tensor):
                slot.tensor.data = torch.empty_like(slot.tensor)
            slot.tensor.copy_(state[name])

    def aliases_trained(self, tensor: Tensor) -> bool:
        """Return whether a tensor views a trained parameter, as after ``teacher.data = student.data``."""
        return parts_of(tensor)[0].data_ptr() in _addresses(self._memories)

    @property
    def has_local_state(self) -> bool:
        """Whether the model has personal parameters or ``local`` buffers; equal on all of a party's ranks."""
        return self._has_local_buffers or bool(self._personal_views or self.changing_frozen)

    def state_dict(self) -> dict[str, Tensor]:
        """Return the tensors of the module's ``state_dict()``, as :func:`tensors_of` does."""
        return tensors_of(self.module)

    @torch.no_grad()
    def release(self) -> None:
        """Detach the module from the flat buffer; afterwards only the module may be used.

        A module that was spread over several devices moves to the CPU, where it can be called as usual.
        """
        self._grads = None
        self._grad_views = []
        restore_layers(self.module)
        storages = [part.untyped_storage() for part in parts_of(self._memory)]
        flat_addresses = [
            range(storage.data_ptr(), storage.data_ptr() + storage.nbytes()) for storage in storages
        ]

        # Every tensor that points into the flat buffer gets memory of its own, so that the buffer is freed.
        moved: dict[str, Tensor] = {}
        for name, tensor in named_tensors(self.module).items():
            tensor.grad = None
            if len(self.devices) > 1 and any(part.is_cuda for part in parts_of(tensor)):
                moved[name] = tensor.detach().cpu()
            elif not (tensor.is_meta or is_packed(tensor)) and any(
                tensor.untyped_storage().data_ptr() in addresses for addresses in flat_addresses
            ):
                tensor.data = tensor.data.clone()
        if moved:
            replace_tensors(self.module, moved)

    def frozen(self) -> dict[str, Tensor]:
        """Return the frozen parameters and the constant buffers by name, without copying them.

        What counts is whether a parameter was frozen when this object was made.
        """
        parameters = {
            name: param for name, param in self.module.named_parameters() if name not in self._built_trainable
        }
        return {**parameters, **{slot.name: slot.tensor for slot in self._unchanged}}

    def why_left_out(self, *updates: Tensor) -> str:
        """Return the reason why a party with these ``updates``, each (n,), was excluded as not finite.

        The text names the first tensor with a NaN or an infinity, and otherwise the party's loss.
        """
        for update in updates:
            for segment in (*self.segments, *self.buffer_segments):
                if not segment.of(update).isfinite().all():
                    return f"{segment.name} is not finite"
        suspects = "its loss or its local state" if self.has_local_state else "its loss"
        return f"{suspects} is not finite"


def _devices_of(module: nn.Module) -> tuple[torch.device, ...]:
    parts = [part for tensor in named_tensors(module).values() for part in parts_of(tensor)]
    return tuple(dict.fromkeys(part.device for part in parts if not part.is_meta))


def _addresses(tensors: Sequence[Tensor]) -> list[int]:
    return list(map(Tensor.data_ptr, tensors))


def _form(tensor: Tensor) -> tuple[object, ...]:
    return tensor.shape, tensor.dtype, tensor.device


def tensors_of(module: nn.Module) -> dict[str, Tensor]:
    """Return the tensors of the module's ``state_dict()`` that a file can hold: all but the packed ones."""
    tensors = {name: value for name, value in module.state_dict().items() if isinstance(value, Tensor)}
    if any(map(is_packed, tensors.values())):
        for key in packed_keys(module):
            del tensors[key]
    for name, parameter in module.named_parameters(remove_duplicate=False):
        # safetensors has no complex128, and the trained values are pairs of float32 in any case.
        if parameter.dtype == torch.complex128 and parameter.requires_grad and name in tensors:
            tensors[name] = tensors[name].to(torch.complex64)
    return tensors
