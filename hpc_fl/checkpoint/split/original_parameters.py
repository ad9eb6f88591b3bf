"""Wrappers of a user's model function that undo what a run with a split does to the module.

:class:`OriginalParameters` keeps a script's references to parameters valid after the run. :func:`repeatable`
and :func:`with_initial_values` serve elastic recovery, which calls the model function again.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from weakref import ReferenceType, WeakKeyDictionary, ref

from torch import Tensor, nn

from hpc_fl.core.slots import replace_tensors

Factory = Callable[[], nn.Module]


class OriginalParameters:
    """The parameter objects that a script's modules had before they were split.

    Splitting replaces a module's parameters. An optimiser that the script made earlier would then update
    tensors that the module no longer uses. The references kept here are weak, so they hold no memory.
    """

    def __init__(self) -> None:
        self._by_module = WeakKeyDictionary[nn.Module, dict[str, ReferenceType[nn.Parameter]]]()

    def watch(self, factory: Factory | None) -> Factory | None:
        """Wrap a model function so that the parameters of its result are remembered, unless deferred."""
        return factory if factory is None or isinstance(factory, nn.Module) else partial(self._call, factory)

    def _call(self, factory: Factory) -> nn.Module:
        module = factory()
        if isinstance(module, nn.Module):
            self._by_module[module] = {name: ref(param) for name, param in _in_memory(module).items()}
        return module

    def restore(self, module: nn.Module) -> None:
        """Put the original parameters that are still referenced back into ``module``, with its values."""
        current = dict(module.named_parameters())
        restored = {}
        for name, reference in self._by_module.pop(module, {}).items():
            original = reference()
            if original is None or original.is_meta:
                continue
            was_replaced = current.get(name, original) is not original
            if was_replaced:
                original.data = current[name].data
                restored[name] = original
        replace_tensors(module, restored)


def repeatable(factory: Factory | None) -> Factory | None:
    """Wrap a model function so that a module that it returns again has all its parameters again.

    A rank drops the layers of its party's other ranks. After a rank has died, ``lambda: module`` would
    therefore return a module with gaps. The wrapper keeps all parameters that are not deferred in memory.
    """
    if factory is None or isinstance(factory, nn.Module):
        return factory
    kept = WeakKeyDictionary[nn.Module, dict[str, nn.Parameter]]()

    def make() -> nn.Module:
        module = factory()
        if isinstance(module, nn.Module):
            # A new module's parameters are recorded. A module that is seen again gets them back.
            replace_tensors(module, kept.setdefault(module, _in_memory(module)))
        return module

    return make


class InitialValues:
    """Host copies of the tensors of a module that training can change.

    A recovery restores the global model, but takes the rest from the module as it was built: the buffers of
    parties that have not trained yet, for example.
    """

    def __init__(self, module: nn.Module) -> None:
        self._by_layer = WeakKeyDictionary[nn.Module, dict[str, Tensor]]()
        for layer in module.modules():
            self._by_layer[layer] = {
                name: tensor.to("cpu", copy=True) for name, tensor in _own(layer).items()
            }

    def restore(self, module: nn.Module) -> None:
        """Copy the values into the layers that ``module`` shares with the first one; forget the rest."""
        for layer in set(self._by_layer).difference(module.modules()):
            del self._by_layer[layer]
        for layer, values in self._by_layer.items():
            for name, tensor in _own(layer).items():
                if name in values and values[name].shape == tensor.shape:
                    tensor.copy_(values[name])


def with_initial_values(factory: Factory | None) -> Factory | None:
    """Wrap a model function so that layers that it returns again have their first values again."""
    if factory is None or isinstance(factory, nn.Module):
        return factory
    initial_values: InitialValues | None = None

    def make() -> nn.Module:
        nonlocal initial_values
        module = factory()
        if isinstance(module, nn.Module):
            if initial_values is None:
                initial_values = InitialValues(module)
            else:
                initial_values.restore(module)
        return module

    return make


def _own(layer: nn.Module) -> dict[str, Tensor]:
    """Return a layer's own tensors that can change in training, without deferred or uninitialised ones."""
    trained = [(name, param) for name, param in layer.named_parameters(recurse=False) if param.requires_grad]
    tensors = [*trained, *layer.named_buffers(recurse=False)]
    return {
        name: tensor.data
        for name, tensor in tensors
        if type(tensor) in (nn.Parameter, Tensor) and not tensor.is_meta
    }


def _in_memory(module: nn.Module) -> dict[str, nn.Parameter]:
    """Return the ordinary parameters by name; deferred and uninitialised ones are subclasses."""
    return {name: param for name, param in module.named_parameters() if type(param) is nn.Parameter}
