"""Notice and undo the writes of a trial pass to a module's parameters, as a max-norm constraint makes."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from copy import deepcopy
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy
from torch.overrides import TorchFunctionMode
from torch.utils import _pytree as pytree
from torch.utils._python_dispatch import TorchDispatchMode

from hpc_fl.errors import ModelError
from hpc_fl.models.deferred import DeferredTensor
from hpc_fl.models.deferred.tensor import DATA, assign_data


class ParameterWrites(TorchDispatchMode):
    """Records the writes to a module's parameters, even those that change no value.

    A parameter is copied to the host just before its first write, so the others cost nothing. Of the buffers,
    only the names are recorded.
    """

    supports_higher_order_operators = True

    def __init__(self, module: nn.Module) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._module = module
        self._registries = [(layer._parameters, dict(layer._parameters)) for layer in module.modules()]
        # cuDNN moves a recurrent layer's weights into one buffer, which is no change of the model.
        recurrent = [layer for layer in module.modules() if isinstance(layer, nn.RNNBase)]
        moving = {id(param) for layer in recurrent for param in layer.parameters()}
        self._parameters = {
            name: param
            for name, param in module.named_parameters()
            if not is_lazy(param) and id(param) not in moving
        }
        self._data = {name: param.data for name, param in self._parameters.items()}
        self._storages = {name: _storage(param) for name, param in self._parameters.items()}
        self._names_by_storage: dict[int, list[str]] = {}
        for name, storage in self._storages.items():
            self._names_by_storage.setdefault(id(storage), []).append(name)
        self._saved: dict[str, Tensor] = {}
        self.assigned: set[str] = set()
        """The parameters that were replaced, or whose ``data`` was. :meth:`undo` finds them."""
        self._buffer_storages = {
            name: _storage(buffer) for name, buffer in module.named_buffers() if not is_lazy(buffer)
        }
        self._written_storages: set[int] = set()

    @property
    def written(self) -> set[str]:
        """The parameters that were changed in place."""
        return set(self._saved)

    def written_buffers(self) -> set[str]:
        """Return the buffers that were changed in place, or that have other memory now."""
        names = set[str]()
        for name, buffer in self._module.named_buffers():
            storage = self._buffer_storages.get(name)
            if storage is not None and (
                id(storage) in self._written_storages or _storage(buffer) is not storage
            ):
                names.add(name)
        return names

    def __torch_dispatch__(
        self, func: Any, types: object, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        kwargs = kwargs or {}
        schema = getattr(func, "_schema", None)
        if schema is not None and schema.is_mutable:
            given = dict(zip((argument.name for argument in schema.arguments), args, strict=False)) | kwargs
            for argument in schema.arguments:
                if argument.alias_info is not None and argument.alias_info.is_write:
                    pytree.tree_map_only(Tensor, self._save, given.get(argument.name))
        return func(*args, **kwargs)

    def _save(self, target: Tensor) -> None:
        storage_id = id(_storage(target))
        self._written_storages.add(storage_id)
        for name in self._names_by_storage.get(storage_id, ()):
            if name not in self._saved:
                data = self._data[name]
                is_deferred = isinstance(data, DeferredTensor)
                self._saved[name] = deepcopy(data) if is_deferred else data.to("cpu", copy=True)

    def undo(self) -> None:
        """Give the module its parameters back, with their memory and their values."""
        current = dict(self._module.named_parameters(remove_duplicate=False))
        for name, param in self._parameters.items():
            if current.get(name) is not param:
                self.assigned.add(name)
            if _storage(param) is not self._storages[name]:
                self.assigned.add(name)
                data = self._data[name]
                if isinstance(data, DeferredTensor):  # The assignment may have made the parameter plain.
                    assign_data(param, data)
                else:
                    param.data = data
        for name, saved in self._saved.items():
            if isinstance(saved, DeferredTensor):
                self._parameters[name].data = saved
            else:
                self._data[name].copy_(saved)
        for registry, before in self._registries:
            if any(registry.get(key) is not param for key, param in before.items()):
                registry.update(before)


@contextmanager
def preserved_parameters(module: nn.Module) -> Iterator[ParameterWrites]:
    """Undo this thread's writes to the module's parameters after the block, and yield their record."""
    writes = ParameterWrites(module)
    try:
        with writes:
            yield writes
    finally:
        writes.undo()


class NoDataAssignments(TorchFunctionMode):
    """Stops a trace at ``parameter.data = value``, which is no operation and would be lost."""

    def __torch_function__(
        self, func: Any, types: object, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        is_assignment = func == DATA.__set__ and isinstance(args[0], nn.Parameter)
        if is_assignment and _storage(args[0]) is not _storage(args[1]):
            raise ModelError("a trace loses an assignment to the data of a parameter")
        return func(*args, **(kwargs or {}))


def _storage(tensor: Tensor) -> object:
    """Return an object that a tensor has in common with its views."""
    if isinstance(tensor, DeferredTensor):
        return tensor.deferred_storage
    return tensor.untyped_storage() if tensor.layout == torch.strided else tensor
