"""Execute and record ATen operators on deferred tensors.

A deferred tensor holds no data, only the recorded steps that reproduce its storage. A storage is *exposed*
once its data can change without being recorded. It then stays in memory.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Any, Final
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, UntypedStorage, nn
from torch.utils._pytree import tree_map_only

from hpc_fl.models.deferred import operators
from hpc_fl.models.deferred.files import file_range
from hpc_fl.models.deferred.graph import CPU, META, Geometry, Input, Uninitialized, Value, allocate
from hpc_fl.models.deferred.operators import Operand, Operator, RecordedCall, name_of, tensors_in
from hpc_fl.models.deferred.storage import DeferredStorage, value_of
from hpc_fl.models.deferred.tensor import DeferredTensor, assign_data, begin_loan, renew_loan

MIN_ELEMENTS: Final = 256
"""A smaller result stays a plain tensor, because its record would be larger than its data."""

_CACHE_SIZE: Final = 1.5
"""In units of the largest storage: enough for a weight and the masks of rejection sampling."""

_UNTRACKED_ALIASING: Final = frozenset({"set_", "_conj", "_neg_view"})
_COMPOSITE: Final = torch._C.DispatchKey.CompositeImplicitAutograd


class Cache:
    """The most recently used storages of a running factory, whose data is kept to avoid replays."""

    def __init__(self) -> None:
        self._storages = WeakKeyDictionary[DeferredStorage, None]()
        self._largest = 0

    def add(self, storage: DeferredStorage, data: UntypedStorage) -> None:
        self._storages.pop(storage, None)  # Inserting it again makes it the newest.
        self._storages[storage] = None
        storage.data = data
        self._largest = max(self._largest, storage.nbytes)

    def trim(self, keep: Collection[DeferredStorage] = (), size: float = _CACHE_SIZE) -> None:
        """Evict the oldest storages, except those in ``keep``, until the others fit into ``size``."""
        room = size * self._largest
        evictable = [storage for storage in self._storages if storage not in keep]
        for storage in reversed(evictable):
            room -= storage.nbytes
            if room < 0:
                storage.evict()
                del self._storages[storage]


def is_dense(tensor: Tensor) -> bool:
    """Return whether a storage on a CPU or GPU and a geometry describe ``tensor`` completely."""
    return (
        type(tensor) in (Tensor, nn.Parameter, DeferredTensor)
        and tensor.layout == torch.strided
        and tensor.device.type in ("cpu", "cuda")
        and not (tensor.is_quantized or tensor.is_nested or tensor.is_conj() or tensor.is_neg())
    )


def dispatch(
    operator: Operator, args: Sequence[Any], kwargs: dict[str, Any] | None, cache: Cache | None = None
) -> Any:
    """Apply an operator. New results are deferred only if a running factory passes its ``cache``."""
    name = name_of(operator)
    first = args[0] if args else None
    kwargs = kwargs or {}
    if name in _UNTRACKED_ALIASING:
        return _alias(operator, args, kwargs)
    if name == "lift_fresh" and not isinstance(first, DeferredTensor):
        return _from_file(args[0])
    if name == "_to_copy" and isinstance(first, DeferredTensor):
        return _cast(first, kwargs)
    if operator.is_view:
        return _view(operator, args, kwargs)
    return _Execution(operator, operators.by_name(operator, args, kwargs), cache).run()


DeferredTensor.handler = dispatch


def _view(operator: Operator, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
    if operator.has_kernel_for_dispatch_key(_COMPOSITE):
        # Inference mode passes on operators such as reshape, which return either a view or a copy.
        return operator._op_dk(_COMPOSITE, *args, **kwargs)
    if not isinstance(base := args[0], DeferredTensor):
        return operator(*args, **kwargs)
    views = operator(_on_meta(base), *args[1:], **kwargs)
    with torch.inference_mode(base.is_inference()):
        return tree_map_only(Tensor, lambda view: base.over(base.deferred_storage, Geometry.of(view)), views)


def _alias(operator: Operator, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
    """Apply an operator that shares memory in another way than as a strided view."""
    if name_of(operator) != "set_" or not isinstance(args[0], DeferredTensor):
        return operator(*tree_map_only(DeferredTensor, DeferredTensor.expose, args), **kwargs)
    if operator is not torch.ops.aten.set_.source_Tensor or not isinstance(args[1], DeferredTensor):
        raise NotImplementedError("Tensor.set_() cannot give a deferred tensor a real storage")
    assign_data(*args)
    return args[0]


def _on_meta(tensor: DeferredTensor) -> Tensor:
    return Geometry.of(tensor).view(allocate(tensor.deferred_storage.nbytes, META))


def _from_file(tensor: Tensor) -> Tensor:
    """Defer a tensor that was just created over foreign memory, if that memory is mapped from a file."""
    if is_dense(tensor) and (source := file_range(tensor.untyped_storage())):
        storage = DeferredStorage(Value(source), tensor.untyped_storage().nbytes(), CPU)
        return DeferredTensor.over(storage, Geometry.of(tensor))
    return tensor


def _cast(tensor: DeferredTensor, options: dict[str, Any]) -> Tensor:
    """Record ``Tensor.to``. The cast is replayed where the source is produced, and transferred on use."""
    operator = torch.ops.aten._to_copy.default
    device = options.get("device") or tensor.device
    options = {key: options[key] for key in ("dtype", "memory_format") if key in options}
    result: Tensor = operator(_on_meta(tensor), **options)
    if device == META:
        return result
    value = tensor.deferred_storage.snapshot()
    residents = tensor.deferred_storage.residents
    geometry = Geometry.of(tensor)
    # A mere move to another device needs no step. Output 0 of the call is its input, and 1 is its result.
    if Geometry.of(result) != geometry or result.nbytes != tensor.deferred_storage.nbytes:
        is_resident = residents is not None and value in residents.homes
        cast_on = tensor.device if is_resident else value.device
        call = RecordedCall(operator, {"self": Operand(0, geometry), **options}, [Input(value, cast_on)])
        value = Value(call, 1, cast_on)
    # This validates the device and fills in its index.
    device = torch.empty(0, dtype=torch.float32, device=device).device
    cast = tensor.over(DeferredStorage(value, result.nbytes, device, residents), Geometry.of(result))
    cast.deferred_storage.lend = tensor.deferred_storage.lend
    if (loan := tensor.deferred_storage.loan) is not None:
        loan.casts.append(cast.deferred_storage)
        begin_loan(cast)
    return cast


class _Execution:
    """One call: load the deferred operands, run the operator, and record what the operator changed."""

    def __init__(self, operator: Operator, arguments: dict[str, Any], cache: Cache | None) -> None:
        self._operator = operator
        self._arguments = arguments
        self._cache = cache
        self._operands = tensors_in(arguments)
        self._targets = operators.written_by(operator, arguments)
        self._written = {
            tensor.deferred_storage for tensor in self._targets if isinstance(tensor, DeferredTensor)
        }
        used = [tensor.deferred_storage for tensor in self._operands if isinstance(tensor, DeferredTensor)]
        self._storages = list(dict.fromkeys(used))
        # The storage whose old contents the operator ignores, as fill_ does, and which need not be replayed.
        self._unread: DeferredStorage | None = None
        if isinstance(first := arguments.get("self"), DeferredTensor):
            storage = first.deferred_storage
            if used.count(storage) == 1 and operators.ignores_contents(operator, first, storage.nbytes):
                self._unread = storage

    def run(self) -> Any:
        """Return the operator's output, with deferred tensors in place of those that were recorded."""
        recordable = self._recordable()
        if self._cache is not None:
            self._cache.trim(keep=self._storages)
        if not recordable:  # A write that cannot be replayed must stay in memory.
            for storage in self._written:
                storage.expose()

        # Note the generator's state, and run the operator on real tensors.
        draws = recordable and operators.is_random(self._operator)
        random = operators.generator_state(self._arguments) if draws else None
        loaded = {storage: self._load(storage) for storage in self._storages}
        deferred = {id(tensor): tensor for tensor in self._operands if isinstance(tensor, DeferredTensor)}
        real = {
            key: Geometry.of(tensor).view(loaded[tensor.deferred_storage]) for key, tensor in deferred.items()
        }
        output = self._operator(
            **tree_map_only(DeferredTensor, lambda tensor: real[id(tensor)], self._arguments)
        )

        # Map the real results back. An in-place operator must return the deferred tensor that it was given.
        replacements = self._record(tensors_in(output), loaded, random) if recordable else {}
        for key, tensor in deferred.items():
            if tensor.deferred_storage in self._written:
                replacements[id(real[key])] = tensor
                tensor.deferred_storage.nbytes = real[key].untyped_storage().nbytes()
                if (geometry := Geometry.of(real[key])) != Geometry.of(tensor):  # after t_() or resize_()
                    assign_data(tensor, tensor.over(tensor.deferred_storage, geometry))
        for storage in self._written:
            renew_loan(storage, loaded[storage])
        return tree_map_only(Tensor, lambda tensor: replacements.get(id(tensor), tensor), output)

    def _recordable(self) -> bool:
        return (
            (self._cache is not None or bool(self._written))
            and operators.replayable(self._operator) is not None
            and all(is_dense(tensor) for tensor in self._operands)
            and all(isinstance(tensor, DeferredTensor) for tensor in self._targets)
            and not any(storage.exposed for storage in self._written)
        )

    def _load(self, storage: DeferredStorage) -> UntypedStorage:
        blank = storage is self._unread and storage.data is None
        if blank:
            data = allocate(storage.nbytes, storage.device)
        else:
            data = storage.load(read_only=storage not in self._written)
        if self._cache is not None and (not blank or storage in self._written):
            self._cache.add(storage, data)
        return data

    def _record(
        self,
        results: list[Tensor],
        loaded: dict[DeferredStorage, UntypedStorage],
        random: tuple[torch.device, Tensor] | None,
    ) -> dict[int, Tensor]:
        """Add the call to the graph, and return the deferred results by the ids of the real ones."""
        if not all(is_dense(result) for result in results):
            return {}
        if not self._written and all(result.numel() < MIN_ELEMENTS for result in results):
            return {}

        # The call's outputs are its input storages, followed by its results. A storage that it has written
        # now stands for the corresponding output.
        call = self._call(results, random)
        for place, storage in enumerate(self._storages):
            if storage in self._written:
                storage.value = Value(call, place, storage.device)
        if self._cache is None:
            return {}

        # Defer each result, unless it shares a plain operand's memory. ``_cdata`` identifies a real storage.
        owners = {data._cdata: storage for storage, data in loaded.items()}
        plain = {
            tensor.untyped_storage()._cdata
            for tensor in self._operands
            if not isinstance(tensor, DeferredTensor)
        }
        deferred: dict[int, Tensor] = {}
        for place, result in enumerate(results, len(call.inputs)):
            data = result.untyped_storage()
            if data._cdata in plain or self._depends_on_default_dtype(call, result):
                continue
            if data._cdata not in owners:
                value = Value(call, place, result.device)
                owners[data._cdata] = DeferredStorage(value, data.nbytes(), result.device)
                self._cache.add(owners[data._cdata], data)
            deferred[id(result)] = DeferredTensor.over(owners[data._cdata], Geometry.of(result))
        return deferred

    def _depends_on_default_dtype(self, call: RecordedCall, result: Tensor) -> bool:
        """Return whether integers were promoted to a default dtype that the factory has changed."""
        return (
            result.dtype == torch.get_default_dtype() != torch.float32
            and "dtype" not in call.arguments
            and not any(tensor.is_floating_point() for tensor in self._operands)
        )

    def _call(self, results: list[Tensor], random: tuple[torch.device, Tensor] | None) -> RecordedCall:
        """Return the record of this call, in which each tensor is a view of one of the record's inputs."""
        inputs = [
            Input(self._value(storage), storage.device, storage in self._written)
            for storage in self._storages
        ]

        def operand(tensor: Tensor) -> Operand:
            if isinstance(tensor, DeferredTensor):
                return Operand(self._storages.index(tensor.deferred_storage), Geometry.of(tensor))
            # A plain tensor becomes a further input. Of a view, only its own elements are kept.
            is_partial_view = tensor.nbytes < tensor.untyped_storage().nbytes()
            tensor = tensor.clone() if is_partial_view else tensor
            inputs.append(Input(value_of(tensor.untyped_storage(), copy=not is_partial_view), tensor.device))
            return Operand(len(inputs) - 1, Geometry.of(tensor))

        arguments = tree_map_only(Tensor, operand, self._arguments)
        if {"dtype", "device"} <= {argument.name for argument in self._operator._schema.arguments}:
            # The default dtype and the current GPU may be different when the call is replayed.
            arguments |= {"dtype": results[0].dtype, "device": results[0].device}
        return RecordedCall(operators.replayable(self._operator), arguments, inputs, random)

    def _value(self, storage: DeferredStorage) -> Value:
        if storage is self._unread:
            return Value(Uninitialized(storage.nbytes, storage.device), 0, storage.device)
        return storage.snapshot()
